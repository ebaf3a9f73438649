"""Workers of several processes: what is refused on each of them, what is told, and how a run goes on."""

from __future__ import annotations

import io
import logging
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import (
    get_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._common_utils import _set_fsdp_flattened
from torch.distributed.tensor import DTensor
from torch.optim import SGD, AdamW, Optimizer

from hf_decentral import decentralize, gossip
from hf_decentral.errors import DecentralizedError
from hf_decentral.sync.gossip import averaged
from tests.cases import each
from tests.processes import run

pytestmark = pytest.mark.processes
PROCESSES = 4
AXES = ("replicate", "shard")


def mesh_of(workers: int = 2, devices: int = 2) -> DeviceMesh:
    return init_device_mesh("cpu", (workers, devices), mesh_dim_names=AXES)


def network(mesh: DeviceMesh | None = None, sparse: bool = False) -> nn.Sequential:
    torch.manual_seed(0)
    first = nn.Embedding(9, 6, sparse=True) if sparse else nn.Linear(4, 6)
    model = nn.Sequential(first, nn.Tanh(), nn.Linear(6, 2))
    return fully_shard(model, mesh=mesh) if mesh is not None else model


def sgd(model: nn.Module) -> Optimizer:
    return SGD(model.parameters(), lr=0.1)


def train(model: nn.Module, optimizer: Optimizer, steps: int, first: int = 0) -> None:
    for step in range(first, first + steps):
        x = torch.randn(2, 4, generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
        optimizer.zero_grad()
        model(x).square().sum().backward()
        optimizer.step()


def whole(model: nn.Module) -> list[Tensor]:
    tensors = (*model.parameters(), *model.buffers())
    return [(p.full_tensor() if isinstance(p, DTensor) else p).detach().clone() for p in tensors]


# ---- what is refused ----


def mesh_without_some() -> None:
    model = network()
    decentralize(sgd(model), model=model, mesh=mesh_of(1, 3)["replicate"])


def workers_of_different_sizes() -> None:
    """One of two processes, two of one."""
    own = [dist.new_group(ranks) for ranks in ([0, 2], [1], [3])][(0, 1, 0, 2)[dist.get_rank()]]
    model = network()
    decentralize(sgd(model), model=model, mesh=DeviceMesh.from_group(own, "cpu"))


def sharded_late() -> None:
    mesh, model = mesh_of(), network()
    optimizer = sgd(model)
    fully_shard(model, mesh=mesh["shard"])
    decentralize(optimizer, model=model, mesh=mesh["replicate"])


def no_model() -> None:
    mesh = mesh_of()
    decentralize(sgd(network(mesh["shard"])), mesh=mesh["replicate"])


def no_mesh() -> None:
    model = network(mesh_of()["shard"])
    decentralize(sgd(model), model=model)


def both_axes() -> None:
    """As FSDP2's own HSDP, whose gradients are averaged over the workers."""
    mesh = mesh_of()
    model = network(mesh)
    decentralize(sgd(model), model=model, mesh=mesh["replicate"])


def no_axis() -> None:
    mesh = mesh_of()
    model = network(mesh["shard"])
    decentralize(sgd(model), model=model, mesh=mesh)


def flattened() -> None:
    """FSDP1 itself starts on accelerators only; this is how it marks parameters."""
    model = network()
    for p in model.parameters():
        _set_fsdp_flattened(p)
    decentralize(sgd(model), model=model, mesh=mesh_of()["replicate"])


def sparse() -> None:
    mesh = mesh_of()
    model = network(mesh["shard"], sparse=True)
    decentralize(sgd(model), model=model, mesh=mesh["replicate"])


OWN = "plain; *.bias: own; *.experts.*: own"


def kept_nothing() -> None:
    mesh = mesh_of()
    model = network(mesh["shard"])
    decentralize(sgd(model), model=model, mesh=mesh["replicate"], averaging=OWN)


REFUSALS: dict[Callable[[], None], str] = {
    mesh_without_some: "4 processes",
    workers_of_different_sizes: "0, 2; 1; 3",
    sharded_late: re.escape("model.parameters()"),
    no_model: "model=",
    no_mesh: "'0.weight'.* processes",
    both_axes: "'0.weight'.* 0, 1, 2, 3",
    no_axis: "mesh=.*'replicate', 'shard'",
    flattened: "FullyShardedDataParallel",
    sparse: "'0'.* sparse",
    kept_nothing: re.escape("'*.experts.*'"),
}


def refusals(rank: int) -> dict[str, str]:
    """What is said in each case."""
    words = {}
    for case in REFUSALS:
        try:
            case()
        except (DecentralizedError, RuntimeError) as error:
            words[case.__name__] = str(error)
    return words


def test_unsupported_setups_are_refused_on_every_process():
    processes = run(PROCESSES, refusals)

    def check(case: Callable[[], None]) -> None:
        for rank, words in enumerate(processes):
            if case is mesh_without_some and rank == PROCESSES - 1:
                # From mesh['replicate'], which torch does not give to a process without a place.
                assert "local rank" in words[case.__name__]
            else:
                assert re.search(REFUSALS[case], words[case.__name__])

    each(REFUSALS, check)


# ---- what is told ----


@contextmanager
def heard() -> Iterator[list[str]]:
    """What the package logs."""
    words: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: words.append(record.getMessage())  # type: ignore[method-assign]
    logger = logging.getLogger("hf_decentral")
    logger.addHandler(handler)
    yield words
    logger.removeHandler(handler)


def one_worker() -> tuple[int, int]:
    mesh = mesh_of(1, 4)
    model = network(mesh["shard"])
    optimizer = decentralize(sgd(model), model=model, mesh=mesh["replicate"])
    train(model, optimizer, 2)
    return gossip(optimizer).workers, gossip(optimizer).step


def not_finite() -> tuple[int, bool]:
    """On one process only; no process of its worker takes the local step."""
    mesh = mesh_of()
    model = network(mesh["shard"])
    optimizer = decentralize(sgd(model), model=model, mesh=mesh["replicate"])
    train(model, optimizer, 1)
    model(torch.ones(2, 4)).sum().backward()
    if dist.get_rank() == 1:
        model[0].weight.grad.to_local()[0, 0] = torch.nan
    optimizer.step()
    return gossip(optimizer).skipped, all(bool(x.isfinite().all()) for x in whole(model))


def own_parts() -> dict[str, Any]:
    """Each worker keeps its last layer to itself."""
    mesh = mesh_of()
    torch.manual_seed(mesh["replicate"].get_local_rank())
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))
    model[2].register_buffer("shift", torch.rand(2))
    fully_shard(model, mesh=mesh["shard"])
    before = whole(model)
    how: dict[str, Any] = {"mesh": mesh["replicate"], "averaging": "plain; 2.*: own"}
    optimizer = decentralize(sgd(model), "complete", model=model, **how)
    begun = whole(model)
    train(model, optimizer, 2)
    gossip(optimizer).average_parameters()
    united = whole(model)
    with averaged(model):
        return {"before": before, "begun": begun, "united": united, "averaged": whole(model)}


