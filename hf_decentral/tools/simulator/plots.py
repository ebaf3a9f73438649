"""Plot the curves of a sweep: loss and other measurements against steps, bytes and time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hf_decentral.tools.simulator.tables import (
    Runs,
    RunsAcrossSeeds,
    compute_excess_loss,
    group_runs_across_seeds,
    select_runs_with_finite_loss,
)
from hf_decentral.utils import pictures


class PlotAxis(NamedTuple):
    """A measured quantity that can be plotted on an axis."""

    name: str  # in file names
    key: str  # of the value in a measurement
    label: str
    headroom: float = 1.0  # upper limit, in multiples of a typical curve's maximum; clips diverged runs


X_AXES = (
    PlotAxis("steps", "step", "optimizer steps"),
    PlotAxis("bytes", "sent_bytes", "MB sent by a worker"),
    PlotAxis("time", "seconds", "virtual seconds"),
)
Y_AXES = (
    PlotAxis("loss", "loss", "validation loss of the mean model", 2.0),
    PlotAxis("consensus", "consensus_distance", "consensus distance", 100.0),
    PlotAxis("accuracy", "accuracy", "validation accuracy of the mean model"),
    PlotAxis("sharpness", "sharpness", "mean loss of the workers above that of their mean", 100.0),
    PlotAxis("effective_lr", "effective_lr", "effective learning rate", 100.0),
)
_LINE_STYLES: tuple[Any, ...] = ("-", "--", ":", "-.", (0, (6, 1, 1, 1, 1, 1)), (0, (8, 3)))
# With more than 10 curves, only 6 get a colour and a label.
_MAX_LABELS = 10
_LABELS_IF_CROWDED = 6
_MAX_SEED_COUNT_NOTES = 3  # curves with diverged seeds that a panel's title lists
_LOG_Y_RATIO = 8  # the y axis is logarithmic if largest / smallest value exceeds this
_LOG_X_RATIO = 5  # the same for the total bytes of the curves, on the x axis
_NEGATIVE_TOLERANCE = 1e-5  # rounding may take a loss this far below its optimum, relative to the top
_MINOR_TICKS_RATIO = 100  # a logarithmic axis that spans less has ticks between the powers of ten
_MAX_DECADES = 6.0  # shown below the largest value of a logarithmic axis


class PlotCurve(NamedTuple):
    """One plotted curve: a metric's median, minimum and maximum over the seeds of a run, at each ``x``.

    ``seeds`` is the number of requested seeds.
    """

    group: RunsAcrossSeeds
    x: NDArray[np.float64]
    median: NDArray[np.float64]
    low: NDArray[np.float64]
    high: NDArray[np.float64]
    seeds: int


def plot_runs(runs: Runs, folder: Path, title: str, num_seeds: int) -> list[Path]:
    """Plot a sweep's metrics against steps, bytes and time, and return the paths of the PNG files.

    Each file has a subplot for every combination of data skew and number of workers.

    Args:
        folder: where to write ``loss_bytes.png`` and so on.
        num_seeds: the number of requested seeds. If some runs diverged, the panel says so and the curve shows
            the others.
    """
    known = all(run.get("optimum") is not None for run in runs)
    groups = group_runs_across_seeds([_subtract_optimum_from_losses(run) for run in runs] if known else runs)
    styles = _assign_line_styles(groups)
    written = []
    for y_axis in Y_AXES:
        if known and y_axis.key == "loss":
            y_axis = y_axis._replace(label="validation loss of the mean model above the optimum")
        for x_axis in X_AXES:
            drawn = (_compute_median_curve(group, x_axis.key, y_axis.key, num_seeds) for group in groups)
            curves = [curve for curve in drawn if curve is not None]
            if curves:
                path = folder / f"{y_axis.name}_{x_axis.name}.png"
                pictures.save_figure(_build_subplot_grid(curves, styles, x_axis, y_axis, title), path, "png")
                written.append(path)
    return written


def _subtract_optimum_from_losses(run: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a copy of the run with the problem's lowest possible loss subtracted from each validation
    loss.
    """
    return {
        **run,
        "points": [{**point, "loss": compute_excess_loss(run, point["loss"])} for point in run["points"]],
    }


