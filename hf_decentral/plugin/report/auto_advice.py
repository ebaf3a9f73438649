"""Tell a run with another setting what ``method=auto`` would gain it."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from hf_decentral.job.config.methods import label_method
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.sources import list_gossip_choices
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.planning import choose_automatic
from hf_decentral.job.planner.prices import GOSSIP
from hf_decentral.plugin.report.auto_lines import name_method
from hf_decentral.plugin.report.gain import describe_step_ratio
from hf_decentral.plugin.running_job import add_step_time, read_job
from hf_decentral.sync.chooser.ranking import SAME_LOSS_RATIO, WORTH_MORE_STEPS
from hf_decentral.sync.chooser.step_ratios import is_ratio_assumed
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.base import SyncHandler


@dataclass(frozen=True)
class AutoOffer:
    """What ``method=auto`` would choose from, in place of a run's method. It keeps no model alive.

    Attributes:
        job: all but the step time, which changes with each estimate.
        averaging: the run's gradient format or ``auto``; under gossip its stream, or else empty.
        overrides: the names of the run's settings that would override the method.
    """

    job: Job
    averaging: str = ""
    overrides: tuple[str, ...] = ()

    def describe_gain(self, busy: float, seconds_to_loss: float) -> str:
        """Return the advice to set ``method=auto``; nothing unless that reaches the loss clearly sooner.

        Args:
            busy: the seconds that a step computes.
            seconds_to_loss: the run's step time, times its step ratio.
        """
        if not 0 < WORTH_MORE_STEPS * busy <= seconds_to_loss:  # no method is faster than the computing
            return ""
        row = choose_automatic(add_step_time(self.job, busy))
        if row.is_streamed:
            is_taken = is_stream(self.averaging)
        else:  # a run that has chosen its format by measurement would choose it again
            is_taken = self.averaging in (row.codec, AUTO_FORMAT)
        gain = seconds_to_loss / row.loss_adjusted_step_seconds
        if is_taken or gain < WORTH_MORE_STEPS:
            return ""

        method = name_method(row.codec)
        if row.steps_to_same_loss > SAME_LOSS_RATIO:
            is_assumed = is_ratio_assumed(self.job.training, row.topology, row.codec)
            method += f" and {describe_step_ratio(row.steps_to_same_loss, is_assumed)}"
        drop = f", drop {' and '.join(self.overrides)}," if self.overrides else ""
        return (
            f"method=auto would reach the same loss about {gain:.1f} times as soon, with {method}. "
            f"Set `decentral_method: auto` (or DECENTRAL_METHOD=auto){drop} and resume"
        )


def find_auto_offer(handler: SyncHandler, settings: Settings) -> AutoOffer | None:
    """Return the offer for a run whose method is not ``auto`` or ``off``; None if it cannot take it."""
    state = handler.state
    if settings.lighthouse or settings.algorithm or state.link is None:
        return None
    job = read_job(state, handler.optimizers, range(state.machines.num_hosts))
    job = replace(job, has_accumadam=False)  # as choose_automatic takes it
    if state.unknown_code:  # auto would not gossip
        job = replace(job, given_ratios={GOSSIP: math.inf})

    if handler.streams:
        averaging = handler.handles[0].plan.averaging
    else:
        averaging = "" if handler.replicas_differ else settings.averaging
    sources = dict(settings.sources)
    implied = label_method(settings.method or "")
    overrides = tuple(name for name in list_gossip_choices(settings) if sources[name] != implied)
    return AutoOffer(job, averaging, overrides)
