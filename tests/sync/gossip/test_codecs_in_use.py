"""Averaging methods with codecs under a real optimizer: on processes, in the simulator, over a checkpoint."""

from __future__ import annotations

import io
from typing import Any

import pytest
import torch
from torch import Tensor

from hf_decentral import gossip
from hf_decentral.errors import MismatchError, SettingsError
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip import decentralize
from hf_decentral.sync.gossip.averaging import TABLE as METHODS
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.topology import Topology, build
from tests.processes import run
from tests.sync.cases import parameters, train_one, train_stacked, works
from tests.sync.launches import run_among, shared_transport

WORKERS = 4


def anywhere(name: str) -> bool:
    """Whether a method works in any order and with any of the topologies below; others have own tests."""
    return all(works(name, topology, order) for topology in TOPOLOGIES for order in ("awc", "atc", "cta"))


# Enough for every round to come again, with the residuals of its first time.
STEPS = {
    "one_peer_exponential": 4,
    "ring": 3,
    "complete": 3,
    "every(2, ring)": 5,
    "then(complete, 3, ring)": 5,
}
TOPOLOGIES = tuple(STEPS)
TABLE = [name for name in METHODS if anywhere(name)]
CODED = sorted(set(TABLE) - {"plain"})  # a plain mean over three is one collective, in its own order


def stacked(averaging: str, topology: str) -> list[Tensor]:
    params = [torch.nn.Parameter(p.expand(WORKERS, *p.shape).clone()) for p in parameters()]
    optimizer = torch.optim.Adam(params, lr=0.05)
    decentralize(optimizer, topology, averaging=averaging, transport=InMemoryTransport(WORKERS))
    train_stacked(params, optimizer, STEPS[topology], WORKERS)
    return [p.detach().clone() for p in params]


def one_worker(worker: int) -> dict[tuple[str, str], list[Tensor]]:
    values = {}
    for topology in TOPOLOGIES:
        with shared_transport() as transport:
            for averaging in CODED:
                params = [torch.nn.Parameter(p) for p in parameters()]
                optimizer = torch.optim.Adam(params, lr=0.05)
                decentralize(
                    optimizer, topology, averaging=averaging, transport=transport, hosts=[0] * WORKERS
                )
                train_one(params, optimizer, STEPS[topology], worker)
                values[averaging, topology] = [p.detach().clone() for p in params]
                gossip(optimizer).stop_gossip_and_forbid_steps()
    return values


@pytest.mark.exhaustive
@pytest.mark.processes
def test_processes_equal_the_simulator_to_the_last_bit() -> None:
    there = run(WORKERS, one_worker)
    for averaging in CODED:
        for topology in TOPOLOGIES:
            here = stacked(averaging, topology)
            for w in range(WORKERS):
                for k, p in enumerate(here):
                    assert torch.equal(there[w][averaging, topology][k], p[w]), (averaging, topology, w, k)


def adam_on_aer(averaging: str, transport: Any) -> tuple[list[Tensor], torch.optim.Optimizer]:
    stack = (3,) if isinstance(transport, InMemoryTransport) else ()
    params = [torch.nn.Parameter(p.expand((*stack, *p.shape)).clone()) for p in parameters()]
    how = {"averaging": averaging, "transport": transport, "hosts": [0] * 3}
    return params, decentralize(torch.optim.Adam(params, lr=0.05), "aer", **how)


def interrupted(worker: int) -> dict[str, list[Tensor]]:
    """Training with a new start from a file after three of six steps."""
    values = {}
    with shared_transport() as transport:
        for averaging in CODED:
            params, optimizer = adam_on_aer(averaging, transport)
            train_one(params, optimizer, 3, worker)
            file = io.BytesIO()
            torch.save({"optimizer": optimizer.state_dict(), "params": [p.data for p in params]}, file)
            gossip(optimizer).stop_gossip_and_forbid_steps()
            file.seek(0)
            saved = torch.load(file, weights_only=True)
            params, optimizer = adam_on_aer(averaging, transport)
            for p, value in zip(params, saved["params"], strict=True):
                p.data.copy_(value)
            optimizer.load_state_dict(saved["optimizer"])
            train_one(params, optimizer, 3, worker)
            values[averaging] = [p.detach().clone() for p in params]
            gossip(optimizer).stop_gossip_and_forbid_steps()
    return values


