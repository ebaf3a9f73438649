"""Describe a plan in text and plots. Imports are local, so that ``plan --help`` loads no numpy."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hf_decentral.job.planner import units
from hf_decentral.job.planner.units import format_number
from hf_decentral.sync.codecs.gradients.formats import (
    get_caution,
    is_gradient_only,
    uses_adapter_format,
)
from hf_decentral.utils import pictures

if TYPE_CHECKING:
    from hf_decentral.job.planner.measured import ClusterProfile
    from hf_decentral.job.planner.planning import PlannerResult as PlanResult
    from hf_decentral.job.planner.predict import Prediction
    from hf_decentral.job.planner.scaling import ScalingPoint

MAX_ROWS = 5


def format_cluster_summary(profile: ClusterProfile) -> str:
    """Describe the model and the cluster in one line."""
    from hf_decentral.job.planner.adapters import find_rank
    from hf_decentral.job.planner.assumed import count_workers_per_host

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
    return passes + profile.work.local_seconds


def _get_recommended_row(plan: PlanResult) -> Prediction:
    advice = plan.recommendation
    return next(row for row in plan.rows if (row.topology, row.codec) == (advice.topology, advice.codec))


def predict_speedup_over_one_machine(profile: ClusterProfile, plan: PlanResult) -> float | None:
    """Return the recommendation's speedup over the fastest host alone; None if there is only one host."""
    if len(set(profile.hosts)) == 1:
        return None
    return predict_one_machine_seconds(profile) / _get_recommended_row(plan).loss_adjusted_step_seconds


def is_one_machine_faster(profile: ClusterProfile, plan: PlanResult) -> bool:
    """Return whether the fastest host alone beats the method that is recommended for all hosts."""
    return len(set(profile.hosts)) > 1 and _beats_recommendation(predict_one_machine_seconds(profile), plan)


def _beats_recommendation(step_seconds: float, plan: PlanResult) -> bool:
    return step_seconds < _get_recommended_row(plan).loss_adjusted_step_seconds


def compare_with_one_machine(profile: ClusterProfile, plan: PlanResult) -> list[str]:
    """Return a paragraph on what the recommendation gains over the fastest of several hosts alone."""
    speedup = predict_speedup_over_one_machine(profile, plan)
    if speedup is None:
        return []
    alone = predict_one_machine_seconds(profile)
    return [
        f"{len(set(profile.hosts))} machines reach the same loss {speedup:.2f} times as fast as "
        f"{_name_one_machine(profile)} alone, which takes {format_milliseconds(alone)} ms "
        "for their global batch",
        *([] if is_one_machine_faster(profile, plan) else _warn_if_default_is_slower(plan, alone)),
        "",
    ]


def _name_one_machine(profile: ClusterProfile) -> str:
    return "one machine" if len(set(_sum_host_speeds(profile))) == 1 else "the fastest machine"


def describe_recommendation(profile: ClusterProfile, plan: PlanResult) -> list[str]:
    """Return the lines that recommend a method, or one machine if that is faster."""
    from hf_decentral.job.planner.planning import format_launch_flags, format_method_name

    if not is_one_machine_faster(profile, plan):
        return [f"recommended: {plan.recommendation.why}"]
    row, hosts = _get_recommended_row(plan), len(set(profile.hosts))
    alone = predict_one_machine_seconds(profile)
    # A faster row may have been passed over as a near tie, as uncertain, or for its warning.
    is_best = plan.rows[0].loss_adjusted_step_seconds >= alone
    method = "With the best of the compared methods" if is_best else "With the method that we can advise"
    return [
        f"recommended: stay on {_name_one_machine(profile)}. {method}, {hosts} machines "
        f"take {row.loss_adjusted_step_seconds / alone:.2f} times as long.",
        "",
        f"If you must use {hosts} machines, choose {format_method_name(row)} ({format_launch_flags(row)}). "
        "The rest compares the methods.",
    ]


