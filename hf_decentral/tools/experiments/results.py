"""Read the output folders of GPT-2 and translation runs."""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from hf_decentral.errors import DataError
from hf_decentral.migrations import upgrade_run_record
from hf_decentral.utils.files import to_jsonable

DIVERGED = "diverged.txt"  # in place of summary.json

# The labels that experiment.json and the JSON reports keep, and their names in all that a person reads.
_PLAIN_NAMES = {
    "All-Reduce": "DDP",
    "DDP bf16 hook": "DDP with the bf16 hook",
    "All-Reduce in 4 bits": "4-bit compression",
    "AccumAdamW, automatic gossip": "gossip with AccumAdam",
}


def get_plain_name(label: str) -> str:
    """Return the name that tables, plots and verdicts give the method with this label."""
    return _PLAIN_NAMES.get(label, label)


class FinishedRun(NamedTuple):
    """A finished run: ``summary.json`` and the lines of ``metrics.jsonl``."""

    label: str
    summary: dict[str, Any]
    metrics: list[dict[str, Any]]

    @property
    def name(self) -> str:
        """The name of the run's method in tables, plots and verdicts."""
        return get_plain_name(self.label)

    def get_metric_curve(self, x: str, y: str) -> tuple[list[float], list[float]]:
        """Return the logged values of the metrics ``x`` and ``y`` as two lists, from the log lines that have
        both.
        """
        lines = [line for line in self.metrics if x in line and line.get(y) is not None]
        return [line[x] for line in lines], [line[y] for line in lines]

    def get(self, key: str) -> Any:
        """Return a result or setting by name, or None if the run has neither."""
        settings = self.summary.get("settings") or {}
        if key == "lr" and key not in settings:
            return settings.get("learning_rate")  # the Trainer's name
        return self.summary.get(key, settings.get(key))

    @property
    def task(self) -> str:
        """The run's task: ``"translation"`` or ``"gpt2"``."""
        return "translation" if self.get("target_lang") or "bleu" in self.summary else "gpt2"

    @property
    def was_trained(self) -> bool:
        """Whether the run took training steps; False if it only evaluated a model."""
        return bool(self.get("steps") != 0)

    @property
    def topology_and_averaging(self) -> str:
        """The run's topology and averaging method as ``TOPOLOGY[+AVERAGING]``, such as ``allreduce+int4``."""
        topology = str(self.get("topology"))
        averaging = self.get("averaging") or "plain"
        return topology if averaging == "plain" else f"{topology}+{averaging}"


@dataclass(frozen=True)
class MethodRuns:
    """The finished runs of one training method, one per seed.

    Attributes:
        folders: where the runs were read from, if that is known.
        intervals: the 95 % intervals of the mean translation scores, once a comparison has added them.
    """

    runs: list[FinishedRun]
    folders: Sequence[Path] = ()
    intervals: dict[str, tuple[float, float]] = field(default_factory=dict)

    @property
    def label(self) -> str:
        """The method's name in tables and plots."""
        return self.runs[0].name

    def get_values_per_seed(self, key: str) -> list[Any]:
        """Return the value of the result or setting ``key`` in each seed's run that has one."""
        return [run.get(key) for run in self.runs if run.get(key) is not None]

    def mean(self, key: str) -> float | None:
        """Return the mean of the result ``key`` over seeds; None if a seed has no value, which would bias the
        mean.
        """
        values = self.get_values_per_seed(key)
        return statistics.fmean(values) if len(values) == len(self.runs) else None

    def std(self, key: str) -> float | None:
        """Return the sample standard deviation of the result ``key`` over seeds; None for a single seed or a
        missing value.
        """
        values = self.get_values_per_seed(key)
        return statistics.stdev(values) if len(values) == len(self.runs) > 1 else None


def find_one_machine(methods: Sequence[MethodRuns]) -> MethodRuns | None:
    """Return the method that trained on one worker while others had several; None if there is none."""
    trained = [method for method in methods if method.runs[0].was_trained]
    alone = [method for method in trained if method.runs[0].get("workers") == 1]
    return alone[0] if 0 < len(alone) < len(trained) else None


def pair_by_seed(method: MethodRuns, baseline: MethodRuns) -> list[tuple[FinishedRun, FinishedRun]]:
    """Pair a method's runs with the baseline's of the same seed; in order, if they share no known seed."""
    by_seed = {run.get("seed"): run for run in baseline.runs if run.get("seed") is not None}
    pairs = [(run, by_seed[run.get("seed")]) for run in method.runs if run.get("seed") in by_seed]
    return pairs or list(zip(method.runs, baseline.runs, strict=False))


def read_run(folder: Path, label: str | None = None) -> FinishedRun:
    """Read the folder of a finished run; the label defaults to the folder's name.

    Raises:
        DataError: the run is unfinished or has diverged, or its files are damaged.
        CheckpointError: a later release wrote it in a newer format.
    """
    divergence = read_divergence(folder)
    if divergence:
        raise DataError(
            f"the run in {str(folder)!r} has diverged. {divergence}",
            "expected a run that has finished",
            "leave it out, or train it again with a lower learning rate",
        )
    try:
        path = folder / "summary.json"
        summary = upgrade_run_record(json.loads(path.read_text(encoding="utf-8")), path)
        run = FinishedRun(label or folder.name, to_jsonable(summary), [])
        log = folder / "metrics.jsonl"
        if log.exists() or run.task != "translation":  # translation runs of earlier releases have none
            lines = log.read_text(encoding="utf-8").splitlines()
            run.metrics.extend(to_jsonable(dict(json.loads(line))) for line in lines if line.strip())
        return run
    except (OSError, ValueError, TypeError) as error:
        raise DataError(
            f"{str(folder)!r} holds no finished run ({type(error).__name__}: {error})",
            "expected summary.json and metrics.jsonl of pretrain_gpt2.py or finetune_translation.py",
            "name the --output_dir of a run that has ended",
        ) from error


def read_divergence(folder: Path) -> str | None:
    """Return what stopped a run that diverged, as a sentence without its full stop; else None."""
    try:
        return (folder / DIVERGED).read_text(encoding="utf-8").partition("\n")[0].rstrip(".")
    except (OSError, ValueError):
        return None


def read_last_metrics(folder: Path) -> dict[str, Any]:
    """Return the last line of the metrics.jsonl of a run that may still be training."""
    try:
        lines = (folder / "metrics.jsonl").read_text(encoding="utf-8").splitlines()
        return dict(json.loads(lines[-1]))
    except (OSError, ValueError, IndexError):
        return {}  # not started, or a half-written line


def read_last_step(folder: Path) -> int:
    """Return the last step that a possibly unfinished run has logged."""
    return int(read_last_metrics(folder).get("step", 0))
