"""Compare runs with a baseline: the time to its loss, and whether the runs are comparable at all."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Any

from hf_decentral.experiments.results import Finished, Method, as_methods

TIME_TO_LOSS = "seconds_to_baseline_loss"

# What stands in for `identity` in the summaries of earlier releases.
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


def target_loss(baseline: Finished) -> float | None:
    """Return the last validation loss of a run's training; None if it diverged or was not validated."""
    losses = [line["val_loss"] for line in baseline.metrics if "val_loss" in line]
    loss: float | None = losses[-1] if losses else baseline.get("val_loss")
    return loss


def compare(runs: Sequence[Finished | Method]) -> None:
    """Put ``seconds_to_baseline_loss`` into each summary. The baseline comes first; seeds are paired."""
    methods = as_methods(runs)
    for method in methods:
        for baseline, run in zip(methods[0].runs, method.runs, strict=False):
            target, curve = target_loss(baseline), run.points("seconds", "val_loss")
            run.summary[TIME_TO_LOSS] = None if target is None else time_to_loss(*curve, target)


def verdict(runs: Sequence[Finished | Method]) -> list[str]:
    """Say when each method reached the baseline's loss, the fastest first. Call :func:`compare` before."""
    baseline, *others = as_methods(runs)
    others.sort(key=lambda method: (method.mean(TIME_TO_LOSS) is None, method.mean(TIME_TO_LOSS) or 0))
    return [f"{method.label} {_outcome(method, baseline)}" for method in others if method.runs[0].trained]


def _duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"


def _outcome(method: Method, baseline: Method) -> str:
    name, own, seconds = baseline.label, baseline.mean(TIME_TO_LOSS), method.mean(TIME_TO_LOSS)
    if seconds is not None and own is not None:
        rest = f"instead of {_duration(own)}" if seconds < own else f"and {name} itself in {_duration(own)}"
        return f"reaches {name}'s loss in {_duration(seconds)} {rest}"
    loss, target = method.mean("val_loss"), baseline.mean("val_loss")
    if loss is None or not target:
        return f"cannot be compared with {name}: a loss is not finite, or was not measured"
    percent = 100 * abs(loss / target - 1)
    gap = f"{percent:{'.1f' if percent >= 0.1 else '.1g'}} % {'above' if loss > target else 'below'}"
    if own is None or not method.runs[0].metrics:
        return f"ends {'at' if loss == target else gap} {name}'s loss"
    if reached := len(method.values(TIME_TO_LOSS)):
        return f"reaches {name}'s loss with {reached} of {len(method.runs)} seeds: on average it ends {gap}"
    return f"does not reach {name}'s loss: it ends {gap}{_at_own_loss(method, baseline)}"


def _at_own_loss(method: Method, baseline: Method) -> str:
    """Compare the times to a method's last loss: one that misses the target narrowly may still be faster."""
    own, others = [], []
    for run, base in zip(method.runs, baseline.runs, strict=False):
        if (loss := target_loss(run)) is None:
            return ""
        seconds = time_to_loss(*run.points("seconds", "val_loss"), loss)
        base_seconds = time_to_loss(*base.points("seconds", "val_loss"), loss)
        if seconds is None or base_seconds is None:
            return ""
        own.append(seconds)
        others.append(base_seconds)
    needs, base_needs = _duration(fmean(own)), _duration(fmean(others))
    return f". It needs {needs} for that loss, and {baseline.label} {base_needs}"


def mismatches(baseline: Finished, run: Finished) -> list[str]:
    """Return a warning for each of task, model, tokenizer and data in which two runs differ."""
    start = f"{run.label} and {baseline.label} differ in"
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
    return warnings


def add_transfer_time(run: Finished, bits_per_second: float) -> None:
    """Estimate a loopback run's times on a slow link: add the time that its counted bytes would take."""

    def transfer(line: dict[str, Any]) -> float:
        return 8 * float(line["sent_bytes"]) / bits_per_second

    if not run.trained:
        return
    run.summary["measured_seconds"] = run.summary["seconds"]
    for line in (run.summary, *run.metrics):
        line["seconds"] += transfer(line)
    run.summary["step_seconds"] += transfer(run.summary) / run.summary["steps"]
    run.summary.update(waited_seconds=None, tokens_per_second=None)  # they describe loopback
