"""Compare the final losses and times of runs with a baseline's, and check that they are comparable."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Any

from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns, find_one_machine, pair_by_seed

TIME_TO_LOSS = "seconds_to_baseline_loss"
TIME_TO_ONE_MACHINE_LOSS = "seconds_to_one_machine_loss"
LEVEL = 0.005
"""Losses this close to the baseline's are level: equally good methods differ by up to 0.4 % between seeds."""
SAME_TIME = 0.05  # repeated runs differ by this much

# Compared instead of `identity`, which the summaries of earlier releases lack.
_IDENTIFYING_SETTINGS = {
    "model": ("model", "parameters", "n_layer", "n_head", "n_embd", "block_size"),
    "tokenizer": ("tokenizer", "vocabulary_size"),
    "data": (
        *("dataset", "text_column", "validation_fraction", "dataset_name", "dataset_config_name"),
        *("train_file", "validation_file", "test_file", "source_lang", "target_lang", "max_samples"),
    ),
}


def time_to_loss(times: Sequence[float], losses: Sequence[float], loss: float) -> float | None:
    """Return when a run first reached a validation loss, or None if it never did.

    Args:
        times: seconds of training, or steps, at each validation.
        losses: the validation losses, which are interpolated linearly.
        loss: the target.
    """
    before: tuple[float, float] | None = None
    for time, reached in zip(times, losses, strict=True):
        if reached <= loss:
            if before is None:
                return time
            return before[0] + (time - before[0]) * (before[1] - loss) / (before[1] - reached)
        before = time, reached
    return None


def add_time_to_baseline_loss(methods: Sequence[MethodRuns]) -> None:
    """Add to each run's summary the time it took to reach the baseline's final loss
    (``seconds_to_baseline_loss``), and that of one machine if it is among them
    (``seconds_to_one_machine_loss``).

    The first entry is the baseline; runs are paired by seed.
    """
    one_machine = find_one_machine(methods)
    for method in methods:
        for run, other in pair_by_seed(method, methods[0]):
            run.summary[TIME_TO_LOSS] = compute_time_to_final_loss(run, other)
        if one_machine:
            for run, other in pair_by_seed(method, one_machine):
                run.summary[TIME_TO_ONE_MACHINE_LOSS] = compute_time_to_final_loss(run, other)


def compute_time_to_final_loss(run: FinishedRun, reference: FinishedRun) -> float | None:
    """Return the seconds after which a run reached the reference's final loss; None if it never did."""
    losses = [line["val_loss"] for line in reference.metrics if "val_loss" in line]
    target = losses[-1] if losses else reference.get("val_loss")  # None if it diverged or was not validated
    curve = run.get_metric_curve("seconds", "val_loss")
    return None if target is None else time_to_loss(*curve, target)


def compute_mean_time_to_loss(method: MethodRuns, reference: MethodRuns) -> float | None:
    """Return a method's mean seconds to the reference's final loss; None if a seed never reached it."""
    times = [compute_time_to_final_loss(*pair) for pair in pair_by_seed(method, reference)]
    reached = [seconds for seconds in times if seconds is not None]
    return statistics.fmean(reached) if reached == times else None


def compute_loss_gap(method_runs: MethodRuns, baseline: MethodRuns) -> float | None:
    """Return ``method's final loss / baseline's final loss - 1``; None if a loss is missing or not finite."""
    loss = method_runs.mean("val_loss")
    target = baseline.mean("val_loss")
    return None if loss is None or not target else loss / target - 1


def is_loss_tied_with_baseline(method_runs: MethodRuns, baseline: MethodRuns) -> bool:
    """Return whether a method's final loss matches the baseline's: the two differ by at most 0.5 % (`LEVEL`),
    or the method wins with some seeds and loses with others.
    """
    gap = compute_loss_gap(method_runs, baseline)
    gaps = _compute_loss_gaps_by_seed(method_runs, baseline)
    return gap is not None and (abs(gap) <= LEVEL or min(gaps) < 0 < max(gaps))


def _compute_loss_gaps_by_seed(method_runs: MethodRuns, baseline: MethodRuns) -> list[float]:
    losses = [[run.get("val_loss") for run in pair] for pair in pair_by_seed(method_runs, baseline)]
    return [loss / target - 1 for loss, target in losses if loss is not None and target]


def rank_methods(methods: Sequence[MethodRuns], baseline: MethodRuns) -> list[MethodRuns]:
    """Sort methods by their final loss, and those that are level with the baseline by their time."""

    def sort_key(method_runs: MethodRuns) -> tuple[float, float]:
        gap = (
            0
            if is_loss_tied_with_baseline(method_runs, baseline)
            else compute_loss_gap(method_runs, baseline)
        )
        return math.inf if gap is None else gap, method_runs.mean("seconds") or 0

    return sorted(methods, key=sort_key)


def describe_methods_vs_baseline(methods: Sequence[MethodRuns]) -> list[str]:
    """Return one sentence per method that compares its loss and time with the baseline's, best first.

    Only final losses are compared. Comparing losses in mid-run would favour runs with a longer learning rate
    schedule, which reach a shorter run's final loss early.
    """
    baseline, *others = methods
    trained = [method for method in others if method.runs[0].was_trained]
    return [f"{each.label} {describe_result(each, baseline)}" for each in rank_methods(trained, baseline)]