def _compute_median_curve(group: RunsAcrossSeeds, x_key: str, y_key: str, num_seeds: int) -> PlotCurve | None:
    """Return the median curve of the metric ``y_key`` against ``x_key``, over runs that differ only in seed.

    Runs whose final loss is not finite are left out, provided that another run remains. Return None if there
    is no finite value to plot.
    """
    runs = select_runs_with_finite_loss(group.runs) or group.runs
    count = min(len(run["points"]) for run in runs)
    xs, ys = (
        np.array([[point.get(key) for point in run["points"][:count]] for run in runs], dtype=float)
        for key in (x_key, y_key)  # None becomes NaN
    )
    if not np.isfinite(xs + ys).any():
        return None
    return PlotCurve(group, np.median(xs, 0), np.median(ys, 0), ys.min(0), ys.max(0), num_seeds)


def find_common_topology(groups: Sequence[RunsAcrossSeeds]) -> str | None:
    """Return the topology that the plotted runs share, so that legend labels can omit it; None if there is no
    such topology.

    Some algorithms always use a topology of their own; these are ignored.
    """
    ran = {(group.algorithm, group.topology) for group in groups}
    times = Counter(topology for _, topology in ran).most_common(2)
    several = len({algorithm for algorithm, _ in ran}) < len(ran)
    return times[0][0] if len(times) == 1 or (not several and times[0][1] > times[1][1]) else None


def _make_curve_label(group: RunsAcrossSeeds, common_topology: str | None) -> str:
    """Return a curve's label: its algorithm, and its topology unless that is ``common_topology``."""
    return group.algorithm if group.topology == common_topology else f"{group.algorithm}, {group.topology}"


def _assign_line_styles(groups: Sequence[RunsAcrossSeeds]) -> dict[str, dict[str, Any]]:
    """Return the matplotlib line style for each curve's legend label.

    Colour shows the algorithm and dashes show the topology; with a single algorithm, colour shows the
    topology. In a crowded plot, only the best-known methods get a colour and the rest are grey.
    """
    common = find_common_topology(groups)
    topologies = list(dict.fromkeys(group.topology for group in groups))
    several = len({group.algorithm for group in groups}) > 1
    colours = pictures.assign_colours(group.algorithm if several else group.topology for group in groups)
    styles = {}
    for name, colour in colours.items():
        for group in groups:
            if name == (group.algorithm if several else group.topology):
                dash = _LINE_STYLES[topologies.index(group.topology) % len(_LINE_STYLES)] if several else "-"
                styles[_make_curve_label(group, common)] = {
                    "color": colour,
                    "linestyle": dash,
                    "linewidth": 1.4,
                }
    if len(styles) > _MAX_LABELS:
        for label in list(styles)[_LABELS_IF_CROWDED:]:
            styles[label] = {"color": pictures.GREY, "linestyle": "-", "linewidth": 0.8, "zorder": 1}
    return styles


