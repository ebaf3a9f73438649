"""Runs with a time limit, on a clock that the test advances."""

from types import SimpleNamespace

import pytest
import torch
from transformers.optimization import get_cosine_with_min_lr_schedule_with_warmup

from hf_decentral.tools.experiments.run_length import TrainingDuration


def train(length, step_seconds, start=0, spent=0.0, stop=None):
    """Follow the script's loop with a template of 200 steps, 20 of them warm-up."""
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1)
    scheduler = get_cosine_with_min_lr_schedule_with_warmup(optimizer, 20, 200, min_lr=0.1)
    length.fit_lr_schedule_to_duration(scheduler, 20)
    run = SimpleNamespace(seconds=spent, steps=start, rates=[], validations=[], gathers=0)
    meter = SimpleNamespace(
        update_totals=lambda step: None, get_time_and_byte_totals=lambda: {"seconds": run.seconds}
    )
    plugin = SimpleNamespace(
        steps=lambda total, start, same: range(start, total),
        average_parameters=lambda: None,
        handler=SimpleNamespace(state=SimpleNamespace()),
    )

    def gather(value):
        run.gathers += 1
        return [value]

    for done in length.iterate_steps(plugin, start, {}):
        optimizer.step()
        scheduler.step()
        run.steps, run.seconds = done + 1, run.seconds + step_seconds(done)
        run.rates += scheduler.get_last_lr()
        length.update_total_steps(run.steps, meter, gather)
        if length.should_validate(run.steps):
            run.validations.append(run.steps)
        if run.steps == stop:
            break
    return run


@pytest.mark.parametrize(
    ("step_seconds", "steps"),
    [
        (lambda step: 2, 30),
        (lambda step: 0.01, 6000),
        (lambda step: 0.1 if step else 31, 291),  # the first step compiles
        (lambda step: 0.1 if step < 200 else 0.2, 400),  # the machine gets busy
    ],
)
def test_the_schedule_ends_when_the_time_is_up(step_seconds, steps):
    run = train(TrainingDuration(200, 20, seconds=60), step_seconds)
    assert run.steps == pytest.approx(steps, abs=1) and run.seconds == pytest.approx(60, abs=0.21)
    assert max(run.rates) == 1 and run.rates[-1] == pytest.approx(0.1, abs=1e-3)
    assert len(run.validations) in (9, 10) and run.validations[-1] == run.steps
    assert run.gathers < 30


def test_a_limit_that_fits_the_template_changes_nothing():
    timed, counted = (train(TrainingDuration(200, 20, seconds), lambda step: 0.25) for seconds in (50, None))
    assert timed.rates == pytest.approx(counted.rates) and timed.validations == counted.validations
    assert counted.gathers == 0


def test_a_limit_shorter_than_a_step_gives_one_validated_step():
    assert train(TrainingDuration(200, 20, seconds=0.1), lambda step: 1).validations == [1]


@pytest.mark.parametrize(
    ("before", "stop", "after", "steps"),
    [(60, 25, 60, 60), (60, 60, 60, 60), (60, 60, 90, 90), (None, 25, 60, 60), (60, 25, None, 200)],
)
def test_a_resumed_run_counts_the_time_before_the_checkpoint(before, stop, after, steps):
    first, second = TrainingDuration(200, 20, before), TrainingDuration(200, 20, after)
    train(first, lambda step: 1, stop=stop)
    second.load_state_dict(first.state_dict(), stop)
    assert train(second, lambda step: 1, start=stop, spent=stop).steps == steps