def suggest_uncompared_format(profile: ClusterProfile, plan: PlanResult) -> list[str]:
    """Return a paragraph on a ``plan`` whose format is compared only on request, if it beats one machine."""
    if is_one_machine_faster(profile, plan):
        return []
    codec, speedup = plan.recommendation.codec, predict_speedup_over_one_machine(profile, plan)
    return [
        "",
        f"If you are fine-tuning, {codec} may make the machines {speedup:.2f} times as fast as one. Its loss "
        f"is less certain, so it is not compared here. Add --averaging auto,{codec} to see it.",
    ]


def _warn_if_default_is_slower(plan: PlanResult, alone: float) -> list[str]:
    """Return a warning if the format that ``launch`` would take loses to one machine's ``alone`` seconds."""
    chosen, _ = plan.auto_choice or (None, None)
    return [
        f"that needs the recommended flags: launch's default, {chosen}, would be only "
        f"{alone / row.loss_adjusted_step_seconds:.2f} times as fast as one machine"
        for row in plan.rows
        if (row.topology, row.codec) == ("allreduce", chosen) and row.loss_adjusted_step_seconds > alone
    ]


def select_rows_to_print(plan: PlanResult, all_formats: bool = False) -> list[Prediction]:
    """Select the predictions to print: the recommendation, All-Reduce, each other topology's best, and
    with ``all_formats`` All-Reduce in every format that was compared.
    """
    from hf_decentral.job.planner.planning import pick_best_prediction

    always = [(plan.recommendation.topology, plan.recommendation.codec), ("allreduce", "plain")]
    others = [row for row in plan.rows if (row.topology, row.codec) not in always]
    names = dict.fromkeys(row.topology for row in others)
    first = [pick_best_prediction([row for row in others if row.topology == name]) for name in names]
    first.sort(key=lambda row: (row.topology != "allreduce", bool(row.mark)))
    rows = [row for row in plan.rows if (row.topology, row.codec) in always]
    rows = (rows + first)[:MAX_ROWS]
    if all_formats:
        rows += [row for row in others if row.topology == "allreduce" and row not in rows]
    return sorted(rows, key=lambda row: row.loss_adjusted_step_seconds)


def list_table_footnotes(
    plan: PlanResult,
    notes: Sequence[str],
    all_formats: bool = False,
    profile: ClusterProfile | None = None,
    *,
    one_machine_seconds: float = math.inf,
) -> list[str]:
    """Return the lines printed below the plan's table: warnings, omitted configurations and notes.

    No method is suggested that takes longer for a step than ``one_machine_seconds``.
    """
    from hf_decentral.job.planner.adapters import find_rank
    from hf_decentral.job.planner.planning import format_method_name

    rows, codec = select_rows_to_print(plan, all_formats), plan.recommendation.codec
    is_measured = profile and uses_adapter_format(codec, find_rank(profile))  # so auto may take it too
    one_machine_wins = _beats_recommendation(one_machine_seconds, plan)
    safer = [] if one_machine_wins else _suggest_int4_all_reduce(plan, one_machine_seconds)
    cautions = [] if is_measured else [*safer, get_caution(codec)]
    return [
        *filter(None, cautions),
        *_describe_auto_choice(plan),
        *_describe_stream(rows),
        *([] if one_machine_wins else _describe_gossip_break_even(plan)),
        *(_describe_adapter_gossip(plan, profile) if profile else []),
        *(_describe_ratio_by_training(plan, profile.workers, rows) if profile else []),
        *(f"{format_method_name(row)}: {row.mark}" for row in rows if row.mark),
        *(f"left out: {name}: {reason}" for name, reason in plan.left_out.items()),
        *(f"note: {note}" for note in notes),
        *(
            [f"note: {len(rows)} of {len(plan.rows)} configurations are shown; --json FILE saves all"]
            if len(rows) < len(plan.rows)
            else []
        ),
    ]