def _build_subplot_grid(
    curves: Sequence[PlotCurve],
    styles: Mapping[str, dict[str, Any]],
    x_axis: PlotAxis,
    y_axis: PlotAxis,
    title: str,
) -> Any:
    """Build a grid of plots with a column for each data skew, and a row for each number of workers."""
    skews = list(dict.fromkeys(curve.group.skew for curve in curves))
    worker_counts = list(dict.fromkeys(curve.group.workers for curve in curves))
    common = find_common_topology([curve.group for curve in curves])
    figure = pictures.create_figure(6 * len(skews), 3.4 * len(worker_counts) + 0.8)
    panels = figure.subplots(len(worker_counts), len(skews), squeeze=False, sharex=True, sharey=True)
    for curve in curves:
        axes = panels[worker_counts.index(curve.group.workers)][skews.index(curve.group.skew)]
        label = _make_curve_label(curve.group, common)
        axes.plot(curve.x, curve.median, label=label, **styles[label])
        colour = styles[label]["color"]
        if len(curve.group.runs) > 1 and colour != pictures.GREY:
            axes.fill_between(curve.x, curve.low, curve.high, color=colour, alpha=0.15, linewidth=0)
    for row, workers in enumerate(worker_counts):
        for column, skew in enumerate(skews):
            own = [c for c in curves if (c.group.workers, c.group.skew) == (workers, skew)]
            shards = "random shards" if skew is None else f"skewed shards (Dirichlet {skew:g})"
            heading = f"{workers} workers, {shards}{_format_diverged_seeds_note(own, common)}"
            panels[row][column].set_title(heading, fontsize=10)
        panels[row][0].set_ylabel(y_axis.label)
    for axes in panels[-1]:
        axes.set_xlabel(x_axis.label)
    _set_axis_scales(panels[0][0], curves, x_axis, y_axis)
    for axes in panels.flat:
        pictures.label_line_ends(axes, [line for line in axes.lines if line.get_color() != pictures.GREY], 8)
    title += f", {common}" if common else ""
    if (seeds := curves[0].seeds) > 1:
        title += f"\nline: median of {seeds} seeds, band: all of them"
    if len(styles) > _MAX_LABELS:
        title += f"\ngrey: {len(styles) - _LABELS_IF_CROWDED} others"
    figure.suptitle(title, fontsize=10, x=0.01, horizontalalignment="left")
    return figure


def _format_diverged_seeds_note(curves: Sequence[PlotCurve], common_topology: str | None) -> str:
    """Return subplot title lines such as ``dadam: 2 of 3 seeds``, one for each curve on which only some seeds
    ended with a finite loss.
    """
    lines = []
    for curve in curves:
        count = len(select_runs_with_finite_loss(curve.group.runs))
        if count < curve.seeds:
            lines.append(
                f"\n{_make_curve_label(curve.group, common_topology)}: {count} of {curve.seeds} seeds"
            )
    note = "".join(lines[:_MAX_SEED_COUNT_NOTES])
    if len(lines) > _MAX_SEED_COUNT_NOTES:
        note += f"\n{len(lines) - _MAX_SEED_COUNT_NOTES} more with fewer seeds"
    return note


def _set_axis_scales(axes: Any, curves: Sequence[PlotCurve], x_axis: PlotAxis, y_axis: PlotAxis) -> None:
    """Choose linear or logarithmic scales for all panels, and limits that clip diverged runs."""
    xs = [curve.x[curve.x > 0] for curve in curves]
    ends = [x.max() for x in xs if x.size]
    if x_axis.key == "sent_bytes" and ends and max(ends) > _LOG_X_RATIO * min(ends):
        axes.set_xscale("log", nonpositive="mask")
        axes.set_xlim(min(x.min() for x in xs if x.size), max(ends))
    if x_axis.key == "sent_bytes":
        axes.xaxis.set_major_formatter(lambda x, _: f"{x / 1e6:g}")
    values = [known for curve in curves if (known := curve.median[np.isfinite(curve.median)]).size]
    least = min(map(np.min, values))
    most = max(map(np.max, values))
    top = min(most, y_axis.headroom * float(np.median([*map(np.max, values)])))
    positive = np.concatenate(values)
    positive = positive[(positive > 0) & (positive <= top)]
    if least >= -_NEGATIVE_TOLERANCE * top and positive.size and top > _LOG_Y_RATIO * positive.min():
        axes.set_yscale("log", nonpositive="mask")  # a curve that reaches zero ends there
        low = 0.7 * max(positive.min(), top * 10**-_MAX_DECADES)
        high = 1.4 * top
        if top < _MINOR_TICKS_RATIO * positive.min():  # powers of ten would be one tick or two
            ticks = [digit * 10.0**power for power in range(-9, 10) for digit in (1, 2, 5)]
            axes.set_yticks([tick for tick in ticks if low < tick < high])
            axes.yaxis.set_major_formatter("{x:g}")
            axes.yaxis.set_minor_formatter("")
        axes.set_ylim(low, high)
    elif top < most:
        axes.set_ylim(None, top)