@pytest.mark.processes
def test_resume_is_bitwise() -> None:
    results = run(3, interrupted)
    for averaging in CODED:
        whole, optimizer = adam_on_aer(averaging, InMemoryTransport(3))
        for _ in range(2):
            train_stacked(whole, optimizer, 3, 3)
        for w, resumed in enumerate(results):
            assert all(torch.equal(a[w], b) for a, b in zip(whole, resumed[averaging], strict=True)), (
                averaging
            )


def test_state_of_other_buckets_is_refused() -> None:
    def made(averaging: str, bucket_mb: float) -> torch.optim.Optimizer:
        params = [torch.nn.Parameter(p.expand(WORKERS, *p.shape).clone()) for p in parameters()]
        optimizer = torch.optim.SGD(params, lr=0.1)
        how = {"averaging": averaging, "bucket_mb": bucket_mb, "transport": InMemoryTransport(WORKERS)}
        decentralize(optimizer, "ring", **how)
        train_stacked(params, optimizer, 2, WORKERS)
        return optimizer

    state = made("int4", 1e-5).state_dict()
    with pytest.raises(MismatchError, match="bucket_mb 1e-05.*\n.*bucket_mb 4"):
        made("int4", 4).load_state_dict(state)
    made("plain", 4).load_state_dict(made("plain", 1e-5).state_dict())


def on(topology: str, averaging: str = "int4") -> torch.optim.Optimizer:
    params = [torch.nn.Parameter(p.expand(WORKERS, *p.shape).clone()) for p in parameters()]
    optimizer = torch.optim.SGD(params, lr=0.1)
    decentralize(optimizer, topology, averaging=averaging, transport=InMemoryTransport(WORKERS))
    train_stacked(params, optimizer, 3, WORKERS)
    return optimizer


def test_state_of_other_rounds_is_refused() -> None:
    state = on("ring").state_dict()
    with pytest.raises(MismatchError, match="another topology"):
        on("complete").load_state_dict(state)
    on("complete", "int8").load_state_dict(on("ring", "int8").state_dict())  # that remembers no rounds


def test_loaded_state_is_copied() -> None:
    state = on("ring").state_dict()
    results = {
        name: item.clone() for name, item in state["hf_decentral"]["states"][0].items() if name != "sent"
    }
    optimizer = on("ring")
    optimizer.load_state_dict(state)
    train_stacked(optimizer.param_groups[0]["params"], optimizer, 3, WORKERS)
    for name, item in results.items():
        assert torch.equal(item, state["hf_decentral"]["states"][0][name])


@pytest.mark.parametrize("averaging", CODED)
def test_complex_parameters_are_refused_where_they_cannot_be_encoded(averaging: str) -> None:
    p = torch.nn.Parameter(torch.ones(WORKERS, 3, dtype=torch.complex64))
    with pytest.raises(SettingsError, match="(?i)real parameters"):
        decentralize(torch.optim.SGD([p]), "ring", averaging=averaging, transport=InMemoryTransport(WORKERS))


@pytest.mark.parametrize("averaging", ["int8", "stream(4, 1)"])
def test_a_complex_parameter_that_is_added_later_is_refused(averaging: str) -> None:
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(WORKERS, 3))])
    decentralize(optimizer, "complete", averaging=averaging, transport=InMemoryTransport(WORKERS))
    optimizer.step()
    added = torch.nn.Parameter(torch.ones(WORKERS, 3, dtype=torch.complex64))
    optimizer.add_param_group({"params": [added]})
    with pytest.raises(SettingsError, match="(?i)complex parameters"):
        optimizer.step()


@pytest.mark.parametrize("averaging", ["int4", "bf16"])
def test_a_state_that_tells_nothing_of_the_neighbours_lets_the_workers_meet_first(averaging: str) -> None:
    optimizer = on("ring", averaging)
    state = optimizer.state_dict()
    del state["hf_decentral"]
    other = on("ring", averaging)
    params = other.param_groups[0]["params"]
    mean = [p.detach().mean(0) for p in params]
    other.load_state_dict(state)
    for p in params:
        p.grad = torch.zeros_like(p)
    for _ in range(5):
        other.step()
    gossip(other).apply_pending_exchange()
    for p, expected in zip(params, mean, strict=True):
        torch.testing.assert_close(p.detach(), expected.expand_as(p), rtol=0, atol=2e-2)