def format_duration(seconds: float) -> str:
    """Format a training time in seconds, or in hours from two hours on."""
    if seconds >= 7200:
        return f"{seconds / 3600:,.1f} h"
    return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:,.0f} s"


def format_durations(seconds: float, instead: float) -> str:
    """Format a training time beside the one that it replaces."""
    return f"{format_duration(seconds)} instead of {format_duration(instead)}"


def describe_result(method_runs: MethodRuns, baseline: MethodRuns, with_time: bool = True) -> str:
    """Describe a method's final loss and time relative to the baseline's, and its steps if they differ."""
    name = baseline.label
    gap = compute_loss_gap(method_runs, baseline)
    if gap is None:
        return f"cannot be compared with {name}: a loss is not finite, or was not measured"
    if is_loss_tied_with_baseline(method_runs, baseline):
        text = f"ends level with {name} ({100 * gap:+.2f} % in loss{describe_scatter(method_runs, baseline)})"
    else:
        loss = f"the loss of {name}" if " " in name else f"{name}'s loss"
        text = f"ends {100 * abs(gap):.1f} % {'above' if gap > 0 else 'below'} {loss}"
    seconds = method_runs.mean("seconds")
    base_seconds = baseline.mean("seconds")
    if with_time and seconds and base_seconds:
        is_same = math.isclose(seconds, base_seconds, rel_tol=SAME_TIME)
        text += " in the same time" if is_same else f" in {format_durations(seconds, base_seconds)}"
    steps = method_runs.mean("steps")
    base_steps = baseline.mean("steps")
    if steps and base_steps and steps != base_steps:
        text += f", with {steps:,.0f} steps instead of {base_steps:,.0f}"
    return text


def describe_scatter(method_runs: MethodRuns, baseline: MethodRuns) -> str:
    """Return a clause with the range of the loss gap over the seeds; nothing for a single seed."""
    gaps = _compute_loss_gaps_by_seed(method_runs, baseline)
    if len(gaps) < 2:
        return ""
    return f"; {100 * min(gaps):+.1f} to {100 * max(gaps):+.1f} % over {len(gaps)} seeds"


def describe_bleu_gap(method_runs: MethodRuns, baseline: MethodRuns) -> str:
    """Return a phrase such as "0.70 BLEU higher than DDP with this seed". Both methods must have a BLEU."""
    gaps = [run.get("bleu") - other.get("bleu") for run, other in pair_by_seed(method_runs, baseline)]
    gap = round(statistics.fmean(gaps), 2)
    if gap == 0:
        text = f"the same BLEU as {baseline.label}"
    else:
        text = f"{abs(gap):.2f} BLEU {'higher' if gap > 0 else 'lower'} than {baseline.label}"
    if len(gaps) == 1:
        return f"{text} with this seed"
    return f"{text} on average ({min(gaps):+.2f} to {max(gaps):+.2f} over {len(gaps)} seeds)"


def list_setup_mismatches(baseline: FinishedRun, run: FinishedRun) -> list[str]:
    """Return a warning for each of task, model, tokenizer and data in which two runs differ."""
    start = f"{run.name} and {baseline.name} differ in"
    if run.task != baseline.task:
        return [f"{start} task ({run.task} against {baseline.task})"]
    warnings = []
    for part, keys in _IDENTIFYING_SETTINGS.items():
        ours, theirs = ((each.get("identity") or {}).get(part) for each in (run, baseline))
        if ours is None or theirs is None:
            changed = [key for key in keys if run.get(key) != baseline.get(key)]
            ours, theirs = (
                ", ".join(f"{key}={each.get(key)}" for key in changed) for each in (run, baseline)
            )
        if ours != theirs:
            warnings.append(f"{start} {part} ({ours} against {theirs})")
    # The protocol changes no data of a run that is only timed.
    data_flags = ("mixed_lengths",) if run.get("time_only") else ("paper_protocol", "mixed_lengths")
    for flag in data_flags:
        if bool(run.get(flag)) != bool(baseline.get(flag)):
            warnings.append(f"{start} data (only one has --{flag})")
    if run.get("fused") and not baseline.get("fused"):
        warnings.append(f"{start} tuning: the baseline ran without --fused, so run it again to compare times")
    return warnings


def format_mismatch(mismatch: str) -> str:
    """Turn an entry of :func:`list_setup_mismatches` into a sentence."""
    return f"Warning: {mismatch}, so they are not a comparison of methods"


def add_estimated_transfer_time(run: FinishedRun, bits_per_second: float) -> None:
    """Estimate a loopback run's times on a slow link, by adding the transfer time of its bytes."""

    def transfer_seconds(line: dict[str, Any]) -> float:
        return 8 * float(line["sent_bytes"]) / bits_per_second

    if not run.was_trained:
        return
    run.summary["measured_seconds"] = run.summary["seconds"]
    for line in (run.summary, *run.metrics):
        line["seconds"] += transfer_seconds(line)
    run.summary["step_seconds"] += transfer_seconds(run.summary) / run.summary["steps"]
    # These describe loopback.
    run.summary.update(waited_seconds=None, idle_seconds=None, tokens_per_second=None)
