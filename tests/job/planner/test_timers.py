"""Steps of real loops, timed through hooks."""

from __future__ import annotations

import math
import time

import pytest
import torch
from torch import nn

from hf_decentral.job.planner.timers import (
    MAX_RECORDS,
    StepPhaseTimer,
    StepPhaseTimes,
    summarize_step_records,
)
from hf_decentral.sync.gossip import decentralize
from hf_decentral.tools.bench.models import EmulatedModel


def loop(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int, passes: int = 1) -> None:
    for _ in range(steps):
        for _ in range(passes):
            model(torch.zeros(1)).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def emulated(seconds: float = 0.048) -> EmulatedModel:
    return EmulatedModel(seconds, 16 * 64 * 10)


def hooks_of(model: nn.Module, optimizer: torch.optim.Optimizer) -> int:
    from torch.optim import optimizer as torch_optimizer

    result = len(torch_optimizer._global_optimizer_pre_hooks) + len(
        torch_optimizer._global_optimizer_post_hooks
    )
    result += len(optimizer._optimizer_step_pre_hooks) + len(optimizer._optimizer_step_post_hooks)
    result += sum(len(p._post_accumulate_grad_hooks or ()) for p in model.parameters())
    return result + len(model._forward_hooks)


@pytest.mark.parametrize("gossips", [False, True])
def test_the_parts_of_a_step(gossips: bool):
    model = emulated()
    optimizer = torch.optim.AdamW(model.parameters())
    if gossips:
        decentralize(optimizer, "complete", model=model)
    before = hooks_of(model, optimizer)
    timer = StepPhaseTimer(optimizer, model)
    began = time.perf_counter()
    loop(model, optimizer, 5)
    elapsed = time.perf_counter() - began
    records = timer.recorded_steps
    assert sum(item.compute_seconds + item.local_seconds for item in records) < elapsed  # none counts twice
    assert len(records) == 4  # nothing tells when the first one began
    for item in records:
        assert item.compute_seconds >= 0.048 and item.local_seconds > 0
        assert item.forward_seconds is not None
        assert 0.016 <= item.forward_seconds <= item.compute_seconds - 0.032
        # The last layer has its gradient first, and each took its share of backward.
        ready = list(item.ready_seconds)
        assert ready == sorted(ready, reverse=True) and len(ready) == 16
        assert ready[-1] >= item.forward_seconds + 0.002 and ready[0] <= item.compute_seconds
    steps = timer.summarize()
    assert steps.parameter_bytes == 4 * 16 * 64 * 10
    shares = [record.forward_seconds / record.compute_seconds for record in records]
    assert min(shares) <= steps.forward_share <= max(shares)
    assert [size for _, size in steps.ready] == [4 * 64 * 10] * 16
    timer.remove_hooks()
    assert hooks_of(model, optimizer) == before
    loop(model, optimizer, 2)
    assert timer.recorded_steps == records


def test_micro_batches_are_one_step_and_the_last_forward_counts():
    model = emulated()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    timer = StepPhaseTimer(optimizer, model)
    loop(model, optimizer, 3, passes=2)
    assert len(timer.recorded_steps) == 2
    for record in timer.recorded_steps:
        assert record.compute_seconds >= 0.096
        assert record.forward_seconds is not None and record.forward_seconds >= 0.064
        assert min(record.ready_seconds) > record.forward_seconds


def test_without_a_model_forward_is_not_known_and_other_optimizers_do_not_count():
    model, other = emulated(0.003), nn.Linear(2, 2)
    optimizer, stranger = (torch.optim.SGD(m.parameters(), lr=0.1) for m in (model, other))
    timer = StepPhaseTimer(optimizer)
    loop(model, optimizer, 2)
    other(torch.ones(2)).sum().backward()
    stranger.step()
    assert len(timer.recorded_steps) == 1 and timer.recorded_steps[0].forward_seconds is None
    assert timer.summarize().forward_share is None


