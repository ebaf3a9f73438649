"""Turn the records of length_job.py into gains over one machine, and account for the time of a step."""

from __future__ import annotations

import re
from collections.abc import Callable
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from benchmarks.length_samples import PASS_OVERHEAD


class StepParts(NamedTuple):
    """The seconds of a mean step on a mean worker."""

    computing: float
    unequal_tokens: float  # the wait for the last worker, if each always computed at its mean speed
    varying_speed: float  # the remainder of that wait
    rest: float  # the link, encoding, the optimizer, data loading, logging, and other programs on its core


class Run(NamedTuple):
    """One run of a rival. The figures of a step are means over all steps after ``warmup``."""

    workers: list[dict[str, Any]]  # their records
    warmup: int
    command_seconds: float
    output: str
    is_independent: bool = False  # whether its workers ran separate jobs, and never waited

    def sum_passes(self, read: Callable[[dict[str, Any]], float]) -> np.ndarray:
        """Return the sum of a figure of the passes, by worker and timed step."""
        timed = [worker["steps"][self.warmup :] for worker in self.workers]
        return np.array([[sum(map(read, step["passes"])) for step in steps] for steps in timed])

    @property
    def step_seconds(self) -> float:
        ends = [[step["end"] for step in worker["steps"][self.warmup - 1 :]] for worker in self.workers]
        return float(np.diff(ends).mean())

    @property
    def job_seconds(self) -> float:
        return fmean(worker["job_seconds"] for worker in self.workers[: None if self.is_independent else 1])

    @property
    def padded_tokens(self) -> float:
        """The tokens that all workers together compute in a step."""
        return float(self.sum_passes(lambda one: one["tokens"]).sum(0).mean())

    @property
    def checksums(self) -> list[int]:
        """A sum of each step's tokens that depends on neither their grouping nor their padding."""
        return self.sum_passes(lambda one: one["checksum"]).sum(0).tolist()

    def read_report(self, pattern: str) -> float | None:
        """Return a number of the closing report, never one of the line on the first steps."""
        found = re.search(pattern, self.output.partition("train() took")[2])
        return float(found[1]) if found else None

    def split_step(self) -> StepParts:
        seconds = self.sum_passes(lambda one: one["seconds"])
        computing = seconds.mean()
        if self.is_independent:
            return StepParts(computing, 0.0, 0.0, self.step_seconds - computing)
        costs = self.sum_passes(lambda one: one["tokens"] + PASS_OVERHEAD)
        token_seconds = seconds.sum(1) / costs.sum(1).clip(min=1)
        predicted, slowest = (costs * token_seconds[:, None]).max(0).mean(), seconds.max(0).mean()
        return StepParts(computing, predicted - computing, slowest - predicted, self.step_seconds - slowest)

    def summarize(self, alone: Run | None) -> dict[str, Any]:
        """Return the figures, with the gains over the stock script ``alone`` if that has run."""
        figures = {
            "step_seconds": self.step_seconds,
            "job_seconds": self.job_seconds,
            "command_seconds": self.command_seconds,
            "padded_tokens": self.padded_tokens,
            "step_parts": self.split_step()._asdict(),
            "train_loss": self.workers[0]["metrics"]["train_loss"],
            "eval_loss": self.workers[0]["metrics"]["eval_loss"],
            "reported_waiting_percent": self.read_report(r"waiting (\d+)%"),
        }
        if alone:
            figures["step_gain"] = alone.step_seconds / self.step_seconds
            figures["job_gain"] = alone.job_seconds / self.job_seconds
            figures["command_gain"] = alone.command_seconds / self.command_seconds
            figures["has_same_samples"] = alone.checksums == self.checksums
        return figures


def describe(figures: dict[str, Any]) -> str:
    """Return the result of :meth:`Run.summarize` in a few lines."""

    def format_time(name: str) -> str:
        gain = figures.get(f"{name}_gain")
        return f"{figures[f'{name}_seconds']:.2f} s" + (f" ({gain:.2f} x)" if gain else "")

    def format_part(name: str) -> str:
        seconds = round(figures["step_parts"][name], 3) or 0.0  # no negative zero
        return f"{seconds:.2f} s ({seconds / figures['step_seconds']:.0%})"

    lines = [
        f"step {format_time('step')}, train() {format_time('job')}, command {format_time('command')}",
        f"computing {format_part('computing')}, for {figures['padded_tokens']:.0f} padded tokens in all",
        f"waiting for unequal tokens {format_part('unequal_tokens')}, "
        f"for varying speed {format_part('varying_speed')}",
        f"link, encoding, optimizer and other programs {format_part('rest')}",
        f"training loss {figures['train_loss']:.4f}, validation loss {figures['eval_loss']:.4f}",
    ]
    if waiting := figures["reported_waiting_percent"]:
        lines.append(f"its report: waiting {waiting:.0f}%")
    if not figures.get("has_same_samples", True):
        lines.append("NOT COMPARABLE: its steps computed other samples than those of the script alone")
    return "\n    ".join(lines)
