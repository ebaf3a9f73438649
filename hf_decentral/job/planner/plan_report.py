"""Describe a plan in text and plots."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from hf_decentral.job.config.strategy import AUTO
from hf_decentral.job.planner import units
from hf_decentral.job.planner.adapters import find_rank
from hf_decentral.job.planner.assumed import count_workers_per_host
from hf_decentral.job.planner.job import Job, estimate_inside_seconds
from hf_decentral.job.planner.measured import ClusterProfile
from hf_decentral.job.planner.plan_settings import UNMEASURED
from hf_decentral.job.planner.planning import (
    PlannerResult,
    choose_automatic,
    format_method_name,
    gossips_between_nodes,
    name_method_in_advice,
    pick_best_prediction,
)
from hf_decentral.job.planner.predict import Prediction
from hf_decentral.job.planner.scaling import ScalingPoint
from hf_decentral.job.planner.units import format_number
from hf_decentral.sync.codecs.gradients.formats import get_loss_warning, is_gradient_only, uses_adapter_format
from hf_decentral.utils import pictures

MAX_ROWS = 5
MAX_NOTES = 3
_TRIAL_STEPS = 1000  # of a short run, which takes at most a tenth of the job


def format_cluster_summary(profile: ClusterProfile) -> str:
    """Describe the model and the cluster in one line."""
    sizes = count_workers_per_host(profile)
    c = profile.cluster
    even = len(set(sizes)) == 1
    parts = [
        f"{len(sizes)} x {sizes[0]} workers" if even else f"{profile.workers} workers on {len(sizes)} hosts",
        *([f"{units.format_link_rate(c.link)} between hosts"] if len(sizes) > 1 else []),
        *([f"{units.format_link_rate(c.inside)} inside"] if max(sizes) > 1 else []),
        f"{format_number(profile.work.parameter_bytes / 1e6)} MB of parameters",
        *([f"an adapter of rank {rank}"] if (rank := find_rank(profile)) else []),
        f"{format_milliseconds(c.distribution.mean + profile.work.local_seconds)} ms "
        + ("for a worker's share of a step" if profile.about.get("same_batch") else "a step alone"),
    ]
    return (f"{profile.model}: " if profile.model else "") + ", ".join(parts)


def _sum_host_speeds(profile: ClusterProfile) -> list[float]:
    """Return the speed of each host, in workers that are not slowed."""
    speeds = dict.fromkeys(profile.hosts, 0.0)
    for worker, host in enumerate(profile.hosts):
        speeds[host] += 1 / profile.cluster.slow.get(worker, 1.0)
    return list(speeds.values())


def predict_one_machine_seconds(profile: ClusterProfile) -> float:
    """Return the time that the fastest host alone takes for the global batch."""
    passes = profile.cluster.distribution.mean * profile.workers / max(_sum_host_speeds(profile))
    return passes + profile.work.local_seconds + estimate_inside_seconds(profile)


def predict_speedup_over_one_machine(profile: ClusterProfile, plan: PlannerResult) -> float | None:
    """Return the recommendation's speedup over the fastest host alone; None if there is only one host."""
    if len(set(profile.hosts)) == 1:
        return None
    return predict_one_machine_seconds(profile) / plan.recommended_row.loss_adjusted_step_seconds


def name_one_machine(profile: ClusterProfile) -> str:
    """Return the words for the machine that would train alone."""
    return "one machine" if len(set(_sum_host_speeds(profile))) == 1 else "the fastest machine"


def select_rows_to_print(plan: PlannerResult, all_formats: bool = False) -> list[Prediction]:
    """Select the predictions to print: the recommendation first, All-Reduce, each other topology's best,
    and with ``all_formats`` All-Reduce in every format that was compared.
    """
    always = [(plan.recommendation.topology, plan.recommendation.codec), ("allreduce", "plain")]
    others = [row for row in plan.rows if (row.topology, row.codec) not in always]
    names = dict.fromkeys(row.topology for row in others)
    first = [pick_best_prediction([row for row in others if row.topology == name]) for name in names]
    first.sort(key=lambda row: (row.topology not in ("allreduce", AUTO), bool(row.mark)))
    rows = [row for row in plan.rows if (row.topology, row.codec) in always]
    rows = (rows + first)[:MAX_ROWS]
    if all_formats:
        rows += [row for row in others if row.topology == "allreduce" and row not in rows]
    best = plan.recommended_row
    return sorted(rows, key=lambda row: (row is not best, row.loss_adjusted_step_seconds))


def list_table_footnotes(
    plan: PlannerResult, job: Job, notes: Sequence[str], all_formats: bool = False, is_advised: bool = True
) -> list[str]:
    """Return the notes below the plan's table: at most :data:`MAX_NOTES`, the most important first.

    The first three kinds of note are therefore never left out.

    Args:
        job: with the length and the step ratios of the plan.
        notes: what the plan assumes about the job.
        is_advised: False if the verdict is to change nothing.
    """
    rows = select_rows_to_print(plan, all_formats)
    ranked = [
        "; ".join(_list_row_problems(plan, rows)),
        _describe_loss_risk(plan, job, is_advised),
        "; ".join(note for note in notes if note != UNMEASURED),
        _describe_choice_for_other_jobs(plan, job),
        UNMEASURED if UNMEASURED in notes else "",
    ]
    if len(rows) < len(plan.rows):
        ranked.append(f"{len(rows)} of {len(plan.rows)} configurations are shown; --json FILE saves all")
    return [f"note: {note}" for note in ranked if note][:MAX_NOTES]


