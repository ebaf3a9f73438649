"""Describe a plan in text and plots."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from hf_decentral.job.planner import units
from hf_decentral.job.planner.adapters import find_rank
from hf_decentral.job.planner.assumed import count_workers_per_host
from hf_decentral.job.planner.job import Job, estimate_inside_seconds
from hf_decentral.job.planner.measured import ClusterProfile
from hf_decentral.job.planner.plan_settings import UNMEASURED
from hf_decentral.job.planner.planning import (
    PlannerResult,
    format_launch_flags,
    format_method_name,
    gossips_between_nodes,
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


def is_one_machine_faster(profile: ClusterProfile, plan: PlannerResult) -> bool:
    """Return whether the fastest host alone beats the method that is recommended for all hosts."""
    return (predict_speedup_over_one_machine(profile, plan) or 1.0) < 1


def name_one_machine(profile: ClusterProfile) -> str:
    """Return the words for the machine that would train alone."""
    return "one machine" if len(set(_sum_host_speeds(profile))) == 1 else "the fastest machine"


def suggest_uncompared_format(profile: ClusterProfile, plan: PlannerResult) -> list[str]:
    """Return a paragraph on a ``plan`` whose format is compared only on request, if it beats one machine."""
    if is_one_machine_faster(profile, plan):
        return []
    codec = plan.recommendation.codec
    speedup = predict_speedup_over_one_machine(profile, plan)
    return [
        "",
        f"If you are fine-tuning, {codec} may make the machines {speedup:.2f} times as fast as one. Its loss "
        f"is less certain, so it is not compared here. Add --averaging auto,{codec} to see it.",
    ]


def select_rows_to_print(plan: PlannerResult, all_formats: bool = False) -> list[Prediction]:
    """Select the predictions to print: the recommendation first, All-Reduce, each other topology's best,
    and with ``all_formats`` All-Reduce in every format that was compared.
    """
    always = [(plan.recommendation.topology, plan.recommendation.codec), ("allreduce", "plain")]
    others = [row for row in plan.rows if (row.topology, row.codec) not in always]
    names = dict.fromkeys(row.topology for row in others)
    first = [pick_best_prediction([row for row in others if row.topology == name]) for name in names]
    first.sort(key=lambda row: (row.topology != "allreduce", bool(row.mark)))
    rows = [row for row in plan.rows if (row.topology, row.codec) in always]
    rows = (rows + first)[:MAX_ROWS]
    if all_formats:
        rows += [row for row in others if row.topology == "allreduce" and row not in rows]
    best = plan.recommended_row
    return sorted(rows, key=lambda row: (row is not best, row.loss_adjusted_step_seconds))


def list_table_footnotes(
    plan: PlannerResult,
    notes: Sequence[str],
    all_formats: bool = False,
    profile: ClusterProfile | None = None,
    is_advised: bool = True,
    stock_seconds: float = math.inf,
) -> list[str]:
    """Return the notes below the plan's table: at most :data:`MAX_NOTES`, the most important first.

    The first three kinds of note are therefore never left out.

    Args:
        notes: what the plan assumes about the job.
        profile: the cluster, or the :class:`Job` with the length and the step ratios of the plan.
        is_advised: False if the verdict is to change nothing.
        stock_seconds: the step time of the best stock choice.
    """
    rows = select_rows_to_print(plan, all_formats)
    job = None if profile is None else Job.from_profile(profile)
    one_machine_wins = job is not None and is_one_machine_faster(job, plan)
    ranked = [
        "; ".join(_list_row_problems(plan, rows)),
        _describe_loss_risk(plan.recommended_row, job, is_advised),
        "; ".join(note for note in notes if note != UNMEASURED),
        _describe_auto_choice(plan),
        "" if one_machine_wins else _describe_gossip_break_even(plan, stock_seconds),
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
        f"all rows assume --balance {after.balance}, which is {gain:.2f} times as fast as the best method "
        f"with equal shares ({format_launch_flags(before)}: "
        f"{format_milliseconds(before.step_seconds)} ms a step)"
    )


def _describe_loss_risk(row: Prediction, job: Job | None, is_advised: bool) -> str:
    """Return what to know about the recommended method's loss, if its step ratio varies by model."""
    if row.topology == "allreduce" and not is_gradient_only(row.codec):
        return ""
    if job is not None and uses_adapter_format(row.codec, find_rank(job)):  # measured, so auto takes it too
        return ""
    check = _suggest_checking_loss(row, job) if is_advised and job is not None else ""
    return "; ".join(filter(None, (check, get_loss_warning(row.codec))))


def _suggest_checking_loss(row: Prediction, job: Job) -> str:
    """Return the advice to check the step ratio in a trial, or a warning if the trial's ratio is higher."""
    steps = min(_TRIAL_STEPS, max(1, job.steps // 10)) if job.steps else _TRIAL_STEPS
    trial = replace(job, steps=steps)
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


def _describe_auto_choice(plan: PlannerResult) -> str:
    """Return what ``--averaging auto`` would choose, if that is known and All-Reduce is recommended."""
    if plan.auto_choice is None or plan.recommendation.topology != "allreduce":
        return ""
    chosen, usual = plan.auto_choice
    measured = "for a language model under Adam or AdamW with usual betas"
    condition = "" if chosen == usual else f" {measured}, and otherwise {usual}"
    return f"decentral_averaging: auto would take {chosen}{condition}"


def _describe_gossip_break_even(plan: PlannerResult, stock_seconds: float) -> str:
    """Return how many more steps gossip may need, and still beat All-Reduce and the best stock choice."""
    gossip = [replace(row, steps_to_same_loss=1.0) for row in plan.rows if row.topology != "allreduce"]
    if not gossip or (plan.gossip_break_even is None and plan.recommendation.topology != "allreduce"):
        return ""
    limit = min(plan.gossip_break_even or 0.0, stock_seconds / pick_best_prediction(gossip).step_seconds)
    if limit < 1:
        return "gossip would not be the better choice even if it needed no extra steps"
    text = f"gossip is the better choice if it needs at most {limit:.2f} times All-Reduce's steps"
    if any(row.optim for row in gossip):
        text += ". Its step ratios assume AccumAdam"
    return f"{text}; --prices takes your own"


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