def describe_batch_balancing_gain(balanced: PlanResult, equal: PlanResult) -> str:
    """Say what the recommendation with balancing gains over the one with equal shares."""
    from hf_decentral.job.planner.planning import format_launch_flags

    after, before = _get_recommended_row(balanced), _get_recommended_row(equal)
    gain = before.loss_adjusted_step_seconds / after.loss_adjusted_step_seconds
    return (
        f"all rows assume --balance {after.balance}, which is {gain:.2f} times as fast as the best method "
        f"with equal shares ({format_launch_flags(before)}: "
        f"{format_milliseconds(before.step_seconds)} ms a step)"
    )


def _suggest_int4_all_reduce(plan: PlanResult, one_machine_seconds: float) -> list[str]:
    """Return advice to try int4 All-Reduce first, if the recommended configuration may converge more slowly.

    The number of extra steps that it needs varies by model, so its predicted gain is less certain. Where one
    machine is faster than int4, its loss is the one to compare with.
    """
    from hf_decentral.job.planner.planning import TIE_RATIO, format_launch_flags

    rows, advice = {(row.topology, row.codec): row for row in plan.rows}, plan.recommendation
    safe = rows.get(("allreduce", "int4"))
    ratio = rows[advice.topology, advice.codec].steps_to_same_loss
    if safe is None or (ratio <= safe.steps_to_same_loss and not is_gradient_only(advice.codec)):
        return []
    if one_machine_seconds < safe.loss_adjusted_step_seconds:
        return [
            "check in a short run that the recommended method reaches one machine's loss "
            f"{_format_extra_steps(ratio)}, as this plan assumes"
        ]
    if safe.speedup_over_allreduce < TIE_RATIO:  # on a fast link it is no step forward
        return [
            f"check that the recommended method reaches All-Reduce's loss {_format_extra_steps(ratio)}, as "
            "this plan assumes"
        ]
    return [
        f"start with {format_launch_flags(safe)}, which keeps All-Reduce's loss and is "
        f"{safe.speedup_over_allreduce:.2f} times as fast. Then check that the recommended method reaches "
        f"that loss {_format_extra_steps(ratio)}, as this plan assumes"
    ]


def _format_extra_steps(ratio: float) -> str:
    """Put a step ratio into words, such as ``"with 30 % more steps"``."""
    percent = round(100 * (ratio - 1))
    if percent == 0:
        return "with no extra steps"
    return f"with {abs(percent)} % {'more' if percent > 0 else 'fewer'} steps"


def _describe_auto_choice(plan: PlanResult) -> list[str]:
    """Return what ``--averaging auto`` would choose, if that is known."""
    if plan.auto_choice is None:
        return []
    chosen, usual = plan.auto_choice
    condition = "" if chosen == usual else f" under Adam or AdamW, and otherwise {usual}"
    return [f"--averaging auto, the default of launch, would take {chosen}{condition}"]


def _describe_stream(rows: Sequence[Prediction]) -> list[str]:
    """Return how to get the row of streamed gossip, and the run's length that its step ratio assumes."""
    from hf_decentral.job.config.strategy import AUTO
    from hf_decentral.job.planner.stream import count_steps_of_long_run
    from hf_decentral.job.planner.stream_costs import find_schedule

    row = next((row for row in rows if row.topology == AUTO), None)
    if row is None or (schedule := find_schedule(row.topology, row.codec)) is None:
        return []
    note = (
        f"{AUTO}+stream is streamed gossip, which hf-decentral launch takes with --optim {row.optim}; other "
        f"launchers also need --topology {AUTO}. It sends one bit of each weight in {schedule.period:,} steps"
    )
    if row.hours is None:
        steps = count_steps_of_long_run(schedule.period)
        note += f". Give --steps, since a run of under {steps:,} steps gains much less"
    return [note]


