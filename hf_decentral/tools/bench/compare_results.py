"""Turn the workers' records of ``hf-decentral compare`` into a table, a verdict and a plot."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from hf_decentral.tools.bench.compare_methods import ONE_MACHINE, STOCK, ComparedMethod
from hf_decentral.utils import pictures
from hf_decentral.utils.log import format_duration, format_seconds, format_with_unit

FEWEST_JUDGED_STEPS = 50
_LOSS_WINDOW = 0.2  # the last share of the steps, whose losses are averaged
_SAME_LOSS = 0.005  # of the loss; two seeds of a short run differ by about that much
_LARGEST_CHANCE = 0.05  # of the loss
_SAME_SPEED = 0.1  # of the time; two launches of one job have differed by that much
_MAYBE_FASTER = 0.05  # of the time; a lead within the noise is mentioned from here on
_SAME_BYTES = 0.9
_FEWEST_COUNTED_BYTES = 1e5  # in a step; with fewer, InfiniBand may carry the gradients unseen
_BLOCKS = 5  # of steps, between which the noise in their time is measured


@dataclass
class Row:
    """One method's measurements.

    Attributes:
        losses: each step's training loss, as a mean over the workers. One machine has none in a loop.
        seconds: the time from the end of the first step to the end of each.
        step_error: the standard error of ``step_seconds``, as a share of it.
        sent_bytes: what node 0 sends in a step.
        total_steps: the length of the whole job, if that is known.
        problem: why the method did not run.
    """

    method: ComparedMethod
    label: str
    losses: list[float] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)
    step_seconds: float = math.nan
    step_error: float = 0.0
    sent_bytes: float = 0.0
    gpu_bytes: float = 0.0
    total_steps: int | None = None
    problem: str = ""

    @property
    def job_seconds(self) -> float:
        """The time of the whole job's steps, or of 1,000 if their number is not known."""
        rest = (self.total_steps or 1000) - len(self.seconds) + 1
        return self.seconds[-1] + rest * self.step_seconds

    def is_faster_than(self, other: Row) -> bool:
        """Return whether this method's job would end sooner by more than the noise."""
        noise = max(_SAME_SPEED, 2 * math.hypot(self.step_error, other.step_error))
        return (1 + noise) * self.job_seconds < other.job_seconds


