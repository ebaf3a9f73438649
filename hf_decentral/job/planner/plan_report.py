"""Describe a plan in text and plots."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from hf_decentral.job.planner import units
from hf_decentral.job.planner.adapters import find_rank
from hf_decentral.job.planner.assumed import count_workers_per_host
from hf_decentral.job.planner.job import estimate_inside_seconds
from hf_decentral.job.planner.measured import ClusterProfile
from hf_decentral.job.planner.planning import (
    PlannerResult,
    format_launch_flags,
    format_method_name,
    pick_best_prediction,
)
from hf_decentral.job.planner.predict import Prediction
from hf_decentral.job.planner.scaling import ScalingPoint
from hf_decentral.job.planner.units import format_number
from hf_decentral.sync.codecs.gradients.formats import get_caution, is_gradient_only, uses_adapter_format
from hf_decentral.utils import pictures

MAX_ROWS = 5


def format_cluster_summary(profile: ClusterProfile) -> str:
    """Describe the model and the cluster in one line."""
    sizes, c = count_workers_per_host(profile), profile.cluster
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
    codec, speedup = plan.recommendation.codec, predict_speedup_over_one_machine(profile, plan)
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
) -> list[str]:
    """Return the lines printed below the plan's table: warnings, omitted configurations and notes."""
    rows, codec = select_rows_to_print(plan, all_formats), plan.recommendation.codec
    is_measured = profile and uses_adapter_format(codec, find_rank(profile))  # so auto may take it too
    one_machine_wins = profile and is_one_machine_faster(profile, plan)
    check = [] if one_machine_wins else _suggest_checking_loss(plan.recommended_row)
    cautions = [] if is_measured else [*check, get_caution(codec)]
    return [
        *filter(None, cautions),
        *_describe_auto_choice(plan),
        *_describe_gossip(rows),
        *([] if one_machine_wins else _describe_gossip_break_even(plan)),
        *(
            f"{format_method_name(row)}: each GPU lacks {row.missing_bytes / 1e9:.3g} GB for it"
            for row in rows
            if row.missing_bytes
        ),
        *(f"{format_method_name(row)}: {row.mark}" for row in rows if row.mark),
        *(f"left out: {name}: {reason}" for name, reason in plan.left_out.items()),
        *(f"note: {note}" for note in notes),
        *(
            [f"note: {len(rows)} of {len(plan.rows)} configurations are shown; --json FILE saves all"]
            if len(rows) < len(plan.rows)
            else []
        ),
    ]


def describe_batch_balancing_gain(balanced: PlannerResult, equal: PlannerResult) -> str:
    """Say what the recommendation with balancing gains over the one with equal shares."""
    after, before = balanced.recommended_row, equal.recommended_row
    gain = before.loss_adjusted_step_seconds / after.loss_adjusted_step_seconds
    return (
        f"all rows assume --balance {after.balance}, which is {gain:.2f} times as fast as the best method "
        f"with equal shares ({format_launch_flags(before)}: "
        f"{format_milliseconds(before.step_seconds)} ms a step)"
    )


def _suggest_checking_loss(row: Prediction) -> list[str]:
    """Return the advice to check a recommended method whose step ratio varies by model."""
    if row.topology == "allreduce" and not is_gradient_only(row.codec):
        return []
    return [
        "check in a short run that the recommended method reaches one machine's loss "
        f"{_format_extra_steps(row.steps_to_same_loss)}, as this plan assumes"
    ]


def _format_extra_steps(ratio: float) -> str:
    """Put a step ratio into words, such as ``"with 30 % more steps"``."""
    percent = round(100 * (ratio - 1))
    if percent == 0:
        return "with no extra steps"
    return f"with {abs(percent)} % {'more' if percent > 0 else 'fewer'} steps"


def _describe_auto_choice(plan: PlannerResult) -> list[str]:
    """Return what ``--averaging auto`` would choose, if that is known."""
    if plan.auto_choice is None:
        return []
    chosen, usual = plan.auto_choice
    condition = "" if chosen == usual else f" under Adam or AdamW with usual betas, and otherwise {usual}"
    return [f"decentral_averaging: auto would take {chosen}{condition}"]


def _describe_gossip(rows: Sequence[Prediction]) -> list[str]:
    """Return what the row ``auto`` is, and what gossip's step ratios assume."""
    notes = []
    if any(row.topology == "auto" for row in rows):
        notes.append("the row auto is the gossip that decentral_topology: auto would take")
    if any(row.optim for row in rows):
        notes.append(
            "gossip's step ratios assume AccumAdam, and follow --steps, --step-tokens and --fine-tuning"
        )
    return notes


def _describe_gossip_break_even(plan: PlannerResult) -> list[str]:
    """Return a note on how much more slowly gossip may converge than All-Reduce and still be recommended."""
    if plan.gossip_break_even is not None:
        gossip = [replace(row, steps_to_same_loss=1.0) for row in plan.rows if row.topology != "allreduce"]
        fastest = format_method_name(pick_best_prediction(gossip))
        return [
            f"gossip ({fastest}) is the better choice if it needs at most {plan.gossip_break_even:.2f} times "
            "as many steps as All-Reduce; --prices takes your own step ratios"
        ]
    if plan.recommendation.topology == "allreduce" and any(r.topology != "allreduce" for r in plan.rows):
        return ["gossip would not be the better choice even if it needed no extra steps"]
    return []


def format_milliseconds(seconds: float) -> str:
    """Format a duration in seconds as a number of milliseconds."""
    return format_number(1e3 * seconds)


def plot_scaling(profile: ClusterProfile, points: Sequence[ScalingPoint], path: Path) -> None:
    """Plot step time and efficiency against the number of workers, one curve per configuration.

    Raises:
        SettingsError: matplotlib is not installed, or the file cannot be written.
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
