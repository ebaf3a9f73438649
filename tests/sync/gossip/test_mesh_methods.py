"""Every averaging method and topology with workers of two processes each, beside workers that hold all."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.optim import SGD

from hf_decentral import averaging, decentralize, gossip
from hf_decentral.sync.gossip.attach import switch_topology
from hf_decentral.sync.transport import InMemoryTransport, ProcessTransport
from tests.cases import each
from tests.processes import run
from tests.sync.cases import order_of, works

pytestmark = pytest.mark.processes
WORKERS, DEVICES, STEPS = 4, 2, 3
HOSTS = (0, 0, 1, 1)
# Rows that two processes cannot share evenly; the last ones leave one process nothing.
SHAPES = ((7, 30), (5,), (3, 2, 4), (1, 6))
# What they send depends on how a bucket is cut. The first ones keep the mean whatever they send.
CODED = {"choco", "deepsqueeze", "int4", "int8", "low_rank", "powergossip", "random_k", "top_k"}
BY_PLACE = {"blend", "quantimed", "scalecom", "sparseloco", "stream", "streaming_diloco"}


def cases() -> Iterator[dict[str, Any]]:
    """Every averaging method on a topology that goes with it, and every way in which rounds travel."""
    for name in averaging.names():
        order = order_of(name)
        for topology in ("ring", "lazy(ring)", "complete"):
            if works(name, topology, order, WORKERS, SGD):
                yield {"averaging": name, "order": order, "topology": topology}
                break
    for topology in ("complete", "hierarchical", "aer", "random_matching"):
        yield {"topology": topology}
    yield {"topology": "above(0.3, then(complete, 1, every(2, ring)))"}
    yield {"topology": "ring", "bucket_mb": 1e-5}  # some hold nothing here
    yield {"topology": "ring", "order": "atc", "replanned": ("complete", "slowmo")}


@cache
def start() -> list[Tensor]:
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(shape, generator=generator, dtype=torch.float64) for shape in SHAPES]


@cache
def noise(worker: int, step: int, k: int) -> Tensor:
    generator = torch.Generator().manual_seed(1000 * worker + 10 * step + k)
    return torch.randn(SHAPES[k], generator=generator, dtype=torch.float64)


def train(
    params: list[nn.Parameter],
    loss: Tensor,
    gradient: Callable[[Tensor, int, int], Tensor],
    how: dict[str, Any],
    **wire: Any,
) -> tuple[Tensor, float]:
    """The parameters or shards of the workers here, ``[W, P]``, and the consensus distance."""
    how = {**how}
    replanned = how.pop("replanned", ())
    model = nn.ParameterList(params) if isinstance(params[0], DTensor) else None
    optimizer = decentralize(SGD(params, lr=0.1), model=model, hosts=HOSTS, **how, **wire)
    for step in range(STEPS):
        if step == 1 and replanned:
            switch_topology(optimizer, *replanned, hosts=HOSTS)
        for k, p in enumerate(params):
            with torch.no_grad():
                p.grad = gradient(p, step, k)
        gossip(optimizer).loss = loss
        optimizer.step()
    distance = gossip(optimizer).distance()
    gossip(optimizer).stop_gossip_and_forbid_steps()
    own = [p.to_local()[None] if isinstance(p, DTensor) else p for p in params]
    return torch.cat([x.detach().flatten(1) for x in own], 1), distance


def sharded(rank: int, mesh: DeviceMesh, how: dict[str, Any], wire: ProcessTransport) -> tuple[Tensor, float]:
    """One process of a worker."""
    worker, part = divmod(rank, DEVICES)

    def wrap(shard: Tensor, whole: Tensor) -> DTensor:
        return DTensor.from_local(shard, mesh, [Shard(0)], shape=whole.shape, stride=whole.stride())

    def gradient(x: DTensor, step: int, k: int) -> Tensor:
        return wrap((x.to_local() - math.sin(worker)) * 0.5 + shard_of(noise(worker, step, k), part), x)

    # Taken alone, either process would name other leaders.
    loss = torch.tensor([worker + 10.0 * (-1) ** (worker + part)])
    params = [nn.Parameter(wrap(shard_of(x, part).clone(), x)) for x in start()]
    return train(params, loss, gradient, how, transport=wire)


def stacked(how: dict[str, Any], part: int | None = None) -> tuple[Tensor, float]:
    """All workers in this process: unsharded, or only one part of each."""
    shards = [shard_of(x, part) for x in start()]
    params = [nn.Parameter(x.expand(WORKERS, *x.shape).clone()) for x in shards]

    def gradient(x: Tensor, step: int, k: int) -> Tensor:
        rows = [(own - math.sin(w)) * 0.5 + shard_of(noise(w, step, k), part) for w, own in enumerate(x)]
        return torch.stack(rows)

    return train(params, torch.arange(WORKERS) * 1.0, gradient, how, transport=InMemoryTransport(WORKERS))


def shard_of(x: Tensor, part: int | None) -> Tensor:
    return x if part is None else x.tensor_split(DEVICES)[part]


def join(parts: Iterable[Tensor]) -> Tensor:
    """Put the columns of a model's parts in the order of the whole model."""
    owners = [torch.full((shard_of(x, part).numel(),), part) for x in start() for part in range(DEVICES)]
    return torch.cat(list(parts), 1)[:, torch.cat(owners).argsort(stable=True).argsort()]


def part_by_part(how: dict[str, Any]) -> tuple[Tensor, float]:
    """The same as ``stacked``, with each part trained as a model of its own."""
    parts, distances = zip(*(stacked(how, part) for part in range(DEVICES)), strict=True)
    return join(parts), math.hypot(*distances)


def results(rank: int, cases: list[dict[str, Any]]) -> list[tuple[Tensor, float]]:
    """What each case ends with: this process's shards ``[1, P]``, and the distance."""
    both = init_device_mesh("cpu", (WORKERS, DEVICES), mesh_dim_names=("replicate", "shard"))
    wire, mesh = ProcessTransport(60, both["replicate"]), both["shard"]
    return [sharded(rank, mesh, how, wire) for how in cases]


@pytest.mark.exhaustive
def test_workers_of_two_processes_average_as_whole_ones_do():
    processes = run(WORKERS * DEVICES, results, list(cases()), timeout=240)

    def check(how: dict[str, Any]) -> None:
        method = how.get("averaging", "plain")
        close = {"rtol": 0, "atol": 1e-6 if method in ("bf16", "fp16") else 1e-12}
        expected, distance = part_by_part(how) if method in BY_PLACE else stacked(how)
        shards, distances = zip(*next(ends), strict=True)
        own = join(torch.cat(shards[part::DEVICES]) for part in range(DEVICES))
        torch.testing.assert_close(own.mean(0), expected.mean(0), **close)
        if method not in CODED:
            torch.testing.assert_close(own, expected, **close)
            assert distances == pytest.approx([distance] * len(distances), rel=1e-6, abs=1e-7)

    ends = zip(*processes, strict=True)
    each(cases(), check)
