"""The length of a training run: a number of steps, or as many steps as fit into a number of seconds."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.optimizers.accum_adam import AccumAdam

if TYPE_CHECKING:
    from torch.optim import Optimizer
    from torch.optim.lr_scheduler import LambdaLR

    from hf_decentral.plugin.meter import ThroughputMeter
    from hf_decentral.plugin.plugin import DecentralizedPlugin


class TrainingDuration:
    """Decides at which steps a run validates, and when it ends: after a number of steps or a time limit.

    With a time limit (``seconds``), the total number of steps is estimated from the measured speed. The
    learning rate schedule and validation interval, given for ``steps`` steps, are rescaled to that total.

    The workers synchronize only to update the estimate: after steps 1, 2, 4, ..., and whenever half of the
    remaining steps are done.

    Args:
        steps: the number of steps; with ``seconds``, the nominal number before rescaling.
        eval_every: steps between validations, before rescaling; 0 validates only at the end.
        seconds: the training time, without validations and checkpoints; None takes exactly ``steps``.
        link: a bandwidth such as ``50mbit``. The time to send the run's bytes at this rate counts towards
            ``seconds``.

    Attributes:
        total: the number of steps; with ``seconds``, the current estimate.
    """

    def __init__(self, steps: int, eval_every: int, seconds: float | None = None, link: str = "none") -> None:
        self._template = steps
        self._eval_every = eval_every
        self._seconds = seconds
        self._rate = parse_bit_rate(link)
        self.total = steps
        self._next_estimate = 1
        self._first: tuple[int, float] | None = None  # step and seconds of the first estimate
        self._validations = 0
        self._plugin: DecentralizedPlugin | None = None

    def declare_steps(self, optimizer: Optimizer) -> None:
        """Tell an AccumAdam the run's length, by which it decides whether to compile its kernel.

        Under a time limit the length is unknown, so it compiles once the steps taken would have repaid that.
        """
        if self._seconds is None and isinstance(optimizer, AccumAdam):
            optimizer.declare_steps(self.total)

    def iterate_steps(
        self, plugin: DecentralizedPlugin, start: int, shared_settings: Mapping[str, object]
    ) -> Iterator[int]:
        """Yield the index of each training step until the run ends. Call :meth:`update_total_steps` after
        each step.
        """
        self._plugin = plugin
        most_steps = self.total if self._seconds is None else sys.maxsize
        for step in plugin.steps(most_steps, start, shared_settings):
            if step >= self.total:
                plugin.average_parameters()
                return
            yield step

    def update_total_steps(
        self, step: int, meter: ThroughputMeter, gather: Callable[[float], list[float]]
    ) -> None:
        """Re-estimate how many steps fit into the time limit, if a new estimate is due at ``step``.

        Collective.
        """
        if self._seconds is None:
            return
        if step >= self._next_estimate:
            self._estimate_total_steps(step, self._seconds, meter, gather)
        if step >= self.total and self._plugin is not None:
            # Streamed gossip then catches up before the last validation, as it does for the saved model.
            self._plugin.handler.state.planned_steps = step

    def _estimate_total_steps(
        self, step: int, seconds: float, meter: ThroughputMeter, gather: Callable[[float], list[float]]
    ) -> None:
        meter.update_totals(step)
        totals = meter.get_time_and_byte_totals()
        transfer = 8 * totals["sent_bytes"] / self._rate if self._rate else 0
        spent = gather(totals["seconds"] + transfer)[0]  # worker 0's clock is the one in the summary
        if self._first is None:
            # The first step allocates and may compile, so it says nothing about the speed.
            self._first = step, spent
            self.total = max(self.total, step + 1) if spent < seconds else step
            self._next_estimate = step + 1
            return
        step_seconds = (spent - self._first[1]) / (step - self._first[0])
        remaining = max(0, round((seconds - spent) / step_seconds))
        self.total = step + remaining
        self._next_estimate = step + max(1, min(step, remaining // 2))

    def should_validate(self, step: int) -> bool:
        """Return whether to validate after ``step`` steps. Call it once for each step."""
        if step == self.total or not self._eval_every:
            return step == self.total
        if self._seconds is None:
            return step % self._eval_every == 0
        before = self._validations
        due = step * self._template // (self.total * self._eval_every)
        self._validations = max(before, due)
        return due > before

    def fit_lr_schedule_to_duration(self, scheduler: LambdaLR, warmup: int) -> None:
        """Rescale a learning rate schedule so that it ends when the time limit does; the warm-up takes at
        most half of the run.
        """
        if self._seconds is not None:
            scheduler.lr_lambdas = [
                partial(self._compute_lr_factor, each, warmup) for each in scheduler.lr_lambdas
            ]

    def _compute_lr_factor(self, schedule: Callable[[Any], float], warmup: int, step: int) -> float:
        """Return the learning rate factor at ``step``, with ``schedule`` rescaled to the estimated total
        number of steps.
        """
        own_warmup = min(warmup, self.total // 2)
        if step < own_warmup:
            return schedule(step * warmup / own_warmup)
        decayed = min(1, (step - own_warmup) / (self.total - own_warmup))
        return schedule(warmup + decayed * (self._template - warmup))

    def state_dict(self) -> dict[str, Any]:
        """Return the estimated total number of steps and the counters behind it, for a checkpoint."""
        return {
            "seconds": self._seconds,
            "total": self.total,
            "next_estimate": self._next_estimate,
            "first": self._first,
            "validations": self._validations,
        }

    def load_state_dict(self, state: Mapping[str, Any], step: int) -> None:
        """Restore the estimated total number of steps when resuming at ``step``; the saved run may have had
        another time limit, or none.
        """
        if self._seconds is None:
            return
        if state.get("seconds") == self._seconds:
            self.total = state["total"]
            self._next_estimate = state["next_estimate"]
            self._first = state["first"]
            self._validations = state["validations"]
        else:
            self.total = max(state.get("total", self.total), step + 1)
