"""Say what ``topology="auto"`` would gain a run that waits for its link, and which flags select it."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.sources import list_gossip_choices
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.planning import choose_gossip, format_method_name
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.plugin.report.fastest import NOTICEABLE
from hf_decentral.plugin.running_job import add_step_time, read_job
from hf_decentral.sync.allreduce.choice import are_known_optimizers
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import PREFIX, format_seconds, format_with_unit

_WORTH_SUGGESTING = 0.1  # advice needs a gain of this share of a step
_PASSES_SHARE = 0.75  # the link works during this share of a step's compute, and is idle otherwise


@dataclass(frozen=True)
class GossipOffer:
    """The gossip that a run could take instead of its method. It keeps no model alive.

    Attributes:
        job: all but the step time, which changes with each estimate.
        flags: how to start such a run, in words.
    """

    job: Job
    flags: str

    def _predict_gain(self, busy: float, alone: float) -> tuple[str, float, float]:
        """Return the best gossip's name, its gain over one machine to the same loss, and its step ratio."""
        if busy <= 0:
            return "", 0.0, 1.0
        row = choose_gossip(add_step_time(self.job, busy))
        return format_method_name(row), alone / row.loss_adjusted_step_seconds, row.steps_to_same_loss

    def warn_of_slow_link(self, sent: float, busy: float, alone: float) -> str:
        """Return a warning if sending alone takes longer than one machine's step, and gossip would win.

        Args:
            sent: this machine's bytes in a step.
            busy: the seconds that a step computes.
            alone: the seconds of a step on this machine alone, or more.
        """
        transfer = 8 * sent / (parse_bit_rate(self.job.cluster.link) or math.inf)
        if transfer <= alone:
            return ""
        name, gain, ratio = self._predict_gain(busy, alone)
        if gain < NOTICEABLE:
            return ""
        return (
            f"{PREFIX} this run will be slower than one machine: a step sends at least "
            f"{format_with_unit(sent, 'B')}, which takes {format_seconds(transfer)} on this link, "
            f"and computes for {format_seconds(busy)}. "
            f"{name.capitalize()} should be faster than one machine, with about {ratio:g} times the "
            f"steps: start a new run with {self.flags}."
        )

    def describe_gain(self, busy: float, alone: float, present_gain: float) -> str:
        """Return the advice to take gossip; nothing unless it beats both one machine and this run."""
        name, gain, ratio = self._predict_gain(busy, alone)
        if gain < NOTICEABLE * max(1.0, present_gain):
            return ""
        return (
            f"{name} would reach the same loss about {gain:.1f} times as fast as one machine, with "
            f"{ratio:g} times the steps: start a new run with {self.flags}"
        )


def find_gossip_offer(handler: SyncHandler, settings: Settings) -> GossipOffer | None:
    """Return the gossip to suggest; None if the run cannot take it, has it, or runs a named algorithm."""
    link = handler.state.link
    state = handler.state
    is_fault_tolerant = handler.tally.faults is not None
    if is_fault_tolerant or settings.algorithm or link is None or link.is_lower_bound:
        return None
    is_complex = any(p.is_complex() for optimizer in handler.optimizers for p in get_params(optimizer))
    if is_complex or handler.streams:
        return None
    if settings.has_auto_topology and not settings.is_explicitly_set("averaging"):
        return None
    can_convert = are_known_optimizers(state.optimizer_types)
    chosen = list_gossip_choices(settings)
    flags = ["--optim accumadam"] if can_convert else []
    if not can_convert or "topology" in chosen or len(read_launch_info().workers) < 2:
        flags.append("--topology auto")
    words = " ".join(flags)
    obstacles = [f"--{name}" for name in chosen if name != "topology"]
    if obstacles:
        words += f", and without {' and '.join(obstacles)}"
    job = read_job(state, handler.optimizers, range(state.machines.num_hosts))
    return GossipOffer(replace(job, has_accumadam=can_convert or job.has_accumadam), words)


def is_link_the_cause(transfer: float, busy: float, waited: float) -> bool:
    """Return whether steps with these seconds wait noticeably, and their transfer can explain that."""
    return waited >= _WORTH_SUGGESTING * (busy + waited) and transfer >= waited / 2


def describe_bf16_saving(transfer: float, busy: float, waited: float) -> str:
    """Return the advice to halve the bytes of fault-tolerant gossip, which has no stream, if that pays."""
    step = busy + waited
    saved = min(waited, transfer / 2)
    if transfer < _PASSES_SHARE * busy or saved < _WORTH_SUGGESTING * step:
        return ""
    return (
        f"in a new run with --averaging bf16, a step would take about {format_seconds(step - saved)} "
        f"instead of {format_seconds(step)}"
    )
