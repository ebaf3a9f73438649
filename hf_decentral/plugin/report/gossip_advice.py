"""Say what streamed gossip would gain a run that waits for its link, and which flags select it."""

from __future__ import annotations

from dataclasses import dataclass, replace

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.sources import list_gossip_choices
from hf_decentral.job.planner.stream import (
    StreamConditions,
    estimate_catch_up_seconds,
    estimate_step_ratio,
    fit_stream,
)
from hf_decentral.plugin.report.fastest import NOTICEABLE
from hf_decentral.plugin.report.stream_gain import read_conditions, uses_accumadam
from hf_decentral.sync.allreduce.choice import are_known_optimizers
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import PREFIX, format_seconds, format_with_unit

_WORTH_SUGGESTING = 0.1  # of a step
_PASSES_SHARE = 0.75  # of a step's computing; the link is idle during the rest


@dataclass(frozen=True)
class StreamOffer:
    """The streamed gossip that a run could take instead of its method. It keeps no model alive.

    Attributes:
        conditions: all but the step time, which changes with each estimate.
        flags: how to start such a run, in words.
        planned_steps: the run's length, or 0 if it is unknown.
    """

    conditions: StreamConditions
    flags: str
    planned_steps: int = 0
    with_accumadam: bool = True

    def _predict_gain(self, busy: float, alone: float) -> tuple[float, float]:
        """Return the gain over one machine to the same loss, and the step ratio that it counts."""
        conditions, steps = replace(self.conditions, step_seconds=busy), self.planned_steps
        if busy <= 0 or conditions.hides_plain_gossip:  # a run would take no stream
            return 0.0, 1.0
        period = fit_stream(conditions).period
        ratio = estimate_step_ratio(conditions.machines, period, steps, self.with_accumadam)
        return alone / (ratio * (busy + estimate_catch_up_seconds(conditions, steps))), ratio

    def warn_of_slow_link(self, sent: float, busy: float, alone: float) -> str:
        """Return a warning if sending alone takes longer than one machine's step, and the stream would win.

        Args:
            sent: this machine's bytes in a step.
            busy: the seconds that a step computes.
            alone: the seconds of a step on this machine alone, or more.
        """
        transfer = 8 * sent / self.conditions.bandwidth
        gain, ratio = self._predict_gain(busy, alone)
        if transfer <= alone or gain < NOTICEABLE:
            return ""
        return (
            f"{PREFIX} this run will be slower than one machine: a step sends {format_with_unit(sent, 'B')}, "
            f"which takes {format_seconds(transfer)} on this link, and computes for {format_seconds(busy)}. "
            f"Streamed gossip should be faster than one machine, with about {ratio:g} times the steps: "
            f"start a new run with {self.flags}."
        )

    def describe_gain(self, busy: float, alone: float, present_gain: float) -> str:
        """Return the advice to take the stream; nothing unless it beats both one machine and this run."""
        gain, ratio = self._predict_gain(busy, alone)
        if gain < NOTICEABLE * max(1.0, present_gain):
            return ""
        return (
            f"streamed gossip would reach the same loss about {gain:.1f} times as fast as one machine, with "
            f"{ratio:g} times the steps: start a new run with {self.flags}"
        )


def find_stream_offer(handler: SyncHandler, settings: Settings) -> StreamOffer | None:
    """Return the stream to suggest; None if the run cannot take it, has it, or runs a named algorithm."""
    link, state = handler.state.link, handler.state
    is_fault_tolerant = handler.tally.faults is not None
    if is_fault_tolerant or settings.algorithm or link is None or link.is_lower_bound:
        return None
    if (
        any(handle.exchange.holds_common_model for handle in handler.handles)
        or (conditions := read_conditions(handler)) is None
    ):
        return None
    can_convert, chosen = are_known_optimizers(state.optimizer_types), list_gossip_choices(settings)
    flags = ["--optim accumadam"] * can_convert
    if not can_convert or "topology" in chosen or len(read_launch_info().workers) < 2:
        flags.append("--topology auto")
    words = " ".join(flags)
    if obstacles := [f"--{name}" for name in chosen if name != "topology"]:
        words += f", and without {' and '.join(obstacles)}"
    return StreamOffer(conditions, words, state.planned_steps, can_convert or uses_accumadam(handler))


def is_link_the_cause(transfer: float, busy: float, waited: float) -> bool:
    """Return whether steps with these seconds wait noticeably, and their transfer can explain that."""
    return waited >= _WORTH_SUGGESTING * (busy + waited) and transfer >= waited / 2


def describe_bf16_saving(transfer: float, busy: float, waited: float) -> str:
    """Return the advice to halve the bytes of fault-tolerant gossip, which has no stream, if that pays."""
    step, saved = busy + waited, min(waited, transfer / 2)
    if transfer < _PASSES_SHARE * busy or saved < _WORTH_SUGGESTING * step:
        return ""
    return (
        f"in a new run with --averaging bf16, a step would take about {format_seconds(step - saved)} "
        f"instead of {format_seconds(step)}"
    )
