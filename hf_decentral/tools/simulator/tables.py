"""Group the runs of a sweep by their settings, and summarize them in tables."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from statistics import fmean, median, stdev
from typing import Any, NamedTuple

from rich.table import Table

Runs = Sequence[Mapping[str, Any]]  # results of ``SimulationResult.as_dict()``


class RunsAcrossSeeds(NamedTuple):
    """Runs that differ only in their seed, with the settings that they share."""

    algorithm: str
    topology: str
    workers: int
    skew: float | None
    lr: float
    runs: Runs


def group_runs_across_seeds(runs: Runs) -> list[RunsAcrossSeeds]:
    """Group runs that differ only in their seed, in order of first appearance."""
    groups: dict[tuple[Any, ...], list[Mapping[str, Any]]] = {}
    for run in runs:
        groups.setdefault(tuple(run[name] for name in RunsAcrossSeeds._fields[:-1]), []).append(run)
    return [RunsAcrossSeeds._make((*shared, own)) for shared, own in groups.items()]


def select_runs_with_finite_loss(runs: Runs) -> Runs:
    """Return the runs that ended with a finite loss."""
    return [run for run in runs if run["loss"] is not None]


def get_final_metric(run: Mapping[str, Any], key: str) -> float | None:
    """Return the value of ``key`` in a run's last measurement, or None."""
    value: float | None = run["points"][-1].get(key) if run["points"] else None
    return value


def compute_excess_loss(run: Mapping[str, Any], loss: float | None) -> float | None:
    """Return ``loss`` minus the lowest possible loss of the run's problem; None if either is unknown."""
    optimum = run.get("optimum")
    return None if loss is None or optimum is None else loss - float(optimum)


def format_data_skew(skew: float | None) -> str:
    """Format a data skew (a Dirichlet alpha) as the flag ``--skew`` takes it; None becomes ``iid``."""
    return "iid" if skew is None else f"{skew:g}"


def format_mean_std(values: Sequence[float | None]) -> str:
    """Format the mean and the sample standard deviation of the values that are not None."""
    known = [value for value in values if value is not None]
    if len(known) < 2:
        return f"{known[0]:.4g}" if known else "not finite"
    return f"{fmean(known):.4g} ± {stdev(known):.2g}"


def _make_median_formatter(metric: str, format_spec: str, scale: float = 1) -> Callable[[Runs], str]:
    """Return a function that formats one table cell: the median of the metric ``metric`` over a list of runs.

    The metric is read from a run's top-level fields, or else from its last measurement.
    """

    def format_median(runs: Runs) -> str:
        known = [run.get(metric, get_final_metric(run, metric)) for run in runs]
        known = [value for value in known if value is not None]
        return f"{median(known) * scale:{format_spec}}" if known else ""

    return format_median


# Each column's heading, and the function that formats a group's runs with a finite loss.
_COLUMNS: Mapping[str, Callable[[Runs], str]] = {
    "loss": lambda runs: format_mean_std([run["loss"] for run in runs]),
    "above optimum": lambda runs: format_mean_std([compute_excess_loss(run, run["loss"]) for run in runs]),
    "accuracy": lambda runs: format_mean_std([get_final_metric(run, "accuracy") for run in runs]),
    "consensus": _make_median_formatter("consensus_distance", ".3g"),
    "sent, MB": _make_median_formatter("sent_bytes", ",.4g", 1e-6),
    "virtual s": _make_median_formatter("seconds", ".4g"),
    "sharpness": _make_median_formatter("sharpness", ".3g"),
    "effective lr": _make_median_formatter("effective_lr", ".3g"),
    "skipped": _make_median_formatter("skipped", ".3g"),
    "step, ms": _make_median_formatter("step_seconds", ".3g", 1e3),
}


def build_results_table(runs: Runs, title: str, num_seeds: int) -> Table:
    """Return a table of a sweep's final metrics, with one row for the runs that differ only in seed. Empty
    columns are omitted.

    Args:
        num_seeds: the number of requested seeds. If some runs diverged, the row says so and shows the values
            of the others.
    """
    groups = [
        group._replace(runs=select_runs_with_finite_loss(group.runs))
        for group in group_runs_across_seeds(runs)
    ]
    diverged = any(len(group.runs) < num_seeds for group in groups)
    skewed = len({group.skew for group in groups}) > 1
    empty = {
        "above optimum": any(run.get("optimum") is None for run in runs),
        "accuracy": all(get_final_metric(run, "accuracy") is None for run in runs),
        "virtual s": all(get_final_metric(run, "seconds") is None for run in runs),
        "sharpness": all(get_final_metric(run, "sharpness") is None for run in runs),
        "effective lr": all(get_final_metric(run, "effective_lr") is None for run in runs),
        "skipped": not any(run["skipped"] for run in runs),
    }
    columns = {heading: text for heading, text in _COLUMNS.items() if not empty.get(heading)}
    caption = "seeds: runs that ended with a finite loss; the other columns cover only these"
    table = Table(header_style="bold", title=title, caption=caption if diverged else None)
    table.add_column("algorithm", no_wrap=True)
    table.add_column("topology", overflow="fold")
    headings = ["workers"]
    if skewed:
        headings.append("skew")
    headings.append("lr")
    if diverged:
        headings.append("seeds")
    for heading in (*headings, *columns):
        table.add_column(heading, justify="right")
    for group in groups:
        cells = [group.algorithm, group.topology, str(group.workers)]
        if skewed:
            cells.append(format_data_skew(group.skew))
        cells.append(f"{group.lr:g}")
        if diverged:
            cells.append(f"{len(group.runs)} of {num_seeds}")
        table.add_row(*cells, *(text(group.runs) for text in columns.values()))
    return table


def build_failures_table(failed_runs: Runs) -> Table:
    """Return a table of the runs that failed, with a row for each distinct error."""
    table = Table("algorithm", "topology", header_style="bold", title="could not run")
    for heading in ("workers", "skew", "seed"):
        table.add_column(heading, justify="right")
    table.add_column("why", overflow="fold", ratio=1)
    rows: dict[str, list[tuple[Any, ...]]] = {}
    for run in failed_runs:
        seed = "all" if run["seed"] is None else run["seed"]
        cells = (run["algorithm"], run["topology"], run["workers"], format_data_skew(run["skew"]), seed)
        rows.setdefault(" ".join(str(run["reason"]).split()), []).append(cells)
    for reason, cells_of_runs in rows.items():
        columns = zip(*cells_of_runs, strict=True)
        table.add_row(*(", ".join(map(str, dict.fromkeys(column))) for column in columns), reason)
    return table
