"""A local step in pieces is the step in one piece, to the last bit."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import torch
from torch import Tensor

from hf_decentral import gossip
from hf_decentral.errors import SettingsError
from hf_decentral.sync.gossip import decentralize
from hf_decentral.sync.gossip.averaging import TABLE
from hf_decentral.sync.gossip.bucket import Bucket
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.sync.transport.exchange import UnscaledSum
from hf_decentral.tools.simulator.per_worker import ELEMENTWISE
from tests.processes import run
from tests.sync.cases import parameters, train_one, train_stacked, works

WORKERS, STEPS = 4, 7
TINY, WHOLE = 1e-5, 100.0  # megabytes of a bucket: one parameter each, or all in one


def stacked(kind: type[torch.optim.Optimizer], bucket_mb: float, averaging: str = "plain") -> list[Tensor]:
    params = [torch.nn.Parameter(p.expand(WORKERS, *p.shape).clone()) for p in parameters()]
    optimizer = kind([{"params": params[:2]}, {"params": params[2:], "lr": 0.01}], lr=0.02)  # type: ignore[call-arg]
    decentralize(
        optimizer, "ring", averaging=averaging, transport=InMemoryTransport(WORKERS), bucket_mb=bucket_mb
    )
    train_stacked(params, optimizer, STEPS, WORKERS)
    assert [len(group["params"]) for group in optimizer.param_groups] == [2, 2]
    assert gossip(optimizer).step == STEPS
    return [p.detach().clone() for p in params]


def one_by_one(averaging: str) -> bool:
    """Whether a method for this order and topology treats every number by itself."""
    together = {"choco", "deepsqueeze", "int4", "int8", "low_rank", "powergossip", "random_k", "top_k"}
    return works(averaging, "ring", "awc") and averaging not in {*together, "quantimed"}


@pytest.mark.parametrize("kind", ELEMENTWISE, ids=lambda kind: kind.__name__)
def test_the_bucket_size_does_not_change_the_result(kind: type[torch.optim.Optimizer]) -> None:
    whole, pieces = stacked(kind, WHOLE), stacked(kind, TINY)
    assert all(torch.equal(a, b) for a, b in zip(whole, pieces, strict=True))


@pytest.mark.parametrize("averaging", sorted(name for name in TABLE if one_by_one(name)))
def test_the_bucket_size_does_not_change_elementwise_codecs(averaging: str) -> None:
    whole, pieces = (stacked(torch.optim.Adam, size, averaging) for size in (WHOLE, TINY))
    assert all(torch.equal(a, b) for a, b in zip(whole, pieces, strict=True))


def trained(worker: int) -> dict[tuple[str, float], tuple[list[Tensor], int]]:
    cases = itertools.product(("plain", "bf16"), (WHOLE, TINY))
    return {(averaging, size): trained_in(worker, size, averaging) for averaging, size in cases}


def trained_in(worker: int, bucket_mb: float, averaging: str) -> tuple[list[Tensor], int]:
    params = [torch.nn.Parameter(p) for p in parameters()]
    optimizer = torch.optim.AdamW(params, lr=0.05)
    decentralize(optimizer, "one_peer_exponential", averaging=averaging, bucket_mb=bucket_mb)
    train_one(params, optimizer, STEPS, worker)
    handle = gossip(optimizer)
    lanes = len(handle.wait_and_get_buckets())
    return [p.detach().clone() for p in params], lanes


@pytest.mark.processes
def test_processes_agree_with_one_bucket() -> None:
    for results in run(3, trained):
        for averaging in ("plain", "bf16"):
            (whole, one), (pieces, several) = results[averaging, WHOLE], results[averaging, TINY]
            assert (one, several) == (1, 3)
            assert all(torch.equal(a, b) for a, b in zip(whole, pieces, strict=True)), averaging


class Restless(torch.optim.SGD):
    """Counts its steps; nobody may call it more often than the user does."""

    steps = 0

    def step(self, closure: Any = None) -> Any:
        self.steps += 1
        return super().step(closure)


def test_an_optimizer_that_may_look_at_all_parameters_steps_once() -> None:
    params = [torch.nn.Parameter(p.expand(WORKERS, *p.shape).clone()) for p in parameters()]
    optimizer = Restless(params, lr=0.1)
    decentralize(optimizer, "ring", transport=InMemoryTransport(WORKERS), bucket_mb=TINY)
    train_stacked(params, optimizer, STEPS, WORKERS)
    assert optimizer.steps == STEPS


def test_tied_parameters_stay_in_one_bucket() -> None:
    tied = torch.nn.Parameter(torch.ones(2, 50))
    other = torch.nn.Parameter(torch.ones(2, 50))
    same = torch.nn.Parameter(tied.data)
    optimizer = torch.optim.SGD([tied, other, same], lr=0.1)
    decentralize(optimizer, "ring", transport=InMemoryTransport(2), bucket_mb=TINY)
    for _ in range(3):
        for p in (tied, other, same):
            p.grad = torch.ones_like(p)
        optimizer.step()
    assert tied.data_ptr() == same.data_ptr()
    assert torch.allclose(tied, torch.full((2, 50), 1 - 0.6))


@pytest.mark.parametrize("size", [0.0, -1.0, float("nan")])
def test_a_bucket_must_hold_something(size: float) -> None:
    with pytest.raises(SettingsError, match="bucket_mb"):
        decentralize(torch.optim.SGD([torch.ones(1)], lr=0.1), "ring", bucket_mb=size)


def test_an_error_in_one_bucket_leaves_the_optimizer_usable() -> None:
    params = [torch.nn.Parameter(torch.zeros(2, 100)) for _ in range(4)]
    optimizer = torch.optim.SGD(params, lr=0.1)
    decentralize(optimizer, "complete", bucket_mb=1e-5, transport=InMemoryTransport(2))

    def step() -> None:
        for p in params:
            p.grad = torch.ones_like(p)
        optimizer.step()

    step()
    saved, optimizer.param_groups[0]["lr"] = optimizer.param_groups[0]["lr"], "no number"
    with pytest.raises(TypeError):
        step()
    optimizer.param_groups[0]["lr"] = saved
    assert len(optimizer.state_dict()["param_groups"][0]["params"]) == 4


def test_a_bucket_keeps_its_views_of_a_receive_buffer_until_another_arrives() -> None:
    bucket = Bucket([[torch.zeros(2, 3)], [torch.zeros(5)]], stacked_workers=0)
    first = torch.ones_like(bucket.flat_copy)

    def split(received, weight=0.5):
        return bucket.split_sum_into_deferred_averages(
            UnscaledSum(received, weight, True, False), fills_received=False
        )

    assert split(first) is split(first[0])
    assert {average.weight for average in split(first, 0.25).values()} == {0.25}
    del first  # its address is free for the next, unless the views keep it
    views = [average.received for average in split(torch.full_like(bucket.flat_copy, 2)).values()]
    assert [view.tolist() for view in views] == [[[2] * 3] * 2, [2] * 5]