def resumed(averaging: str, folder: Path | None) -> tuple[list[Tensor], list[Tensor], list[str]]:
    """A run that goes on after a checkpoint, and one that begins with it.

    Args:
        folder: for the files of torch.distributed.checkpoint, which each worker writes for itself.
    """
    mesh = mesh_of()

    def begin() -> tuple[nn.Module, Optimizer]:
        model = network(mesh["shard"])
        optimizer = AdamW(model.parameters(), lr=0.1)
        how: dict[str, Any] = {"mesh": mesh["replicate"], "averaging": averaging}
        return model, decentralize(optimizer, "one_peer_exponential", model=model, **how)

    model, optimizer = begin()
    train(model, optimizer, 3)
    file, group = io.BytesIO(), mesh["shard"].get_group()
    place = folder and folder / str(gossip(optimizer).worker)
    if place is None:
        torch.save((model.state_dict(), optimizer.state_dict()), file)
    else:
        weights, moments = get_state_dict(model, optimizer)
        dcp.save({"model": weights, "optimizer": moments}, checkpoint_id=place, process_group=group)
        torch.save(gossip(optimizer).state_dict(), file)
    train(model, optimizer, 3, first=3)

    file.seek(0)
    again, other = begin()
    with heard() as words:
        if place is None:
            weights, moments = torch.load(file, weights_only=False)
            again.load_state_dict(weights)
            other.load_state_dict(moments)
        else:
            weights, moments = get_state_dict(again, other)
            dcp.load({"model": weights, "optimizer": moments}, checkpoint_id=place, process_group=group)
            set_model_state_dict(again, weights)
            other.state.clear()  # as before the first step; torch then takes a step of zeros
            set_optimizer_state_dict(again, other, moments)
            gossip(other).load_state_dict(torch.load(file, weights_only=False))
    train(again, other, 3, first=3)
    return whole(model), whole(again), words


RUNS: dict[str, Callable[..., Any]] = {
    "one worker": one_worker,
    "not finite": not_finite,
    "own": own_parts,
    "plain": partial(resumed, "plain", None),
    "int8": partial(resumed, "int8", None),
}


def runs(rank: int, folder: Path) -> dict[str, tuple[Any, list[str]]]:
    ends = {}
    for name, case in {**RUNS, "distributed": partial(resumed, "int8", folder)}.items():
        with heard() as words:
            ends[name] = case(), list(words)
    return ends


@pytest.fixture(scope="module")
def ends(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, tuple[Any, list[str]]]]:
    """How each run ends, on each process."""
    return run(PROCESSES, runs, tmp_path_factory.mktemp("checkpoints"))


def test_one_worker_of_all_processes_trains_alone_and_says_so(ends: list[dict[str, Any]]):
    for end in ends:
        result, words = end["one worker"]
        assert result == (1, 2)
        assert "one worker" in words[0] and "4 processes" in words[0]


def test_a_gradient_that_is_not_finite_on_one_process_is_dropped_on_all_of_its_worker(
    ends: list[dict[str, Any]],
):
    assert [end["not finite"][0] for end in ends] == [(1, True), (1, True), (0, True), (0, True)]


def test_a_worker_keeps_its_own_parameters(ends: list[dict[str, Any]]):
    first, other = ends[0]["own"][0], ends[2]["own"][0]
    for k in range(5):  # two weights, two biases, a buffer that nobody trains
        own = k >= 2
        assert torch.equal(other["begun"][k], other["before"][k]) == own
        assert torch.equal(other["begun"][k], first["begun"][k]) != own
        assert torch.equal(other["united"][k], first["united"][k]) != own
        assert torch.equal(other["averaged"][k], other["united"][k])
        assert torch.equal(other["united"][k], other["begun"][k]) == (k == 4)


@pytest.mark.parametrize("name", ["plain", "int8", "distributed"])
def test_a_run_resumes_from_the_files_of_its_processes(ends: list[dict[str, Any]], name: str):
    for end in ends:
        straight, again, words = end[name][0]
        for expected, result in zip(straight, again, strict=True):
            assert torch.equal(result, expected)
        assert any("get_state_dict()" in text for text in words) == (name == "distributed")
