"""Rank methods by their time to All-Reduce's loss. Callers supply the step times, simulated or measured."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeVar

from hf_decentral.sync.chooser.step_ratios import Training, estimate_format_ratio
from hf_decentral.sync.codecs.gradients import formats

TIE_RATIO = 1.03
"""Methods that need less than 3 % more time than the fastest count as equally fast."""
CLEARLY_SOONER = 0.9
"""A run changes or suggests another kind of method only if that needs at most this share of the time."""
_ADAPTER_TIE_RATIO = 1.01  # small, since the step ratios already count what fewer bits cost

Method = TypeVar("Method")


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


def rank_methods(costs: Mapping[Method, Cost], tie_ratio: float = TIE_RATIO) -> list[Method]:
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


def choose_format(averaging: str, seconds: Mapping[str, float], training: Training | None = None) -> str:
    """Return the gradient format that ``auto`` or ``subbit`` takes, given the formats' step times.

    Where it is clearly sooner, that is ``split``, or for ``training``'s adapter a format below 4 bits.
    """
    training = training or Training()
    costs = {name: Cost(step, estimate_format_ratio(training, name)) for name, step in seconds.items()}
    choices = {name: costs[name] for name in formats.list_choices(averaging) if name in costs}
    usual = rank_methods(choices, 1 + formats.get_allowed_slowdown(averaging))[0]
    limit = CLEARLY_SOONER * costs[usual].seconds_to_loss
    candidates = formats.ADAPTER_CHOICES if training.rank else (formats.SPLIT,)
    smaller = [name for name in candidates if name in costs]
    sooner = {name: costs[name] for name in smaller if costs[name].seconds_to_loss <= limit}
    return rank_methods(sooner, _ADAPTER_TIE_RATIO)[0] if sooner else usual
