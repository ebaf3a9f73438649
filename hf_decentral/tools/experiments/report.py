"""Build a comparison from run folders, and print, plot or serialize it."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from hf_decentral.errors import DataError
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.migrations import upgrade_experiment_index
from hf_decentral.tools.experiments import paper, plots, significance, tables
from hf_decentral.tools.experiments.compare import (
    add_estimated_transfer_time,
    add_time_to_baseline_loss,
    compute_mean_time_to_loss,
    list_setup_mismatches,
)
from hf_decentral.tools.experiments.conditions import Conditions
from hf_decentral.tools.experiments.joining import Group, join_seeds
from hf_decentral.tools.experiments.records import read_script_identity, write_record
from hf_decentral.tools.experiments.results import MethodRuns, find_one_machine, pair_by_seed, read_run
from hf_decentral.tools.experiments.step_times import StepTimes, are_timings
from hf_decentral.tools.experiments.verdict import Verdict, reach_verdict
from hf_decentral.tools.text.languages import describe_direction
from hf_decentral.tools.text.metrics import advise_downloading_wordnet

INDEX = "experiment.json"


@dataclass
class MethodComparison:
    """The results of several methods on one task, with the baseline first.

    Attributes:
        mismatches: warnings about runs whose model, tokenizer or data differ from the baseline's.
        notes: the reasons why a metric or significance test is missing.
        with_paper: whether the paper's published results are shown too.
    """

    methods: list[MethodRuns]
    mismatches: list[str]
    notes: list[str]
    conditions: Conditions = field(default_factory=Conditions)
    with_paper: bool = False

    @property
    def verdict(self) -> Verdict:
        """What the runs support."""
        return reach_verdict(self.methods, self.conditions, self.mismatches, self.notes)

    @property
    def _step_times(self) -> StepTimes | None:
        """The comparison to show instead, if the runs only timed their steps."""
        if not are_timings(self.methods):
            return None
        return StepTimes(self.methods, self.conditions, self.mismatches)

    def print_tables(self, console: Console, brief: bool = False) -> None:
        """Print the tables, or with ``brief`` a short one, and then the verdict."""
        for line in self._describe_scripts():
            console.out(line, highlight=False)
        if self._step_times:
            self._step_times.print_tables(console)
            return
        verdict = self.verdict
        computed = self.conditions.computed_link is not None
        if samples := significance.list_samples(self.methods):
            console.print(tables.build_samples_table(samples))
        for line in self._describe_translations():
            console.out(line, highlight=False)
        if brief:
            console.print(build_brief_table(self.methods, verdict, computed))
        else:
            console.print(tables.build_comparison_table(self.methods, computed))
        if self.with_paper and paper.match_published_results(self.methods):
            console.print(tables.build_paper_comparison_table(self.methods, computed))
            differences = self._list_differences_from_paper()
            console.out(f"* {paper.SOURCE}. What differs here:", *differences, sep="\n  ", highlight=False)
        if verdict.sentences:
            lines = "".join(f"\n{sentence}." for sentence in verdict.sentences)
            console.print(Text(f"{lines}\n"), soft_wrap=not console.is_terminal)

    def _describe_scripts(self) -> list[str]:
        """Return a line for each ``--script`` that made runs, with the methods of those runs."""
        labels: dict[str, list[str]] = {}
        for method in self.methods:
            for script in dict.fromkeys(map(read_script_identity, method.folders)):
                if script is not None:
                    labels.setdefault(script, []).append(method.label)
        return [f"Trained by your script {script}: {'; '.join(names)}." for script, names in labels.items()]

    def _describe_translations(self) -> list[str]:
        """Return what the runs translate and on which pairs they are scored; one line, unless they differ."""
        lines = []
        for run in (run for method in self.methods for run in method.runs):
            if run.get("source_lang") and run.get("target_lang"):
                direction = describe_direction(run.get("source_lang"), run.get("target_lang"))
                split = run.get("scored_split")  # earlier releases did not record it
                lines.append(f"{direction}, scored on {split} pairs:" if split else f"{direction}:")
        return list(dict.fromkeys(lines))

    def _list_differences_from_paper(self) -> list[str]:
        baseline, *others = (method.runs[0] for method in self.methods)
        return paper.list_differences_from_paper(baseline, others)

    def plot(self, path: Path, brief: bool = False) -> None:
        """Plot the verdict and the results into an image file; with ``brief``, only the loss over time."""
        if self._step_times:
            self._step_times.plot(path)
        else:
            plots.plot_comparison(self.methods, path, self.verdict, self.conditions, brief)

    def as_dict(self) -> dict[str, Any]:
        """Return the comparison as a JSON-serializable dict."""
        if self._step_times:
            return self._step_times.as_dict()
        verdict = self.verdict
        content: dict[str, Any] = {
            "about": self.conditions.about,
            "times": "computed" if self.conditions.computed_link else "measured",
            "verdict": verdict.sentences,
            "speedup": verdict.speedup,
            "compared_with": verdict.reference.runs[0].label if verdict.reference else None,
            "similar_cluster": verdict.wait,
            "warnings": [*self.mismatches, *self.notes],
            "methods": [_collect_metric_statistics(method) for method in self.methods],
            "samples": significance.list_samples(self.methods),
            "runs": [run.summary for method in self.methods for run in method.runs],
        }
        if self.with_paper:
            content["paper"] = {
                "source": paper.SOURCE,
                "figures": [figure._asdict() for _, figure in paper.match_published_results(self.methods)],
                "differences": self._list_differences_from_paper(),
            }
        return content


def build_brief_table(methods: Sequence[MethodRuns], verdict: Verdict, estimated_times: bool) -> Table:
    """Return the demo's table: how soon each method reaches the final loss of the verdict's reference.

    One machine comes first. It has speedups only if the verdict allows them.
    """
    reference = verdict.reference or methods[0]
    one_machine = find_one_machine(methods)
    target = compute_mean_time_to_loss(reference, reference) if verdict.allows_speedups else None
    rows = []
    for method in sorted(methods, key=lambda method: method is not one_machine):
        seconds = compute_mean_time_to_loss(method, reference)
        rows.append([
            method.label,
            _format(seconds, ",.1f", missing="not reached"),
            _format(target / seconds if target and seconds else None, ".2f"),
            _format(method.mean("val_loss"), ".3f"),
            _format(method.mean("sent_bytes"), ",.0f", scale=1e-6),
        ])  # fmt: skip
    time = f"seconds to loss {_format(reference.mean('val_loss'), '.3f')}"
    if estimated_times:
        time += " (computed)"
    return tables.build_table(["", time, "speedup", "final loss", "MB sent"], rows)


def _format(value: float | None, form: str, scale: float = 1, missing: str = tables.MISSING_CELL) -> str:
    return missing if value is None else format(value * scale, form)


def _collect_metric_statistics(method_runs: MethodRuns) -> dict[str, Any]:
    """Return the mean, standard deviation and per-seed values of a method's metrics."""
    content: dict[str, Any] = {"label": method_runs.runs[0].label}
    for key, row in tables.ROWS.items():
        values = [run.get(key) for run in method_runs.runs]
        if row.averaged:
            content[key] = {"mean": method_runs.mean(key), "sd": method_runs.std(key), "values": values}
        elif key.endswith("p_value") or key == "seed":
            content[key] = values
    for key, interval in method_runs.intervals.items():
        content[key]["interval"] = list(interval)
    return content


