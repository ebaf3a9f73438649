"""Compare a run's step with the best that its library could do without this package."""

from __future__ import annotations

from collections.abc import Mapping

from hf_decentral.job.planner.ddp_wait import DdpJob
from hf_decentral.plugin.report.gain import describe_step_ratio
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.utils.log import format_seconds

StockSteps = Mapping[str, tuple[float, float]]
"""The shortest and the longest estimate of a step's seconds, by the name of each stock choice.

One machine comes first, and all machines second. It is empty if the run's measurements give no estimate.
"""


def predict_even_step(sent_bytes: float, machines: int, busy: float, bits_per_second: float) -> float:
    """Return the planner's time for a step of DDP, if every machine computes for exactly ``busy`` seconds.

    Args:
        sent_bytes: what each machine sends in a step of DDP.
    """
    if not sent_bytes or not busy:  # the transfer and the compute cannot overlap
        return busy + 8 * sent_bytes / bits_per_second
    machines = max(2, machines)  # a fault-tolerant run counts only the machine that reports
    parameter_bytes = sent_bytes / compute_ring_traffic_factor(machines)
    return DdpJob(parameter_bytes, machines, busy, step_cv=0.0).predict_step_seconds(bits_per_second)


def can_all_machines_win(choices: StockSteps) -> bool:
    """Return whether the stock job may be faster on all machines than on one."""
    shortest = [low for low, _ in choices.values()]
    return bool(shortest) and shortest[1] < shortest[0]


def describe_gain_over_stock(
    step: float, choices: StockSteps, step_ratio: float, end_share: float = 0.0, is_assumed: bool = False
) -> str:
    """Return a step's seconds, and the range of its gain over the best stock choice if any is estimated.

    Args:
        end_share: a wait that is still to come at the end of the run, as a share of ``step``.
        is_assumed: whether the step ratio is assumed.
    """
    if not choices:
        return format_seconds(step)
    shortest, longest = map(min, zip(*choices.values(), strict=True))
    best = " or ".join(name for name, (low, _) in choices.items() if low <= longest)
    gain = _format_range(f"{shortest / step:.2f}", f"{longest / step:.2f}")
    text = f"{format_seconds(step)}, an estimated {gain} times as fast as the best stock choice ({best})"
    to_loss = step * step_ratio * (1 + end_share)
    if step_ratio != 1:
        adjusted = _format_range(f"{shortest / to_loss:.2f}", f"{longest / to_loss:.2f}")
        text += f", or {adjusted} to the same loss with {describe_step_ratio(step_ratio, is_assumed)}"
        if end_share:
            text += " and the wait at the end"
    if round(longest / to_loss, 2) >= 1:
        return text
    _, on_one_machine = next(iter(choices.values()))
    winner = "one machine" if on_one_machine == longest else "the stock job on all machines"
    return f"{text}, so {winner} is faster"


def describe_stock_steps(choices: StockSteps) -> str:
    """Return a clause with each stock choice's step."""
    steps = (f"{format_seconds_range(*bounds)} for {name}" for name, bounds in choices.items())
    return f"a step would take {', and '.join(steps)}"


def format_seconds_range(shortest: float, longest: float) -> str:
    """Return a range of times, or one time if its ends read the same."""
    return _format_range(format_seconds(shortest), format_seconds(longest))


def _format_range(low: str, high: str) -> str:
    return low if low == high else f"{low} to {high}"
