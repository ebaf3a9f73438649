"""Show the step times of runs with ``--time_only`` beside those of the paper's figure 6."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from hf_decentral.tools.experiments import paper_steps
from hf_decentral.tools.experiments.compare import format_mismatch
from hf_decentral.tools.experiments.conditions import Conditions
from hf_decentral.tools.experiments.paper_steps import FIGURE_6, METHODS, PublishedStepTimes
from hf_decentral.tools.experiments.plots import write_above
from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns
from hf_decentral.tools.experiments.tables import build_table
from hf_decentral.utils import pictures

# The figure does not name its model; the base model is assumed.
_WORKLOAD = {"model": None, "size": "base", "vocabulary_size": 37_120, "max_tokens": paper_steps.STEP_TOKENS}


def are_timings(methods: Sequence[MethodRuns]) -> bool:
    """Return whether all runs only timed their steps, and so have no losses to compare."""
    return all(run.get("time_only") for method in methods for run in method.runs)


@dataclass(frozen=True)
class StepTimes:
    """The step times of several methods, the baseline first.

    Attributes:
        mismatches: warnings about runs whose model or data differ from the baseline's.
    """

    methods: Sequence[MethodRuns]
    conditions: Conditions
    mismatches: Sequence[str] = ()

    @property
    def _baseline(self) -> FinishedRun:
        return self.methods[0].runs[0]

    def find_published_row(self) -> PublishedStepTimes | None:
        """Return the paper's row for the GPUs and the workload of all runs, if it has one."""
        rows = {
            None if _list_workload_differences(run) else paper_steps.find_row(*_get_hardware(run))
            for method in self.methods
            for run in method.runs
        }
        return rows.pop() if len(rows) == 1 else None

    def list_results(self) -> list[dict[str, Any]]:
        """Return each method's milliseconds a step, with the paper's if it used such GPUs."""
        row = self.find_published_row()
        results = []
        allows_speedups = not self.conditions.list_objections(self.methods)
        for method in self.methods:
            name = _find_published_method(method.runs[0])
            intervals = [seconds for run in method.runs for seconds in _list_interval_step_seconds(run)]
            seconds, baseline = (each.mean("step_seconds") or 0.0 for each in (method, self.methods[0]))
            results.append({
                "label": METHODS.get(name, method.runs[0].label),
                "method": name,
                "milliseconds": 1e3 * seconds,
                "interval_milliseconds": [1e3 * interval for interval in intervals],
                "speedup": baseline / seconds if seconds and allows_speedups else None,
                "published_milliseconds": row.get_milliseconds(name) if row and name in METHODS else None,
            })  # fmt: skip
        return results

    def list_notes(self) -> list[str]:
        """Return what was timed, and how far the published times compare with it."""
        run = self._baseline
        row = self.find_published_row()
        notes = [f"Setup: {self.conditions.about}."] if self.conditions.about else []
        notes += [
            f"Timed here: {run.get('steps'):,} steps of {run.get('max_tokens'):,} tokens, "
            f"{run.get('parameters'):,} parameters. A time is the median of the intervals after the warm-up."
        ]
        notes += [f"{text}." for text in self._list_caveats()]
        if differences := _list_workload_differences(run):
            notes.append(f"This is not the paper's workload: {'; '.join(differences)}.")
        if row is not None:
            notes.append(f"The paper's row has these GPUs, and {row.node.network}; your network may differ.")
        elif paper_steps.find_row(*_get_hardware(run)) is None:
            notes.append("No row of the paper has this hardware, so its times are no target for these runs.")
        return notes

    def _list_caveats(self) -> list[str]:
        caveats = self.conditions.list_caveats(self.methods)
        hardware = {_describe_hardware(each) for method in self.methods for each in method.runs}
        if len(hardware) > 1:
            caveats.append(f"Warning: the runs differ in hardware ({'; '.join(sorted(hardware))})")
        return [*caveats, *map(format_mismatch, self.mismatches)]

    def print_tables(self, console: Console) -> None:
        """Print the times of these runs, then all published ones."""
        console.print(self._build_result_table())
        console.print(_build_published_table(self.find_published_row()))
        console.out(*self.list_notes(), sep="\n", highlight=False)

    def _build_result_table(self) -> Table:
        row = self.find_published_row()
        source = "Computed" if self.conditions.computed_link else "Measured"
        title = f"{source}: {_describe_hardware(self._baseline)}"
        headings = ["method", "ms a step", "range", "speedup", *(["published ms"] if row else [])]
        cells = []
        for result in self.list_results():
            intervals = result["interval_milliseconds"]
            published = result["published_milliseconds"]
            cells.append([
                result["label"],
                f"{result['milliseconds']:,.1f}",
                f"{min(intervals):,.1f} to {max(intervals):,.1f}" if intervals else "",
                f"{result['speedup']:.2f}" if result["speedup"] else "",
                *([f"{published:.1f}" if published else ""] if row else []),
            ])  # fmt: skip
        return build_table(headings, cells, title)

    def plot(self, path: Path) -> None:
        """Draw a bar for each method, with a mark at the published time if the paper used such GPUs."""
        results = self.list_results()
        figure = pictures.create_figure(8, 1.5 + 0.45 * len(self.methods))
        axes = figure.subplots()
        places = range(len(results))
        colours = pictures.assign_colours(result["method"] for result in results)
        times = [result["milliseconds"] for result in results]
        bars = axes.barh(places, times, color=[colours[result["method"]] for result in results])
        axes.bar_label(bars, fmt="{:,.1f}", label_type="center", color="white")
        if row := self.find_published_row():
            published = [result["published_milliseconds"] for result in results]
            axes.plot(published, places, "k|", markersize=22, label=f"published ({row.node.network})")
            axes.legend()
        axes.set_yticks(places, [result["label"] for result in results])
        axes.invert_yaxis()
        time_label = "milliseconds a step"
        if self.conditions.computed_link:
            time_label += " (computed)"
        axes.set_xlabel(time_label)
        setup = self.conditions.about or _describe_hardware(self._baseline)
        write_above(figure, [f"Step times of {setup}"], self._list_caveats())
        pictures.save_figure(figure, path)

    def as_dict(self) -> dict[str, Any]:
        """Return the times, the published ones and the notes as a JSON-serializable dict."""
        match = self.find_published_row()
        rows = [
            {
                "gpu": row.node.gpu,
                "workers": row.workers,
                "machines": row.machines,
                "network": row.node.network,
                "milliseconds": dict(zip(METHODS, row.milliseconds, strict=True)),
                "has_these_gpus": row == match,
            }
            for row in FIGURE_6.values()
        ]
        return {
            "about": self.conditions.about,
            "times": "computed" if self.conditions.computed_link else "measured",
            "methods": self.list_results(),
            "notes": self.list_notes(),
            "paper": {"source": paper_steps.SOURCE, "step_tokens": paper_steps.STEP_TOKENS, "rows": rows},
            "runs": [run.summary for method in self.methods for run in method.runs],
        }