def compare_run_folders(
    folders_by_method: Sequence[Group], assumed_bandwidth: str | None = None
) -> MethodComparison:
    """Read each method's run folders, and return their comparison with the first method (the baseline), seed
    by seed.
    """
    methods = [
        MethodRuns([read_run(folder, label) for folder in folders], folders)
        for label, folders in folders_by_method
    ]
    if rate := parse_bit_rate(assumed_bandwidth or "none"):
        for run in (run for method in methods for run in method.runs):
            add_estimated_transfer_time(run, rate)
    add_time_to_baseline_loss(methods)
    different = []
    notes = significance.add_intervals_and_p_values(methods)
    for method in methods[1:]:
        for run, baseline in pair_by_seed(method, methods[0]):
            different += list_setup_mismatches(baseline, run)
        seeds, expected = (each.get_values_per_seed("seed") for each in (method, methods[0]))
        if method.runs[0].was_trained and max(len(seeds), len(expected)) > 1 and set(seeds) != set(expected):
            notes.append(f"{method.label} has the seeds {seeds}, and {methods[0].label} has {expected}")
    scored = [run for method in methods for run in method.runs if run.get("bleu") is not None]
    if lacking := ", ".join(dict.fromkeys(run.name for run in scored if run.get("meteor") is None)):
        notes.append(f"METEOR is missing for {lacking}: no WordNet was found; {advise_downloading_wordnet()}")
    conditions = Conditions(link=assumed_bandwidth or "none", computed_link=assumed_bandwidth)
    return MethodComparison(methods, list(dict.fromkeys(different)), list(dict.fromkeys(notes)), conditions)


