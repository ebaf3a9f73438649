"""Compare a run's steps with the stock job's. Those are timed, or bounded by their bytes, never predicted."""

from __future__ import annotations

import math
from dataclasses import dataclass

from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.handlers.state import Choice
from hf_decentral.sync.transport.link_test import LinkBandwidth

CLEAR_GAIN = 1.1  # a bound that shows less may be an error of the link test
COMPARE = "`hf-decentral compare`"


@dataclass(frozen=True)
class Gain:
    """The seconds of a run's steps, beside those of as many steps of the stock job.

    Attributes:
        is_bound: whether ``stock_seconds`` is only a lower bound, in whole or in part.
        step_ratio: the run's steps to the same loss, over the stock job's.
    """

    seconds: float
    stock_seconds: float
    is_bound: bool = True
    step_ratio: float = 1.0
    is_ratio_assumed: bool = False

    @property
    def stock_seconds_to_loss(self) -> float:
        """The time in which the stock job reaches the run's loss."""
        return self.stock_seconds / self.step_ratio

    @property
    def speedup(self) -> float | None:
        """How many times as soon the run reaches that loss; None if a bound shows no gain."""
        if self.seconds <= 0 or not self.stock_seconds:
            return None
        speedup = self.stock_seconds_to_loss / self.seconds
        return None if self.is_bound and speedup < CLEAR_GAIN else speedup


class StepSums:
    """Adds up a run's steps and the stock job's, while the link and the method may change.

    Attributes:
        seconds: the time of the steps.
        seconds_per_byte: the link's time for one byte in each of those steps. A link that was too fast for
            its test adds nothing.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self.seconds_per_byte = 0.0
        self._trial_steps = 0
        self._choice: Choice | None = None
        self._credited_steps = 0  # with that choice's stock step
        self._stock_seconds = 0.0
        self._stock_seconds_to_loss = 0.0
        self._is_bound = False
        self._is_ratio_assumed = False

    def add_step(self, seconds: float, link: LinkBandwidth | None) -> None:
        """Count a step of the run."""
        self.seconds += seconds
        if link is not None and not link.is_lower_bound:
            self.seconds_per_byte += 8 / link.bits_per_second

    def add_stock_step(self, choice: Choice | None, own_seconds: float, is_ratio_assumed: bool) -> None:
        """Count the stock job's step beside one that the run has taken under ``method=auto``.

        Args:
            own_seconds: that step's time if the run itself is the stock job, and otherwise 0.
        """
        if choice is None or not choice.is_final:
            # The link may have changed, so only the next choice knows the stock job's step.
            self._trial_steps += 1
            return
        if choice is not self._choice:
            self._recount_unwatched_steps(choice)
        steps = self._trial_steps if own_seconds else self._trial_steps + 1
        self._credited_steps += steps
        self._trial_steps = 0
        seconds = own_seconds + steps * choice.stock_seconds
        self._stock_seconds += seconds
        self._stock_seconds_to_loss += seconds / choice.step_ratio
        if steps and not choice.is_stock_timed:
            self._is_bound = True
        if is_ratio_assumed and choice.step_ratio > 1:
            self._is_ratio_assumed = True

    def _recount_unwatched_steps(self, choice: Choice) -> None:
        """Give the steps in which the link may have been faster already the stock job's new step."""
        earlier = self._choice
        steps = min(choice.unwatched_steps, self._credited_steps)
        if earlier and steps and choice.stock_seconds < earlier.stock_seconds:
            excess = steps * (earlier.stock_seconds - choice.stock_seconds)
            self._stock_seconds -= excess
            self._stock_seconds_to_loss -= excess / earlier.step_ratio
            self._is_bound = True
        self._choice = choice
        self._credited_steps = 0

    def compute_gain(self, further_seconds: float) -> Gain:
        """Return the gain of a run under ``method=auto``.

        Args:
            further_seconds: what its methods have cost outside the steps.
        """
        ratio = self._stock_seconds / self._stock_seconds_to_loss if self._stock_seconds else 1.0
        is_bound = self._is_bound or self._trial_steps > 0  # the steps of an unfinished trial count as 0
        seconds = self.seconds + further_seconds
        return Gain(seconds, self._stock_seconds, is_bound, ratio, self._is_ratio_assumed)


def is_stock_job(choice: Choice, is_sharded: bool) -> bool:
    """Return whether a run with this choice trains as it would without this package."""
    return choice.topology == ALLREDUCE and choice.averaging == PLAIN and not is_sharded


def describe_step_ratio(ratio: float, is_assumed: bool) -> str:
    """Return a phrase such as "1.2 times the steps"."""
    steps = f"{round(ratio, 2):g} times the steps"
    return f"an assumed {steps}" if is_assumed else steps


def describe_bound(gain: Gain, rival: str) -> str:
    """Return a phrase such as "at least 2.5 times as fast as plain DDP"; nothing if no gain is shown."""
    if gain.speedup is None:
        return ""
    rounded_down = math.floor(round(10 * gain.speedup, 6)) / 10
    text = f"at least {rounded_down:.1f} times as fast as {rival}"
    return f"{text} to the same loss" if gain.step_ratio > 1 else text
