"""Estimate the time that a run under ``method=auto`` has saved against the user's own job."""

from __future__ import annotations

from dataclasses import dataclass

from hf_decentral.plugin.report import stock
from hf_decentral.plugin.report.auto_lines import CLEARLY_SOONER
from hf_decentral.plugin.report.gain import describe_step_ratio
from hf_decentral.plugin.report.summary import RunSummary
from hf_decentral.sync.chooser.ranking import SAME_LOSS_RATIO, TIE_RATIO, Choice
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.utils.log import PREFIX, format_duration

_NOTABLE_SHARE = 0.2


@dataclass(frozen=True)
class Saving:
    """A run's seconds, beside those that the user's own job would take to the same loss.

    Attributes:
        own_job: the stock job's seconds, or one machine's if the script runs on only one without us.
        own_start: the part of them that sends the model at the start.
        alone: the fastest machine's seconds.
        step_ratio: the run's steps to the same loss, over the own job's.
    """

    spent: float
    own_job: float
    own_start: float
    alone: float
    step_ratio: float

    @property
    def speedup(self) -> float:
        """How many times as soon as the user's own job the run has reached its loss."""
        return self.own_job / self.spent


def estimate_saving(summary: RunSummary, choice: Choice | None, model_bytes: int) -> Saving | None:
    """Return what a run has saved; None if its waits or its link could not be timed.

    Args:
        choice: None if the run has ended or left ``auto`` before it could choose.
        model_bytes: the weights and buffers that the stock job would have sent at its start.
    """
    times = summary.times
    if times is None or summary.link is None or summary.is_one_computer:
        return None

    ratio = summary.step_ratio if summary.step_ratio > SAME_LOSS_RATIO else 1.0
    spent = sum(times.spent.values())
    alone = summary.baselines.estimate_seconds_alone(times) / ratio
    if not summary.compares_with_stock:
        own_machine = sum(times.alone.values()) / ratio
        return Saving(spent, own_job=own_machine, own_start=0.0, alone=alone, step_ratio=ratio)

    bandwidth = summary.link.bits_per_second
    training = _estimate_stock_training(summary, times, choice, bandwidth) / ratio
    if not summary.is_trainer:  # only a Trainer's clock counts what this run has sent as its start
        model_bytes = max(0, model_bytes - summary.totals[0][0].transfer_bytes)
    start = 0.0 if summary.link.is_lower_bound else 8 * model_bytes / bandwidth
    return Saving(spent, own_job=training + start, own_start=start, alone=alone, step_ratio=ratio)


def describe_saving(summary: RunSummary, saving: Saving | None) -> str:
    """Return the line that ends a run."""
    if saving is None:
        return f"{PREFIX} The time saved is not known, since this run's waits or its link could not be timed."

    spent = saving.spent
    other = saving.own_job
    baseline = "the stock job" if summary.compares_with_stock else "one machine"
    if other > TIE_RATIO * spent:
        verdict = f"Saved about {format_duration(other - spent)}"
    elif spent > TIE_RATIO * other:
        verdict = f"Lost about {format_duration(spent - other)}"
    else:
        verdict = "Saved no time"
    line = (
        f"{PREFIX} {verdict}: training took {format_duration(spent)} with its start, "
        f"and {baseline} would take about {format_duration(other)}"
    )
    if saving.step_ratio > 1:
        steps = describe_step_ratio(saving.step_ratio, summary.is_ratio_assumed)
        line += f" to the same loss (this run needs {steps})"
    if saving.own_start > _NOTABLE_SHARE * other:
        line += f", of which {format_duration(saving.own_start)} to send the model at its start"
    if summary.compares_with_stock and CLEARLY_SOONER * saving.alone <= min(spent, other):
        line += f". One machine would be sooner than both, at about {format_duration(saving.alone)}"
    return f"{line}."


def _estimate_stock_training(
    summary: RunSummary, times: JobTimes, choice: Choice | None, bandwidth: float
) -> float:
    """Return the stock job's seconds for this run's steps: the same work, and All-Reduce's waits.

    The work is taken from the whole run, since its steps may differ from the few that were timed.
    """
    local = summary.totals[0][0]
    slowest = max(summary.compute_seconds.values())
    if choice is not None and choice.stock_seconds:
        wait = choice.stock_seconds - choice.compute_seconds
    else:
        sent = sum(t.ddp_bytes / max(1, t.steps - 1) for t in summary.totals[0])
        machines = len(summary.names)
        wait = stock.predict_even_step(sent, machines, slowest, bandwidth) - slowest
    wait += max(0.0, slowest - local.compute_seconds)
    outside_steps = times.spent["evaluation"] + times.spent["checkpoints"] - sum(summary.reads)
    # The script's own collectives would take as long in the stock job.
    work = times.spent["computing"] + times.spent["collectives"]
    return work + summary.job_steps * wait + max(0.0, outside_steps)
