"""An interrupted and resumed run equals an uninterrupted one, bit for bit."""

from __future__ import annotations

import os
import re
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from hf_decentral import simulate
from hf_decentral.errors import CheckpointError
from hf_decentral.job.planner import Cluster
from hf_decentral.optimizers import algorithms
from hf_decentral.tools.simulator import SimulationResult, problems
from hf_decentral.tools.simulator.save import SimulationCheckpoint, defer_interrupt

STEPS = 9


def stopped(path: Path, stops: list[int], problem: Any, *names: Any, **settings: Any) -> SimulationResult:
    """The run, stopped by a Ctrl-C after each of the steps ``stops`` and resumed."""
    taken: list[int] = []

    def interrupt(done: int) -> None:
        taken.append(done)
        if done in stops:
            os.kill(os.getpid(), signal.SIGINT)

    for at in stops:
        with pytest.raises(KeyboardInterrupt):
            simulate(problem, *names, **settings, save=path, progress=interrupt)
        assert taken[-1] == at
    run = simulate(problem, *names, **settings, save=path, progress=taken.append)
    assert taken == list(range(1, STEPS + 1))
    return run


@pytest.mark.slow
@pytest.mark.parametrize("name", algorithms.names())
def test_every_algorithm_resumes(name: str, tmp_path: Path):
    """From a step between two measurements, and from one that is measured."""
    settings: dict[str, Any] = {"steps": STEPS, "record": 5, "lr": 0.05}
    problem = problems.build("logistic", 8, samples=400, valid=50)
    whole = simulate(problem, name, "ring", 4, **settings)
    assert stopped(tmp_path / "run", [3, 5], problem, name, "ring", 4, **settings).points == whole.points


@pytest.mark.parametrize("averaging", ["plain", "int8", "top_k", "low_rank"])
@pytest.mark.parametrize("order", ["atc", "cta", "awc"])
def test_every_order_resumes_with_stateful_methods(order: str, averaging: str, tmp_path: Path):
    settings: dict[str, Any] = {"steps": STEPS, "record": 3, "order": order, "averaging": averaging}
    problem = problems.build("logistic", 8, samples=400, valid=50)
    names = "accumadamw", "one_peer_exponential", 4
    whole = simulate(problem, *names, **settings)
    assert stopped(tmp_path / "run", [5], problem, *names, **settings).points == whole.points


def test_virtual_time_resumes(tmp_path: Path):
    settings: dict[str, Any] = {"steps": STEPS, "record": 3, "cluster": Cluster("gaussian(1, 0.3)")}
    problem = problems.build("quadratic", 8)
    whole = simulate(problem, "oldsgd", "ring", 4, **settings)
    assert stopped(tmp_path / "run", [6], problem, "oldsgd", "ring", 4, **settings).points == whole.points


def test_a_finished_run_is_loaded_without_steps(tmp_path: Path):
    path = tmp_path / "folder" / "run"
    settings: dict[str, Any] = {"steps": 5, "save": path}
    problem = problems.build("quadratic", 8)
    first = simulate(problem, "dpsgd", "ring", 4, **settings)
    steps: list[int] = []
    assert simulate(problem, "dpsgd", "ring", 4, **settings, progress=steps.append) == first
    assert steps == []
    assert path.stat().st_size < 20_000  # no parameters any more
    assert list(path.parent.iterdir()) == [path]


def test_a_reworded_algorithm_keeps_its_checkpoint(tmp_path: Path):
    algorithm, problem = algorithms.build("dpsgd"), problems.build("quadratic", 8)
    first = simulate(problem, algorithm, workers=4, steps=2, save=tmp_path / "run")
    reworded = replace(algorithm, summary="other words", source="another citation")
    assert simulate(problem, reworded, workers=4, steps=2, save=tmp_path / "run") == first


def another_loss(outputs: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    return (outputs.abs().sum(-1) * weights).mean()


def test_the_file_of_another_run_is_refused_and_left_alone(tmp_path: Path):
    path = tmp_path / "run"
    problem = problems.build("quadratic", 8)
    simulate(problem, "dpsgd", "ring", 4, steps=5, save=path)
    before = path.read_bytes()
    for what, other in {
        "steps": {"steps": 6},
        "lr": {"steps": 5, "lr": 0.3},
        "seed": {"steps": 5, "seed": 1},
    }.items():
        with pytest.raises(CheckpointError, match=f"with {what}"):
            simulate(problem, "dpsgd", "ring", 4, save=path, **other)
    inputs, targets = problem.train
    swapped = targets.clone()
    swapped[[0, -1]] = targets[[-1, 0]]  # as many numbers, with one sum
    tanh, relu = (replace(problem, model=nn.Sequential(problem.model, item())) for item in (nn.Tanh, nn.ReLU))
    simulate(tanh, "dpsgd", "ring", 4, steps=5, save=tmp_path / "tanh")
    for what, given, file in (
        ("model", problems.build("quadratic", 8, seed=1), path),
        ("model", problems.build("quadratic", 8, condition=2), path),
        ("model", relu, tmp_path / "tanh"),
        ("data", replace(problem, train=(inputs, swapped)), path),
        ("data", replace(problem, valid=problem.train), path),
        ("loss", replace(problem, loss=another_loss), path),
    ):
        with pytest.raises(CheckpointError, match=f"with {what}"):
            simulate(given, "dpsgd", "ring", 4, steps=5, save=file)
    assert path.read_bytes() == before
    simulate(problems.build("quadratic", 8), "dpsgd", "ring", 4, steps=5, save=path)  # the same one made anew


@pytest.mark.parametrize("content", [b"", b"no checkpoint", b"PK\x03\x04"])
def test_a_file_that_is_no_checkpoint(content: bytes, tmp_path: Path):
    path = tmp_path / "run"
    path.write_bytes(content)
    with pytest.raises(CheckpointError, match=re.escape(str(path))):
        simulate("quadratic", "dpsgd", "ring", 4, steps=2, save=path)
    torch.save({"something": "else"}, path)
    with pytest.raises(CheckpointError, match=re.escape(str(path))):
        simulate("quadratic", "dpsgd", "ring", 4, steps=2, save=path)


def test_a_place_where_nothing_can_be_written(tmp_path: Path):
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(CheckpointError, match="cannot be written"):
        SimulationCheckpoint(tmp_path / "file" / "run", {}).write({})


def test_a_failed_write_keeps_the_old_checkpoint(tmp_path: Path):
    class Broken:
        def __reduce__(self) -> Any:
            raise OSError("no room left")

    checkpoint = SimulationCheckpoint(tmp_path / "run", {"a": 1})
    checkpoint.write({"done": 1})
    with pytest.raises(CheckpointError, match="no room left"):
        checkpoint.write({"done": Broken()})
    assert checkpoint.load() == {"done": 1}
    assert [item.name for item in tmp_path.iterdir()] == ["run"]


def test_an_interrupt_waits_and_a_second_one_does_not():
    with defer_interrupt() as answer:
        os.kill(os.getpid(), signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            answer()
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