def _list_row_problems(plan: PlannerResult, rows: Sequence[Prediction]) -> list[str]:
    """Return which of the printed methods would not fit or train badly, and which were left out."""
    problems = []
    for row in rows:
        name = format_method_name(row)
        if row.missing_bytes:
            problems.append(f"{name}: each GPU lacks {row.missing_bytes / 1e9:.3g} GB for it")
        if row.mark:
            problems.append(f"{name}: {row.mark}")
    return problems + [f"left out: {name}: {reason}" for name, reason in plan.left_out.items()]


def describe_batch_balancing_gain(balanced: PlannerResult, equal: PlannerResult) -> str:
    """Say what the recommendation with balancing gains over the one with equal shares."""
    after = balanced.recommended_row
    before = equal.recommended_row
    gain = before.loss_adjusted_step_seconds / after.loss_adjusted_step_seconds
    return (
        f"all rows assume --balance {after.balance}, which is {gain:.2f} times as fast as "
        f"equal shares ({name_method_in_advice(before)}: "
        f"{format_milliseconds(before.step_seconds)} ms a step)"
    )


def _describe_loss_risk(plan: PlannerResult, job: Job, is_advised: bool) -> str:
    """Return what to know about the recommended method's loss, if its step ratio varies by model."""
    row = plan.recommended_row
    if row.topology == "allreduce" and not is_gradient_only(row.codec):
        return ""
    if uses_adapter_format(row.codec, find_rank(job)):  # measured, so auto takes it too
        return ""
    check = _suggest_checking_loss(row, job) if is_advised else ""
    return "; ".join(filter(None, (check, get_loss_warning(row.codec))))


def _suggest_checking_loss(row: Prediction, job: Job) -> str:
    """Return the advice to check the step ratio in a trial, or a warning if the trial's ratio is higher."""
    steps = min(_TRIAL_STEPS, max(1, job.steps // 10)) if job.steps else _TRIAL_STEPS
    trial = replace(job, steps=steps, has_accumadam=row.optim is not None)
    if gossips_between_nodes(trial, row.topology, row.codec):
        trial = trial.merge_nodes()
    trial_ratio = trial.estimate_step_ratio(row.topology, row.codec)
    claim = f"the recommended method reaches one machine's loss {_format_extra_steps(row.steps_to_same_loss)}"
    if round(trial_ratio, 2) <= round(row.steps_to_same_loss, 2):
        return f"check in a trial of {steps:,} steps that {claim}, as this plan assumes"
    return (
        f"this plan assumes that {claim}. A trial of {steps:,} steps will look worse: expect it to get there "
        f"{_format_extra_steps(trial_ratio)}"
    )


def _format_extra_steps(ratio: float) -> str:
    """Put a step ratio into words, such as ``"with 30 % more steps"``."""
    percent = round(100 * (ratio - 1))
    if percent == 0:
        return "with no extra steps"
    return f"with {abs(percent)} % {'more' if percent > 0 else 'fewer'} steps"


def _describe_choice_for_other_jobs(plan: PlannerResult, job: Job) -> str:
    """Return what a run would choose for a kind of job whose step ratios were not measured, if it differs."""
    method = plan.recommendation.method
    if method is None:
        return ""
    other = choose_automatic(replace(job, is_measured_below_4_bits=False), allows_stream=method == AUTO)
    if other.codec == plan.recommendation.codec:
        return ""
    slowdown = other.loss_adjusted_step_seconds / plan.recommended_row.loss_adjusted_step_seconds
    return (
        "this plan is for a language model under Adam or AdamW with usual betas; another job would use "
        f"{name_method_in_advice(other)}, and take {slowdown:.2f} times as long"
    )


def format_milliseconds(seconds: float) -> str:
    """Format a duration in seconds as a number of milliseconds."""
    return format_number(1e3 * seconds)


def plot_scaling(profile: ClusterProfile, points: Sequence[ScalingPoint], path: Path) -> None:
    """Plot step time and efficiency against the number of workers, one curve per configuration.

    Raises:
        SettingsError: the file cannot be written.
    """
    figure = pictures.create_figure(10, 4.5)
    left, right = figure.subplots(1, 2)
    labels = {
        f"{point.topology}+{point.codec}".removesuffix("+plain"): format_method_name(point)
        for point in points
    }
    for number, (method, colour) in enumerate(pictures.assign_colours(labels).items()):
        method_points = [point for point in points if format_method_name(point) == labels[method]]
        workers = [point.workers for point in method_points]
        style = {"marker": "osv^D<>"[number % 7], "markersize": 4, "color": colour, "label": labels[method]}
        left.plot(workers, [1e3 * point.step_seconds for point in method_points], **style)
        right.plot(workers, [point.efficiency for point in method_points], **style)
    left.set(yscale="log", xlabel="workers", ylabel="step, ms")
    right.set(ylim=(0, 1.05), xlabel="workers", ylabel="step of one worker alone / step")
    counts = sorted({point.workers for point in points})
    for axes in (left, right):
        axes.set_xscale("log", base=2)
        axes.set_xticks(counts[::2], [f"{count:,}" for count in counts[::2]])
        axes.grid(alpha=0.3)
    left.yaxis.set_major_formatter("{x:,.0f}")
    left.yaxis.set_minor_formatter("{x:,.0f}")
    pictures.label_line_ends(right, right.lines, 8)
    figure.suptitle(format_cluster_summary(profile), fontsize=9)
    pictures.save_figure(figure, path)