def summarize(
    method: ComparedMethod, records: Mapping[int, Sequence[dict[str, Any]]], nodes: int, problem: str = ""
) -> Row:
    """Return the row for the records of each worker, by its rank."""
    workers = [[line for line in own if "loss" in line] for own in records.values()]
    steps = [line for line in records.get(0, ()) if "loss" in line]
    job = records[0][0] if steps else {}
    is_scaled = method.name == ONE_MACHINE and not job.get("is_trainer")
    if is_scaled:  # It cannot take the others' batch, so several of its steps count as one.
        steps = steps[nodes - 1 :: nodes]
    if len(steps) < 2 and not problem:
        problem = "the script ended before its second step with a Trainer or accelerator.backward()"
    if problem:
        return Row(method, method.label, problem=problem)

    # The first third may compile, choose a method or fill caches.
    timed = steps[(len(steps) - 1) // 3 :]
    durations = [end["time"] - start["time"] for start, end in pairwise(timed)]
    # A stream's steps differ within its period, so the noise is that between blocks of steps.
    size = math.ceil(len(durations) / _BLOCKS)
    blocks = [fmean(durations[start : start + size]) for start in range(0, len(durations), size)]
    sent_bytes = (timed[-1]["sent_bytes"] - timed[0]["sent_bytes"]) / len(durations)
    choice = steps[-1]["choice"]
    losses = [fmean(line["loss"] for line in lines) for lines in zip(*workers, strict=False)]
    return Row(
        method,
        f"{method.label} ({choice})" if choice else method.label,
        losses=[] if is_scaled else losses,
        seconds=[line["time"] - steps[0]["time"] for line in steps],
        step_seconds=fmean(durations),
        step_error=_estimate_error(blocks) / fmean(durations) if len(blocks) > 1 else 0.0,
        sent_bytes=0 if method.name == ONE_MACHINE else sent_bytes,
        gpu_bytes=max(own[-1]["gpu_bytes"] for own in workers if own),
        total_steps=job["total_steps"],
    )


class Comparison:
    """The rows so far, judged against the longest run of the user's own method."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self.rows = sorted(rows, key=lambda row: row.method.name != STOCK)
        self._finished = [row for row in self.rows if not row.problem]
        self._exact = [row for row in self._finished if row.method.name in (STOCK, ONE_MACHINE)]
        self._reference = max((row.losses for row in self._exact), key=len, default=[])
        self.steps = max((len(row.losses) for row in self._finished), default=0)

    def format_table(self) -> str:
        """Return the table, followed by a line for each method that failed or was cut short."""
        has_gpus = any(row.gpu_bytes for row in self._finished)
        is_whole = all(row.total_steps for row in self._finished)
        length = "whole job" if is_whole else "1,000 steps"
        lines = [["method", "step", f"loss at {self.steps}", "sent", "GPU memory", length]]
        notes = []
        for row in self.rows:
            if row.problem:
                lines.append([row.label, "failed", "-", "-", "-", "-"])
                notes.append(f"{row.label} failed: {row.problem}")
                continue
            has_loss = len(row.losses) == self.steps > 0
            lines.append(
                [
                    row.label,
                    format_seconds(row.step_seconds),
                    f"{fmean(_take_last(row.losses)):.3f}" if has_loss else "-",
                    format_with_unit(row.sent_bytes, "B") if row.sent_bytes else "-",
                    format_with_unit(row.gpu_bytes, "B"),
                    format_duration(row.job_seconds),
                ]
            )
            if not row.losses:
                notes.append(
                    f"{row.label} keeps the loop's smaller batch, so only its time per sample counts."
                )
            elif not has_loss:
                notes.append(f"{row.label} was cut short after {len(row.losses)} steps.")
            if self._is_idle_hook(row):
                notes.append(f"{row.label} sends as much as your job, so the verdict leaves it out.")
        if not has_gpus:
            lines = [line[:4] + line[5:] for line in lines]
        widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        table = ["   ".join(map(str.ljust, line, widths)).rstrip() for line in lines]
        window = len(_take_last(range(self.steps)))
        legend = f"The loss is the training loss of the last {window} steps. Sent is per node and step."
        return "\n".join([*table, "", *([legend] if self.steps else []), *notes]).rstrip()

    def _is_idle_hook(self, row: Row) -> bool:
        """Return whether a hook has compressed nothing. Any gain is then chance, or that of its buckets."""
        stock = next((own.sent_bytes for own in self._exact if own.method.name == STOCK), 0.0)
        return (
            bool(row.method.hook) and stock > _FEWEST_COUNTED_BYTES and row.sent_bytes > _SAME_BYTES * stock
        )

    def find_loss_gap(self, row: Row) -> float | None:
        """Return how far a method's loss is above the reference, as a share of that. It is 0 within the
        noise, and None if the trial is too short to tell.
        """
        if row in self._exact:
            return 0.0
        if not all(map(math.isfinite, self._reference)):
            return None
        if not all(map(math.isfinite, row.losses)):
            return math.inf
        steps = min(len(row.losses), len(self._reference))
        if steps < FEWEST_JUDGED_STEPS:
            return None
        expected = _take_last(self._reference[:steps])
        size = abs(fmean(expected))
        # All methods see the same samples, so the steps are compared in pairs.
        gaps = [ours - other for ours, other in zip(_take_last(row.losses[:steps]), expected, strict=True)]
        # One machine and the user's job should differ only by chance, as through dropout.
        exact = [fmean(_take_last(own.losses[:steps])) for own in self._exact if len(own.losses) >= steps]
        chance = min(max(exact) - min(exact), _LARGEST_CHANCE * size)
        if abs(fmean(gaps)) > max(2 * _estimate_error(gaps), _SAME_LOSS * size, chance):
            return fmean(gaps) / size
        # Where the job itself has learned nothing yet, a method that learns nothing would look as good.
        early = self._reference[: len(expected)]
        error = math.hypot(_estimate_error(early), _estimate_error(expected))
        has_learned = fmean(early) - fmean(expected) > 2 * error
        return 0.0 if has_learned else None

    def give_verdict(self) -> list[str]:
        """Return sentences on what to use: the fastest method whose loss is not known to be worse."""
        if len(self._finished) < 2 or not self._exact:
            return ["Too few methods have finished for a verdict."]
        candidates = [row for row in self._finished if not self._is_idle_hook(row)]
        gaps = {row.label: self.find_loss_gap(row) for row in candidates}
        usable = [row for row in candidates if (gaps[row.label] or 0) <= 0]
        best = _choose_fastest(usable)
        gap = gaps[best.label]
        rivals = [row for row in self._exact if row is not best]
        speeds = ", and ".join(f"{_describe_speed(best, row)} {row.label}" for row in rivals)
        if gap is None:
            has_steps = min(len(best.losses), len(self._reference)) >= FEWEST_JUDGED_STEPS
            if has_steps:
                reason = "It equals your job's so far, but that has hardly fallen"
            else:
                reason = f"That takes {FEWEST_JUDGED_STEPS} steps of it, and of your job or one machine"
            sentences = [
                f"{best.label} is the fastest: {speeds}. {best.method.advice} to try it.",
                f"This trial is too short to judge its loss. {reason}. Give more --steps or --minutes.",
            ]
            judged = _choose_fastest([row for row in usable if gaps[row.label] is not None])
            if judged not in self._exact:
                sentences.append(f"Of the methods that were judged, {judged.label} is the fastest.")
        else:
            sentences = [f"{best.method.advice}. It is {speeds}." if speeds else f"{best.method.advice}."]
            if best not in self._exact:
                sentences.append(f"Its loss is {_describe_gap(gap)}.")
        on_all_nodes = [row for row in usable if row.method.name != ONE_MACHINE]
        if best.method.name == ONE_MACHINE and on_all_nodes:
            sentences.append(f"If you need all nodes, {_choose_fastest(on_all_nodes).label} is the fastest.")

        for row in candidates:
            if row not in usable and row.is_faster_than(best):
                sentences.append(
                    f"{row.label} is {_describe_speed(row, best)} {best.label}, but its loss is "
                    f"{_describe_gap(gaps[row.label] or 0)}. Short trials can overstate such a gap."
                )
            elif row in usable and (1 + _MAYBE_FASTER) * row.job_seconds < best.job_seconds:
                sentences.append(f"{row.label} may be faster, but the times vary too much to tell.")
        return sentences

    def to_json(self) -> dict[str, Any]:
        """Return everything that was measured."""
        methods = [
            vars(row)
            | {
                "method": row.method.name,
                "job_seconds": None if row.problem else row.job_seconds,
                "loss_gap": None if row.problem else self.find_loss_gap(row),
            }
            for row in self.rows
        ]
        return {"verdict": self.give_verdict(), "methods": methods}

    def plot(self, path: Path) -> None:
        """Draw the smoothed training loss over steps and over time."""
        figure = pictures.create_figure(11, 4.2)
        over_steps, over_time = figure.subplots(1, 2, sharey=True)
        window = max(1, self.steps // 20)
        for row in self._finished:
            count = min(len(row.losses), len(row.seconds))
            smoothed = [fmean(row.losses[max(0, end - window) : end]) for end in range(1, count + 1)]
            if smoothed:
                over_steps.plot(range(1, count + 1), smoothed, label=row.label)
                over_time.plot(row.seconds[:count], smoothed)
        over_steps.set(xlabel="step", ylabel=f"training loss, mean of {window} steps")
        over_time.set(xlabel="seconds since the first step")
        if self.steps:
            over_steps.legend()
        pictures.save_figure(figure, path)


def _choose_fastest(rows: Sequence[Row]) -> Row:
    """Return the first row that is as fast as any, within the noise. Earlier rows need less change."""
    fastest = min(rows, key=lambda row: row.job_seconds)
    return next(row for row in rows if not fastest.is_faster_than(row))


def _take_last[T](values: Sequence[T]) -> Sequence[T]:
    return values[-math.ceil(_LOSS_WINDOW * len(values)) :]


def _estimate_error(values: Sequence[float]) -> float:
    """Return the standard error of the values' mean."""
    return stdev(values) / math.sqrt(len(values))


def _describe_speed(row: Row, other: Row) -> str:
    ratio = other.job_seconds / row.job_seconds
    return f"{ratio:.1f} times as fast as" if row.is_faster_than(other) else "about as fast as"


def _describe_gap(gap: float) -> str:
    if math.isinf(gap):
        return "not finite"
    if gap == 0:
        return "the same, within the noise"
    return f"{100 * abs(gap):.1f} % {'higher' if gap > 0 else 'lower'}"