def _describe_gossip_break_even(plan: PlanResult) -> list[str]:
    """Return a note on how much more slowly gossip may converge than All-Reduce and still be recommended.

    The note also says where the default assumption about gossip's convergence was measured.
    """
    from hf_decentral.job.planner.prices import GOSSIP, MEASURED_ON, STEP_RATIOS

    if plan.gossip_break_even is not None:
        flip = (
            f"gossip is the better choice if it needs at most {plan.gossip_break_even:.2f} times "
            "as many steps as All-Reduce"
        )
    elif plan.recommendation.topology == "allreduce" and any(r.topology != "allreduce" for r in plan.rows):
        flip = "gossip would not be the better choice even if it needed no extra steps"
    else:
        return []
    which = "gossip without a stream" if any(row.is_streamed for row in plan.rows) else "gossip"
    if any(row.optim and not row.is_streamed for row in plan.rows):
        which = f"{which}, except as noted below,"
    return [
        f"{flip}. Unless --prices gives another figure, the planner assumes that {which} needs "
        f"{STEP_RATIOS[GOSSIP].steps:g} times as many steps, as measured in {MEASURED_ON}"
    ]


def _describe_ratio_by_training(plan: PlanResult, workers: int, rows: Sequence[Prediction]) -> list[str]:
    """Return where the step ratio of the paper's method comes from, or how to get one for the user's run."""
    from hf_decentral.job.planner import gossip_ratios
    from hf_decentral.job.planner.prices import ADAPTER_GOSSIP_OPTIMIZER

    training = plan.training
    names = [row.topology for row in rows if gossip_ratios.has_measured_ratio(row.topology, row.codec)]
    if training is None or not names:
        return []
    method = f"uncompressed {' or '.join(names)} with --optim {ADAPTER_GOSSIP_OPTIMIZER}"
    run, advice = training.kind, ""
    if training.kind == gossip_ratios.PRETRAINING:
        if not training.tokens_per_parameter:
            return [
                f"{method} needs fewer steps in a long run or in fine-tuning: give --steps or --fine-tuning"
            ]
        run += f" with {format_number(training.tokens_per_parameter)} tokens per parameter"
        if training.assumes_tokens:
            advice = (
                f". That counts {gossip_ratios.ASSUMED_WORKER_TOKENS:,} tokens per worker and step; give "
                "--step-tokens, or --fine-tuning for a pretrained model"
            )
    sources = dict.fromkeys(row.source for row in gossip_ratios.find_nearest_rows(training, workers))
    return [
        f"in {run}, the default assumption is that {method} needs "
        f"{gossip_ratios.estimate_gossip_ratio(training, workers):g} times as many steps, as derived from "
        f"{' and '.join(sources)}{advice}"
    ]


def _describe_adapter_gossip(plan: PlanResult, profile: ClusterProfile) -> list[str]:
    """Return a note on the step ratio that was measured for gossip with an adapter, if a row has it."""
    from hf_decentral.job.planner.adapters import find_rank
    from hf_decentral.job.planner.prices import (
        ADAPTER_GOSSIP,
        ADAPTER_GOSSIP_OPTIMIZER,
        is_adapter_gossip_measured,
    )

    job = find_rank(profile), len(set(profile.hosts)), profile.workers
    return [
        f"for this adapter, the default assumption is that uncompressed {row.topology} with --optim "
        f"{ADAPTER_GOSSIP_OPTIMIZER} needs {ADAPTER_GOSSIP.steps:g} times as many steps, as measured in "
        f"{ADAPTER_GOSSIP.source}"
        for row in plan.rows
        if is_adapter_gossip_measured(row.topology, row.codec, *job)
    ]


def format_milliseconds(seconds: float) -> str:
    """Format a duration in seconds as a number of milliseconds."""
    return format_number(1e3 * seconds)


def plot_scaling(profile: ClusterProfile, points: Sequence[ScalingPoint], path: Path) -> None:
    """Plot step time and efficiency against the number of workers, one curve per configuration.

    Raises:
        SettingsError: matplotlib is not installed, or the file cannot be written.
    """
    from hf_decentral.job.planner.planning import format_method_name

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
