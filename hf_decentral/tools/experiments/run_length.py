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

    from hf_decentral.plugin.plugin import DecentralizedPlugin
    from hf_decentral.tools.experiments.meter import ThroughputMeter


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
        self._nominal_steps = steps
        self._eval_every = eval_every
        self._seconds = seconds
        self._link_bits_per_second = parse_bit_rate(link)
        self.total = steps
        self._next_estimate_step = 1
        self._first_measurement: tuple[int, float] | None = None  # a step, and the seconds until then
        self._validation_count = 0
        self._plugin: DecentralizedPlugin | None = None

    def declare_steps(self, optimizer: Optimizer) -> None:
        """Tell an AccumAdam the run's length, by which it decides whether to compile its kernel.

        Under a time limit the length is unknown. It then compiles once the run has taken so many steps that
        compiling at the start would have paid off.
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
        max_steps = self.total if self._seconds is None else sys.maxsize
        for step in plugin.steps(max_steps, start, shared_settings):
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
        if step >= self._next_estimate_step:
            self._estimate_total_steps(step, self._seconds, meter, gather)
        if step >= self.total and self._plugin is not None:
            # Knowing the last step, streamed gossip averages fully before the last validation.
            self._plugin.handler.state.planned_steps = step

    def _estimate_total_steps(
        self, step: int, seconds: float, meter: ThroughputMeter, gather: Callable[[float], list[float]]
    ) -> None:
        meter.update_totals(step)
        totals = meter.get_time_and_byte_totals()
        transfer_seconds = 0.0
        if self._link_bits_per_second:
            transfer_seconds = 8 * totals["sent_bytes"] / self._link_bits_per_second
        # All workers use worker 0's time, which is also the one in the summary.
        spent = gather(totals["seconds"] + transfer_seconds)[0]

        if self._first_measurement is None:
            # The first step allocates and may compile, so it says nothing about the speed.
            self._first_measurement = step, spent
            self.total = max(self.total, step + 1) if spent < seconds else step
            self._next_estimate_step = step + 1
            return

        first_step, first_seconds = self._first_measurement
        step_seconds = (spent - first_seconds) / (step - first_step)
        remaining = max(0, round((seconds - spent) / step_seconds))
        self.total = step + remaining
        self._next_estimate_step = step + max(1, min(step, remaining // 2))

    def should_validate(self, step: int) -> bool:
        """Return whether to validate after ``step`` steps. Call it once for each step."""
        if step == self.total:
            return True
        if not self._eval_every:
            return False
        if self._seconds is None:
            return step % self._eval_every == 0
        due_count = step * self._nominal_steps // (self.total * self._eval_every)
        if due_count <= self._validation_count:
            return False
        self._validation_count = due_count
        return True

    def fit_lr_schedule_to_duration(self, scheduler: LambdaLR, warmup: int) -> None:
        """Rescale a learning rate schedule so that it ends when the time limit does; the warm-up takes at
        most half of the run.
        """
        if self._seconds is not None:
            scheduler.lr_lambdas = [
                partial(self._compute_lr_factor, schedule, warmup) for schedule in scheduler.lr_lambdas
            ]

    def _compute_lr_factor(self, schedule: Callable[[Any], float], warmup: int, step: int) -> float:
        """Return the learning rate factor at ``step``, with ``schedule`` rescaled to the estimated total
        number of steps.
        """
        rescaled_warmup = min(warmup, self.total // 2)
        if step < rescaled_warmup:
            return schedule(step * warmup / rescaled_warmup)
        decay_progress = min(1, (step - rescaled_warmup) / (self.total - rescaled_warmup))
        return schedule(warmup + decay_progress * (self._nominal_steps - warmup))

    def state_dict(self) -> dict[str, Any]:
        """Return the estimated total number of steps and the counters behind it, for a checkpoint."""
        return {
            "seconds": self._seconds,
            "total": self.total,
            "next_estimate": self._next_estimate_step,
            "first": self._first_measurement,
            "validations": self._validation_count,
        }

    def load_state_dict(self, state: Mapping[str, Any], step: int) -> None:
        """Restore the estimated total number of steps when resuming at ``step``; the saved run may have had
        another time limit, or none.
        """
        if self._seconds is None:
            return
        if state.get("seconds") == self._seconds:
            self.total = state["total"]
            self._next_estimate_step = state["next_estimate"]
            self._first_measurement = state["first"]
            self._validation_count = state["validations"]
        else:
            self.total = max(state.get("total", self.total), step + 1)