@pytest.mark.parametrize("averaging", sorted(TABLE))
def test_empty_parameters_are_exchanged(averaging: str) -> None:
    p = torch.nn.Parameter(torch.ones(2, 0))
    optimizer = torch.optim.SGD([p], lr=0.1)
    decentralize(optimizer, "ring", averaging=averaging, transport=InMemoryTransport(2))
    for _ in range(3):
        p.grad = torch.zeros_like(p)
        optimizer.step()
    gossip(optimizer).apply_pending_exchange()


@pytest.mark.parametrize("size", [None, "4", 0, -1, float("nan"), float("inf")])
def test_a_bucket_has_a_size(size: Any) -> None:
    with pytest.raises(SettingsError, match="megabytes"):
        decentralize(torch.optim.SGD([torch.nn.Parameter(torch.ones(2, 3))]), "ring", bucket_mb=size)


def joined(worker: int, averaging: str) -> float:
    """Parameters that come later: what was remembered of the others does not fit the new bucket."""
    params = [torch.nn.Parameter(p) for p in parameters()]
    optimizer = decentralize(torch.optim.SGD(params, lr=0.05), "complete", averaging=averaging)
    train_one(params, optimizer, 4, worker)
    params.append(torch.nn.Parameter(torch.ones(11)))
    optimizer.add_param_group({"params": [params[-1]]})
    train_one(params, optimizer, 1, worker)
    for group in optimizer.param_groups:
        group["lr"] = 0.0
    train_one(params, optimizer, 25, worker)
    distance = gossip(optimizer).distance()
    assert all(p.isfinite().all() for p in params)
    return distance


@pytest.mark.processes
@pytest.mark.parametrize("averaging", ["bf16", "int4"])
def test_parameters_may_come_later(averaging: str) -> None:
    floor = {"bf16": 0.05, "int4": 1e-5}[averaging]
    assert max(run_among(["bf16", "int4"], 3, joined, averaging)) < floor


def other_codec(worker: int) -> None:
    p = torch.nn.Parameter(torch.ones(3))
    decentralize(torch.optim.SGD([p], lr=0.1), "ring", averaging="int8" if worker else "int4")


@pytest.mark.processes
def test_workers_with_different_codecs_raise() -> None:
    with pytest.raises(Exception, match=r"MismatchError[\s\S]*the averaging method"):
        run(2, other_codec)


def test_a_memory_of_rounds_needs_rounds_that_repeat() -> None:
    endless = Topology("endless", 2, None, lambda step: Round.from_averaging_groups([(0, 1)], 2))
    p = torch.nn.Parameter(torch.ones(2, 3))
    with pytest.raises(SettingsError, match="do not repeat"):
        decentralize(torch.optim.SGD([p], lr=0.1), endless, averaging="int4", transport=InMemoryTransport(2))
    decentralize(torch.optim.SGD([p], lr=0.1), endless, averaging="int8", transport=InMemoryTransport(2))


@pytest.mark.parametrize("averaging", TABLE)
def test_parameters_of_one_element_and_of_none(averaging: str) -> None:
    params = [torch.nn.Parameter(torch.ones(2, 1)), torch.nn.Parameter(torch.ones(2, 0))]
    optimizer = torch.optim.SGD(params, lr=0.1)
    decentralize(optimizer, build("ring", 2), averaging=averaging, transport=InMemoryTransport(2))
    for _ in range(4):
        params[0].grad, params[1].grad = torch.tensor([[1.0], [-1.0]]), torch.zeros(2, 0)
        optimizer.step()
    assert abs(float(params[0].detach().mean()) - 1.0) < 1e-6


def test_half_precision_parameters_may_be_encoded() -> None:
    p = torch.nn.Parameter(torch.ones(2, 64, dtype=torch.bfloat16))
    optimizer = torch.optim.SGD([p], lr=0.125)
    decentralize(optimizer, "ring", averaging="int4", transport=InMemoryTransport(2))
    for _ in range(3):
        p.grad = torch.ones_like(p)
        optimizer.step()
    assert torch.equal(p.detach(), torch.full_like(p, 1 - 3 * 0.125))
