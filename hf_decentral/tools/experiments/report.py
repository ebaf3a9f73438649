"""Build a comparison from run folders, and print, plot or serialize it."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console

from hf_decentral.errors import DataError
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.tools.experiments import paper, plots, tables
from hf_decentral.tools.experiments.brief import BriefComparison
from hf_decentral.tools.experiments.compare import (
    add_estimated_transfer_time,
    add_time_to_baseline_loss,
    describe_equivalent_gpu_cluster,
    describe_methods_vs_baseline,
    list_setup_mismatches,
)
from hf_decentral.tools.experiments.headline import describe_gossip
from hf_decentral.tools.experiments.joining import Group, join_seeds
from hf_decentral.tools.experiments.results import MethodRuns, pair_by_seed, read_run
from hf_decentral.tools.experiments.significance import RESAMPLES, add_p_values
from hf_decentral.tools.experiments.step_times import StepTimes, are_timings
from hf_decentral.utils.files import write_json

INDEX = "experiment.json"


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

    @property
    def _step_times(self) -> StepTimes | None:
        """The comparison to show instead, if the runs only timed their steps."""
        if not are_timings(self.methods):
            return None
        return StepTimes(self.methods, self.computed_link, self.about, self.mismatches)

    def print_tables(self, console: Console, brief: bool = False) -> None:
        """Print tables, conclusions and warnings; with ``brief``, a short table and one conclusion."""
        if self._step_times:
            self._step_times.print_tables(console)
            return
        computed = self.computed_link is not None
        if brief:
            short = BriefComparison(self.methods)
            console.print(short.build_table(computed))
            lines = [short.describe_result()]
        else:
            console.print(tables.build_comparison_table(self.methods, computed))
            lines = self._list_conclusions()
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
            differences = self._list_differences_from_paper()
            console.out(f"* {paper.SOURCE}. What differs here:", *differences, sep="\n  ", highlight=False)
        if not brief and (headline := self._list_headline()):
            console.out("", *(f"{line}." for line in headline), sep="\n", highlight=False)

    def _list_headline(self) -> list[str]:
        """Return the sentences on gossip's result, unless the runs are no comparison of methods."""
        lines = [] if self.mismatches else describe_gossip(self.methods)
        return [*lines, "These times are computed"] if lines and self.computed_link else lines

    def _list_conclusions(self) -> list[str]:
        lines = describe_methods_vs_baseline(self.methods)
        if self.equivalent_gpu_cluster_note:
            lines.append(self.equivalent_gpu_cluster_note)
        if any(method.get_values_per_seed("bleu_p_value") for method in self.methods):
            lines.append(f"p: paired bootstrap, {RESAMPLES:,} resamples, per seed; below 0.05 is significant")
        return lines

    def _list_differences_from_paper(self) -> list[str]:
        baseline, *others = (method.runs[0] for method in self.methods)
        return paper.list_differences_from_paper(baseline, others)

    def plot(self, path: Path, brief: bool = False) -> None:
        """Plot the methods' validation loss curves into an image file; with ``brief``, only over time."""
        if self._step_times:
            self._step_times.plot(path)
            return
        parameters = self.methods[0].runs[0].get("parameters")
        about = f"{self.about}; {parameters:,} parameters" if self.about and parameters else self.about
        if not brief:
            about = "\n".join(filter(None, (about, self.equivalent_gpu_cluster_note)))
        if any(len(method.runs) > 1 for method in self.methods):
            about += (
                "\nDark lines: the first seed. Faint lines: the other seeds. Labels: means over the seeds."
            )
        if self.mismatches:
            about = "Warning: these runs differ in model, tokenizer or data"
        computed = self.computed_link is not None
        if brief:
            short = BriefComparison(self.methods)
            plots.plot_loss_over_time(short.methods, path, short.describe_result(), about, computed)
        else:
            plots.plot_comparison(self.methods, path, about, computed)

    def as_dict(self) -> dict[str, Any]:
        """Return the comparison as a JSON-serializable dict."""
        if self._step_times:
            return self._step_times.as_dict()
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
                "differences": self._list_differences_from_paper(),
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
    folder_of = {
        id(run): folder
        for method, (_, folders) in zip(methods, folders_by_method, strict=True)
        for run, folder in zip(method.runs, folders, strict=True)
    }
    for method in methods[1:]:
        for run, baseline in pair_by_seed(method, methods[0]):
            different += list_setup_mismatches(baseline, run)
            if run.get("bleu") is not None and baseline.get("bleu") is not None:
                notes += add_p_values(run, folder_of[id(run)], folder_of[id(baseline)])
        seeds, expected = (each.get_values_per_seed("seed") for each in (method, methods[0]))
        if method.runs[0].was_trained and max(len(seeds), len(expected)) > 1 and set(seeds) != set(expected):
            notes.append(f"{method.label} has the seeds {seeds}, and {methods[0].label} has {expected}")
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
    return compare_run_folders(join_seeds(groups) if join else groups)


class _Setup(NamedTuple):
    """What ``experiment.json`` says about all of its runs."""

    about: str
    link: str
    computed_link: str | None
    with_paper: bool


def _load_experiments(folders: Sequence[Path], with_unlisted_runs: bool) -> MethodComparison:
    setup, groups = _read_index(folders[0])
    for folder in folders[1:]:
        other, more = _read_index(folder)
        if (other.about, other.link) != (setup.about, setup.link):
            raise DataError(
                f"{str(folder)!r} holds runs of {other.about!r}",
                f"expected {setup.about!r}, as in {str(folders[0])!r}, for one report",
                "report each folder by itself, or name the run folders in them",
            )
        groups = join_seeds([*groups, *more])
    if with_unlisted_runs:  # the index lists only those of the job that ended last
        finished = sorted(path.parent for folder in folders for path in folder.glob("*/summary.json"))
        groups = join_seeds([*groups, *((run.name, [run]) for run in finished)])
    return replace(compare_run_folders(groups, setup.computed_link), **setup._asdict())


def _read_index(folder: Path) -> tuple[_Setup, list[Group]]:
    try:
        index = json.loads((folder / INDEX).read_text(encoding="utf-8"))
        methods, computed_link = index["methods"], index["computed_link"]
        link = index.get("link", computed_link or "none")  # earlier releases recorded only a computed link
        setup = _Setup(index["about"], link, computed_link, index["with_paper"])
        return setup, [(method["label"], [folder / run for run in method["runs"]]) for method in methods]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"{str(folder / INDEX)!r} cannot be read ({type(error).__name__}: {error})",
            "expected the list of runs that `hf-decentral reproduce` wrote",
            "repeat that command, or name the run folders themselves",
        ) from error
