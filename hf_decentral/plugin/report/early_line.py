"""Write the line that tells after a few steps how much a run gains."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from hf_decentral.plugin.report import stock
from hf_decentral.plugin.report.advice import advise_on_method, advise_on_small_gain, list_wait_causes
from hf_decentral.plugin.report.figures import (
    compute_run_metrics,
    estimate_stock_steps,
    is_stock_job_the_baseline,
)
from hf_decentral.plugin.report.gain import describe_gain
from hf_decentral.plugin.report.summary import RunSummary
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.utils.log import PREFIX, format_seconds


def format_early_line(summary: RunSummary, steps: Sequence[JobTimes], has_advised: bool = False) -> str:
    """Return the line that compares a run's first steps with one machine, or with the stock job.

    Args:
        has_advised: whether the run has already advised ``method=auto``.
    """
    # The longest step is left out, since it may have compiled.
    usual_steps = sorted(steps, key=lambda step: sum(step.spent.values()))[:-1]
    times = JobTimes.add_up(*usual_steps)
    mean_step = times.scaled(1 / len(usual_steps))
    seconds = sum(mean_step.spent.values())
    end_share = summary.stream.catch_up_seconds / seconds if summary.stream else 0.0
    # The stock job's step is estimated from a usual step, since the run's totals include its warm-up.
    metrics = compute_run_metrics(summary) | {"step_seconds": seconds}
    usual = replace(summary, mean_step=mean_step)
    stock_steps = estimate_stock_steps(usual, metrics, lambda totals: totals.compute_seconds)

    if is_stock_job_the_baseline(summary, stock_steps):
        gain = stock.describe_gain_over_stock(
            seconds, stock_steps, summary.step_ratio, end_share, summary.is_ratio_assumed
        )
        if not summary.compares_with_stock:
            gain += f"; this run is {describe_gain(times, summary.baselines)}"
        elif stock_steps:
            gain += f"; {stock.describe_stock_steps(stock_steps)}"
    else:
        gain = describe_gain(
            times,
            summary.baselines,
            summary.step_ratio,
            end_share,
            bool(stock_steps),
            summary.is_ratio_assumed,
        )
        gain = f"{format_seconds(seconds)}, {gain}"

    faster = advise_on_method(summary, times)
    advice = advise_on_small_gain(summary, times, list_wait_causes(summary, len(usual_steps), bool(faster)))
    line = f"{PREFIX} for the same global batch, a step takes {gain}"
    if advice:
        line += f"; {advice}"
    line = f"{line.removesuffix('.')}."  # the advice may end in a command with "..."
    return f"{line}\n{PREFIX} {faster}." if faster and not has_advised else line
