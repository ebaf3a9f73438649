"""Choose a method by its time to All-Reduce's loss. Callers supply the step times, simulated or measured."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from hf_decentral.sync.codecs.gradients import formats

TIE_RATIO = 1.03
"""Methods that need less than 3 % more time than the fastest count as equally fast."""
SAME_LOSS_RATIO = 1.05
"""A method with at most this step ratio counts as keeping the loss."""
WORTH_MORE_STEPS = 1.2
"""The planner counts on any other method only if it predicts the same loss this many times as soon."""


class Cost(NamedTuple):
    """A method's step time and step ratio in one job, and whether it fits the memory and trains well."""

    step_seconds: float
    step_ratio: float
    fits_memory: bool = True
    trains_well: bool = True

    @property
    def seconds_to_loss(self) -> float:
        """The time in which the loss falls as much as in one step of All-Reduce."""
        return self.step_seconds * self.step_ratio


def choose_method[Method](costs: Mapping[Method, Cost]) -> Method:
    """Return the method that the planner expects ``auto`` to take.

    It is the most exact one within 5 % of the fastest, among those that keep the loss. One that needs more
    steps wins only if it is :data:`WORTH_MORE_STEPS` times as soon at the same loss.

    Args:
        costs: the most exact method first.
    """
    tie_ratio = 1 + formats.get_allowed_slowdown(formats.AUTO_FORMAT)
    fitting = {method: cost for method, cost in costs.items() if cost.fits_memory} or costs
    usable = {method: cost for method, cost in fitting.items() if cost.trains_well} or fitting
    by_ratio = dict(sorted(usable.items(), key=lambda item: item[1].step_ratio))
    keeping = {method: cost for method, cost in by_ratio.items() if cost.step_ratio <= SAME_LOSS_RATIO}
    safe = rank_methods(keeping or by_ratio, tie_ratio)[0]
    limit = costs[safe].seconds_to_loss / WORTH_MORE_STEPS
    sooner = {method: cost for method, cost in by_ratio.items() if cost.seconds_to_loss <= limit}
    return rank_methods(sooner, tie_ratio)[0] if sooner else safe


def rank_methods[Method](costs: Mapping[Method, Cost], tie_ratio: float = TIE_RATIO) -> list[Method]:
    """Return methods by their time to the loss; those that train badly or do not fit come last.

    Args:
        costs: the safest method first. A near tie for the first place goes to the safer one.
    """
    keys = {
        method: (not cost.fits_memory, not cost.trains_well, cost.seconds_to_loss)
        for method, cost in costs.items()
    }
    lacks_memory, trains_badly, seconds = min(keys.values())
    best = next(
        method for method in costs if keys[method] <= (lacks_memory, trains_badly, tie_ratio * seconds)
    )
    return sorted(costs, key=lambda method: (method != best, keys[method]))
