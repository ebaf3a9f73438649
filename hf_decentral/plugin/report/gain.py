"""Say how many times as fast as one machine a run is."""

from __future__ import annotations

from hf_decentral.plugin.report.fastest import Baselines
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.sync.handlers.token_totals import TokenTotals

_STEPS_TO_LEARN_COSTS = 8


def describe_step_ratio(ratio: float, is_assumed: bool) -> str:
    """Return a phrase such as "1.2 times the steps"."""
    return f"an assumed {ratio:g} times the steps" if is_assumed else f"{ratio:g} times the steps"


def describe_gain(
    times: JobTimes,
    baselines: Baselines,
    step_ratio: float = 1.0,
    end_share: float = 0.0,
    is_best_stock: bool = False,
    is_assumed: bool = False,
) -> str:
    """Return the gains over the fastest machine and over the reporting one, in that order.

    Args:
        step_ratio: how many times as many steps the run's method needs for the same loss.
        end_share: a wait that is still to come at the end of the run, as a share of ``times``.
        is_best_stock: whether the fastest machine alone is known to beat the stock job on all machines.
        is_assumed: whether the step ratio is assumed.
    """
    gains = [(baselines.own_name, times.speedup)]
    if baselines.faster_name:
        gains.insert(0, (baselines.faster_name, baselines.compute_gain_over_fastest(times)))
    compared = [f"{gain:.2f} times as fast as {name} alone" for name, gain in gains]
    if is_best_stock:
        compared[0] += " (the best stock choice)"
    text = f"about {' and '.join(compared)}"
    if step_ratio == 1:
        return text
    adjusted = " and ".join(f"{gain / step_ratio / (1 + end_share):.2f}" for _, gain in gains)
    text += f", or {adjusted} to the same loss with {describe_step_ratio(step_ratio, is_assumed)}"
    if end_share:
        text += " and the wait at the end"
    return text


def describe_padding(times: JobTimes | None, baselines: Baselines, tokens: TokenTotals) -> str:
    """Return what regrouping has saved, and the gain's two factors; nothing if it has saved no padding."""
    if tokens.saved_share < 0.005:
        return ""
    text = f"regrouping by length saved {tokens.saved_share:.0%} of the padded tokens"
    if times is None:
        return text
    padding = baselines.compute_padding_gain(times)
    return (
        f"{text}; the gain is {padding:.2f} from that, times {times.speedup / padding:.2f} from more machines"
    )


def describe_doubt(has_timed_waits: bool, tokens: TokenTotals) -> str:
    """Return why the gain of several machines is not known, or is only rough."""
    if not has_timed_waits:
        return "unknown, because this run's waits cannot be timed; time the script alone to compare"
    if 0 < tokens.steps < _STEPS_TO_LEARN_COSTS:
        return "rough, because these steps are too few to learn what samples of each length cost"
    return ""
