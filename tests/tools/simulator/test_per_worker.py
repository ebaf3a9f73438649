"""Optimizers of workers that skip steps and join are those that each would have alone."""

from __future__ import annotations

import io
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from hf_decentral.optimizers import table
from hf_decentral.tools.simulator.gradients import stack_parameters
from hf_decentral.tools.simulator.per_worker import (
    OptimizerFactory,
    StackedOptimizer,
    build_stacked_optimizer,
)

WORKERS, STEPS = 4, 9
IDLE = {0: {3}, 2: {1}, 5: {0, 1}, 6: {1}}  # by step
JOINS = {4: 2, 7: 1}

CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "sgd": ("sgd", {"lr": 0.1}),
    "momentum": ("sgd", {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.1}),
    "adam": ("adam", {"lr": 0.1}),
    "accumadamw": ("accumadamw", {"lr": 0.1, "accum": 3}),
    "muon": ("muon", {"lr": 0.1}),
}


def gradient(p: Tensor, worker: int, step: int) -> Tensor:
    draw = torch.Generator().manual_seed(100 * worker + step)
    return torch.randn(p.shape, generator=draw, dtype=p.dtype)


def making(name: str) -> tuple[nn.Module, OptimizerFactory]:
    torch.manual_seed(0)
    kind, settings = CASES[name]
    return nn.Linear(3, 2).double(), lambda model: table.build(kind, model, **settings)


def alone(name: str, worker: int) -> list[Tensor]:
    """What the worker would come to in a process of its own, where a skipped step has no gradients."""
    model, make = making(name)
    optimizer = make(model)
    for step in range(STEPS):
        if JOINS.get(step) == worker:
            optimizer = make(model)
        for p in model.parameters():
            p.grad = None if worker in IDLE.get(step, ()) else gradient(p, worker, step)
        optimizer.step()
    return [p.detach() for p in model.parameters()]


@pytest.mark.parametrize("stop", [None, 6])
@pytest.mark.parametrize("name", CASES)
def test_stacked_optimizers_match_separate_ones(name: str, stop: int | None):
    model, make = making(name)
    params = stack_parameters(model, WORKERS)
    optimizer: StackedOptimizer = build_stacked_optimizer(params, model, make)
    for step in range(STEPS):
        if step == stop:
            file = io.BytesIO()
            torch.save(optimizer.state_dict(), file)
            optimizer = build_stacked_optimizer(params, model, make)
            file.seek(0)
            optimizer.load_state_dict(torch.load(file, weights_only=True))
        if step in JOINS:
            optimizer.reset_worker(JOINS[step])
        optimizer.idle = frozenset(IDLE.get(step, ()))
        for p in params.values():
            p.grad = torch.stack([gradient(p[0], worker, step) for worker in range(WORKERS)])
        optimizer.step()
    for worker in range(WORKERS):
        for p, expected in zip(params.values(), alone(name, worker), strict=True):
            torch.testing.assert_close(p.detach()[worker], expected, rtol=1e-12, atol=1e-12)


def test_it_stays_an_optimizer_of_its_class():
    model, make = making("sgd")
    optimizer = build_stacked_optimizer(stack_parameters(model, WORKERS), model, make)
    assert isinstance(optimizer, torch.optim.SGD) and type(optimizer).__name__ == "SGD"
    steps: list[int] = []
    optimizer.register_step_post_hook(lambda *_: steps.append(1))
    optimizer.step()
    assert steps == [1]
    assert type(make(model)) is torch.optim.SGD  # those of others are left alone


def test_a_separate_optimizer_holds_only_its_own_row():
    model, make = making("adam")
    params = stack_parameters(model, WORKERS)
    optimizer = build_stacked_optimizer(params, model, make)
    for idle in (frozenset[int](), frozenset({1})):
        optimizer.idle = idle
        for p in params.values():
            p.grad = torch.ones_like(p)
        optimizer.step()
    (own,) = optimizer.state_dict()["apart"].values()
    results = [item for state in own["state"].values() for item in state.values()]
    assert results and all(item.untyped_storage().nbytes() == item.nbytes for item in results)
