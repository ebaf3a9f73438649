"""Compare a run's step with the best that its library could do without this package."""

from __future__ import annotations

from collections.abc import Mapping

from hf_decentral.plugin.report.fastest import NOTICEABLE
from hf_decentral.utils.log import format_seconds

StockSteps = Mapping[str, tuple[float, float]]
"""The shortest and the longest estimate of a step's seconds, by the name of each stock choice."""


def describe_gain_over_stock(step: float, choices: StockSteps, step_ratio: float) -> str:
    """Return a step's seconds, and the range of its gain over the best stock choice if any is estimated."""
    if not choices:
        return format_seconds(step)
    shortest, longest = map(min, zip(*choices.values(), strict=True))
    best = " or ".join(name for name, (low, _) in choices.items() if low <= longest)
    gain = _format_range(f"{shortest / step:.2f}", f"{longest / step:.2f}")
    text = f"{format_seconds(step)}, an estimated {gain} times as fast as the best stock choice ({best})"
    if step_ratio != 1:
        adjusted = _format_range(*(f"{seconds / step / step_ratio:.2f}" for seconds in (shortest, longest)))
        text += f", or {adjusted} to the same loss with {step_ratio:g} times the steps"
    return f"{text}, so the stock job is faster" if round(longest / step / step_ratio, 2) < 1 else text


def describe_stock_steps(choices: StockSteps) -> str:
    """Return a clause with each stock choice's step."""
    steps = (f"{format_seconds_range(*bounds)} for {name}" for name, bounds in choices.items())
    return f"a step would take {', and '.join(steps)}"


def describe_faster_stock(seconds_to_loss: float, choices: StockSteps) -> str:
    """Name the best stock choice if even its longest estimate clearly beats the run."""
    best = min(choices, key=lambda name: choices[name][1], default=None)
    if best is None or NOTICEABLE * choices[best][1] > seconds_to_loss:
        return ""
    return f"{best} would reach the same loss sooner, with {format_seconds_range(*choices[best])} a step"


def format_seconds_range(shortest: float, longest: float) -> str:
    """Return a range of times, or one time if its ends read the same."""
    return _format_range(format_seconds(shortest), format_seconds(longest))


def _format_range(low: str, high: str) -> str:
    return low if low == high else f"{low} to {high}"