def _build_published_table(match: PublishedStepTimes | None) -> Table:
    title = f"Published: ms a step of {paper_steps.STEP_TOKENS:,} tokens"
    rows = list(FIGURE_6.values())
    cells = [[str(row.node), str(row.workers), *(f"{time:.1f}" for time in row.milliseconds)] for row in rows]
    table = build_table(["a node", "GPUs", *METHODS.values()], cells, title, paper_steps.SOURCE)
    if match is not None:
        table.rows[rows.index(match)].style = "bold"
    return table


def _find_published_method(run: FinishedRun) -> str:
    """Return a run's key in ``METHODS``, or else its topology and averaging."""
    name = run.topology_and_averaging
    if name == "one_peer_exponential+push_sum" and run.get("order") == "atc":
        return "sgp"
    # The paper's own methods overlap the exchange with the next gradient, as the default order does.
    return name if run.get("order") in (None, "awc") or name == "allreduce" else f"{name}, {run.get('order')}"


def _list_interval_step_seconds(run: FinishedRun) -> list[float]:
    """Return the seconds a step between each two log lines; the steps before the first one warm up."""
    points = dict(zip(*run.get_metric_curve("step", "seconds"), strict=True))
    return [(points[last] - points[first]) / (last - first) for first, last in pairwise(points)]


def _list_workload_differences(run: FinishedRun) -> list[str]:
    return [
        f"--{name} is {run.get(name)}" + (f", not {value}" if value else "")
        for name, value in _WORKLOAD.items()
        if run.get(name) != value
    ]


def _get_hardware(run: FinishedRun) -> tuple[list[str], int, int]:
    return run.get("devices"), run.get("workers"), run.get("machines")


def _describe_hardware(run: FinishedRun) -> str:
    devices, workers, machines = _get_hardware(run)
    where = "1 machine" if machines == 1 else f"{machines} machines"
    who = "1 worker" if workers == 1 else f"{workers} workers"
    return f"{who} ({', '.join(devices)}) on {where}"
