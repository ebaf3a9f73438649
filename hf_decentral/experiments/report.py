"""Build a comparison from run folders, and print, plot or serialize it."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console

from hf_decentral.errors import DataError
from hf_decentral.experiments import paper, plots, tables
from hf_decentral.experiments.compare import (
    add_estimated_transfer_time,
    add_time_to_baseline_loss,
    describe_equivalent_gpu_cluster,
    describe_methods_vs_baseline,
    list_setup_mismatches,
)
from hf_decentral.experiments.results import MethodRuns, read_run
from hf_decentral.experiments.significance import RESAMPLES, add_p_values
from hf_decentral.timing.units import parse_bit_rate
from hf_decentral.utils.files import write_json

INDEX = "experiment.json"
Group = tuple[str, Sequence[Path]]
"""A method's label, and its run folder for each seed."""


@dataclass
class MethodComparison:
    """The results of several methods on one task, with the baseline first.

    Attributes:
        mismatches: warnings about runs whose model, tokenizer or data differ from the baseline's.
        notes: the reasons why a metric or significance test is missing.
        computed_link: the bandwidth used to estimate times from the bytes sent; None if times were measured.
        about: a description of the setup that all runs share.
        with_paper: whether the paper's published results are shown too.
        link: the emulated or assumed rate of each worker's link.
    """

    methods: list[MethodRuns]
    mismatches: list[str]
    notes: list[str]
    computed_link: str | None = None
    about: str = ""
    with_paper: bool = False
    link: str = "none"

    @property
    def equivalent_gpu_cluster_note(self) -> str | None:
        """A sentence that names the GPU cluster and bandwidth with the same ratio of communication to compute
        as this experiment; None if that does not apply.
        """
        rate = parse_bit_rate(self.link)
        return describe_equivalent_gpu_cluster(self.methods[0], rate) if rate else None

    def print_tables(self, console: Console) -> None:
        """Print tables, conclusions and warnings."""
        computed = self.computed_link is not None
        console.print(tables.build_comparison_table(self.methods, computed))
        lines = describe_methods_vs_baseline(self.methods)
        if self.equivalent_gpu_cluster_note:
            lines.append(self.equivalent_gpu_cluster_note)
        if any(method.get_values_per_seed("bleu_p_value") for method in self.methods):
            lines.append(f"p: paired bootstrap, {RESAMPLES:,} resamples, per seed; below 0.05 is significant")
        if computed:
            lines.append(
                "Times are computed, not measured: the time on loopback plus the counted bytes at "
                f"{self.computed_link}, without overlap"
            )
        lines += [f"Warning: {text}, so they are not a comparison of methods" for text in self.mismatches]
        for line in (*lines, *(f"Note: {note}" for note in self.notes)):
            console.out(f"{line}.", highlight=False)
        if self.with_paper and paper.match_published_results(self.methods):
            console.print(tables.build_paper_comparison_table(self.methods, computed))
            differences = paper.list_differences_from_paper(self.methods[0].runs[0])
            console.out(f"* {paper.SOURCE}. What differs here:", *differences, sep="\n  ", highlight=False)

    def plot(self, path: Path) -> None:
        """Plot the methods' validation loss curves into an image file."""
        parameters = self.methods[0].runs[0].get("parameters")
        setup = f"{self.about}; {parameters:,} parameters" if self.about and parameters else self.about
        about = "\n".join(filter(None, (setup, self.equivalent_gpu_cluster_note)))
        if self.mismatches:
            about = "Warning: these runs differ in model, tokenizer or data"
        plots.plot_comparison(self.methods, path, about, estimated_times=self.computed_link is not None)

    def as_dict(self) -> dict[str, Any]:
        """Return the comparison as a JSON-serializable dict."""
        content: dict[str, Any] = {
            "about": self.about,
            "times": "computed" if self.computed_link else "measured",
            "verdict": describe_methods_vs_baseline(self.methods),
            "similar_cluster": self.equivalent_gpu_cluster_note,
            "warnings": [*self.mismatches, *self.notes],
            "methods": [_collect_metric_statistics(method) for method in self.methods],
            "runs": [run.summary for method in self.methods for run in method.runs],
        }
        if self.with_paper:
            content["paper"] = {
                "source": paper.SOURCE,
                "figures": [figure._asdict() for _, figure in paper.match_published_results(self.methods)],
                "differences": paper.list_differences_from_paper(self.methods[0].runs[0]),
            }
        return content