def write_experiment_index(
    folder: Path, folders_by_method: Sequence[Group], conditions: Conditions, with_paper: bool
) -> None:
    """Write ``experiment.json``, which lists each method's run folders so that they can be compared again."""
    methods = [{"label": label, "runs": [run.name for run in runs]} for label, runs in folders_by_method]
    write_record(folder / INDEX, asdict(conditions) | {"with_paper": with_paper, "methods": methods})


def load_comparison(folders: Sequence[Path], join: bool = False) -> MethodComparison:
    """Compare run folders, the baseline first, or the runs in output folders of ``reproduce`` or ``demo``.

    Args:
        join: count run folders that differ only in their seed as one method, and take all finished runs
            of an output folder. The runs of several output folders are always joined.

    Raises:
        DataError: a folder holds no finished run.
    """
    folders = [folder.resolve() for folder in folders]
    if all((folder / INDEX).is_file() for folder in folders):
        return _load_experiments(folders, join)
    parent = os.path.commonpath([folder.parent for folder in folders])
    groups: list[Group] = [(os.path.relpath(folder, parent), [folder]) for folder in folders]
    conditions = _find_conditions(folders)
    comparison = compare_run_folders(join_seeds(groups) if join else groups, conditions.computed_link)
    return replace(comparison, conditions=conditions)


def _find_conditions(folders: Sequence[Path]) -> Conditions:
    """Return the conditions of run folders, if one experiment's index lists them all."""
    with suppress(DataError):
        conditions, _, groups = _read_index(folders[0].parent)
        if set(folders) <= {folder for _, runs in groups for folder in runs}:
            return conditions
    return Conditions()


def _load_experiments(folders: Sequence[Path], with_unlisted_runs: bool) -> MethodComparison:
    setup, with_paper, groups = _read_index(folders[0])
    for folder in folders[1:]:
        other, _, more = _read_index(folder)
        if (other.about, other.link) != (setup.about, setup.link):
            raise DataError(
                f"{str(folder)!r} holds runs of {other.about!r}",
                f"expected {setup.about!r}, as in {str(folders[0])!r}, for one report",
                "report each folder by itself, or name the run folders in them",
            )
        groups = join_seeds([*groups, *more])
        setup = replace(setup, diverged=(*setup.diverged, *other.diverged))
    if with_unlisted_runs:  # the index lists only those of the job that ended last
        finished = sorted(path.parent for folder in folders for path in folder.glob("*/summary.json"))
        groups = join_seeds([*groups, *((run.name, [run]) for run in finished)])
    return replace(compare_run_folders(groups, setup.computed_link), conditions=setup, with_paper=with_paper)


def _read_index(folder: Path) -> tuple[Conditions, bool, list[Group]]:
    """Return an experiment's conditions, whether it shows the paper's results, and its run folders."""
    try:
        stored = json.loads((folder / INDEX).read_text(encoding="utf-8"))
        index = upgrade_experiment_index(stored, folder / INDEX)
        methods = index["methods"]
        groups: list[Group] = [(each["label"], [folder / run for run in each["runs"]]) for each in methods]
        diverged = tuple(index["diverged"])
        conditions = Conditions(index["about"], index["link"], index["computed_link"], diverged)
        return conditions, index["with_paper"], groups
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"{str(folder / INDEX)!r} cannot be read ({type(error).__name__}: {error})",
            "expected the list of runs that `hf-decentral reproduce` wrote",
            "repeat that command, or name the run folders themselves",
        ) from error