def test_a_step_with_an_evaluation_and_what_was_before_clear_are_left_out():
    model = emulated(0.003)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    timer = StepPhaseTimer(optimizer, model)
    loop(model, optimizer, 3)
    model.eval()
    model(torch.zeros(1))
    model.train()
    loop(model, optimizer, 1)
    assert len(timer.recorded_steps) == 2
    timer.clear()
    time.sleep(0.1)
    began = time.perf_counter()
    loop(model, optimizer, 3)
    assert len(timer.recorded_steps) == 2
    assert sum(record.compute_seconds for record in timer.recorded_steps) < time.perf_counter() - began


def test_a_step_that_raised_and_one_that_calls_the_one_above():
    class Twice(torch.optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    model = emulated(0.003)
    optimizer = Twice(model.parameters(), lr=0.1)
    timer = StepPhaseTimer(optimizer, model)
    loop(model, optimizer, 3)
    assert len(timer.recorded_steps) == 2

    def refuse(*args):
        raise ArithmeticError

    hook = optimizer.register_step_pre_hook(refuse)
    with pytest.raises(ArithmeticError):
        loop(model, optimizer, 1)
    hook.remove()
    loop(model, optimizer, 2)
    assert len(timer.recorded_steps) == 4


def test_frozen_and_unused_parameters():
    model = emulated(0.003)
    model.layers[0].requires_grad_(False)
    unused = nn.Parameter(torch.zeros(3))
    optimizer = torch.optim.SGD([*model.parameters(), unused], lr=0.1)
    timer = StepPhaseTimer(optimizer, model)
    loop(model, optimizer, 3)
    assert all(
        len(record.ready_seconds) == 16 and math.isnan(record.ready_seconds[-1])
        for record in timer.recorded_steps
    )
    steps = timer.summarize()
    assert len(steps.ready) == 15 and steps.parameter_bytes == 15 * 4 * 640 + 12


def test_old_steps_are_forgotten():
    layer = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.0)
    timer = StepPhaseTimer(optimizer)
    for _ in range(MAX_RECORDS + 10):
        optimizer.step()
    assert len(timer.recorded_steps) == MAX_RECORDS


def test_a_summary_takes_medians():
    records = [StepPhaseTimes(2.0, 1.0, [2.0, math.nan], 0.1), StepPhaseTimes(4.0, 1.0, [3.0, math.nan], 0.2)]
    steps = summarize_step_records(records, [8, 4])
    assert steps.compute_seconds == (2.0, 4.0) and steps.local_seconds == (0.1, 0.2)
    assert steps.forward_share == pytest.approx(0.375)
    assert steps.ready == ((pytest.approx(0.875), 8),) and steps.parameter_bytes == 12
    assert summarize_step_records([], [8]).compute_seconds == ()


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_on_a_gpu_the_stream_is_timed():
    model = nn.Sequential(*(nn.Linear(2048, 2048) for _ in range(8))).cuda()
    optimizer = torch.optim.AdamW(model.parameters())
    timer = StepPhaseTimer(optimizer, model)
    x = torch.randn(4096, 2048, device="cuda")
    torch.cuda.synchronize()
    began = time.perf_counter()
    for _ in range(10):
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.cuda.synchronize()
    whole = time.perf_counter() - began
    records = timer.recorded_steps
    assert len(records) == 9
    assert sum(record.compute_seconds + record.local_seconds for record in records) <= whole
    for record in records:
        assert record.forward_seconds is not None
        assert 0 < record.forward_seconds < min(record.ready_seconds) <= max(record.ready_seconds)
        assert max(record.ready_seconds) <= record.compute_seconds * 1.001


def test_the_dtype_is_that_of_most_bytes():
    model = nn.Sequential(nn.Linear(8, 8, dtype=torch.bfloat16), nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    assert StepPhaseTimer(optimizer).summarize().dtype == torch.bfloat16  # 144 bytes against 36