def _collect_metric_statistics(method_runs: MethodRuns) -> dict[str, Any]:
    """Return the mean, standard deviation and per-seed values of a method's metrics."""
    content: dict[str, Any] = {"label": method_runs.label}
    for key, row in tables.ROWS.items():
        values = [run.get(key) for run in method_runs.runs]
        if row.averaged:
            content[key] = {"mean": method_runs.mean(key), "sd": method_runs.std(key), "values": values}
        elif key.endswith("p_value") or key == "seed":
            content[key] = values
    return content


def compare_run_folders(
    folders_by_method: Sequence[Group], assumed_bandwidth: str | None = None
) -> MethodComparison:
    """Read each method's run folders, and return their comparison with the first method (the baseline), seed
    by seed.
    """
    methods = [
        MethodRuns([read_run(folder, label) for folder in folders]) for label, folders in folders_by_method
    ]
    if rate := parse_bit_rate(assumed_bandwidth or "none"):
        for run in (run for method in methods for run in method.runs):
            add_estimated_transfer_time(run, rate)
    add_time_to_baseline_loss(methods)
    different, notes = [], []
    for method, (_, folders) in zip(methods[1:], folders_by_method[1:], strict=True):
        pairs = zip(method.runs, folders, methods[0].runs, folders_by_method[0][1], strict=False)
        for run, folder, baseline, baseline_folder in pairs:
            different += list_setup_mismatches(baseline, run)
            if run.get("bleu") is not None and baseline.get("bleu") is not None:
                notes += add_p_values(run, folder, baseline_folder)
    scored = [run for method in methods for run in method.runs if run.get("bleu") is not None]
    if lacking := ", ".join(dict.fromkeys(run.label for run in scored if run.get("meteor") is None)):
        notes.append(
            f"METEOR is missing for {lacking}: no WordNet was found (python -m nltk.downloader wordnet)"
        )
    return MethodComparison(
        methods, list(dict.fromkeys(different)), list(dict.fromkeys(notes)), assumed_bandwidth
    )


def write_experiment_index(
    folder: Path,
    folders_by_method: Sequence[Group],
    *,
    about: str,
    link: str,
    computed: bool,
    with_paper: bool,
) -> None:
    """Write ``experiment.json``, which lists each method's run folders so that they can be compared again
    later.
    """
    methods = [{"label": label, "runs": [run.name for run in runs]} for label, runs in folders_by_method]
    links = {"link": link, "computed_link": link if computed else None}
    write_json(folder / INDEX, {"about": about, **links, "with_paper": with_paper, "methods": methods})


def load_comparison(folders: Sequence[Path]) -> MethodComparison:
    """Compare run folders, the baseline first, or the runs in one output folder of ``reproduce`` or ``demo``.

    Raises:
        DataError: a folder holds no finished run.
    """
    folders = [folder.resolve() for folder in folders]
    if len(folders) == 1 and (folders[0] / INDEX).is_file():
        return _load_experiment(folders[0])
    parent = os.path.commonpath([folder.parent for folder in folders])
    return compare_run_folders([(os.path.relpath(folder, parent), [folder]) for folder in folders])


def _load_experiment(folder: Path) -> MethodComparison:
    try:
        index = json.loads((folder / INDEX).read_text(encoding="utf-8"))
        groups = [(method["label"], [folder / run for run in method["runs"]]) for method in index["methods"]]
        link, about, with_paper = index["computed_link"], index["about"], index["with_paper"]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"{str(folder / INDEX)!r} cannot be read ({type(error).__name__}: {error})",
            "expected the list of runs that `hf-decentral reproduce` wrote",
            "repeat that command, or name the run folders themselves",
        ) from error
    comparison = compare_run_folders(groups, link)
    comparison.about, comparison.with_paper = about, with_paper
    comparison.link = index.get("link", link or "none")  # earlier releases recorded only a computed link
    return comparison
