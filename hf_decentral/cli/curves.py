"""Finished simulations for a person: a table with a row for each setting, and curves as pictures."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from rich.table import Table

from hf_decentral import pictures
from hf_decentral.cli.values import skew_name

Runs = Sequence[Mapping[str, Any]]  # as ``Run.as_dict()`` gives them


class Group(NamedTuple):
    """Runs that differ in their seed only, as ``Run.as_dict()`` gives them, and what they have in common."""

    algorithm: str
    topology: str
    workers: int
    skew: float | None
    lr: float
    runs: Runs


def grouped(runs: Runs) -> list[Group]:
    """The runs by what they have in common, in the order of their first ones."""
    groups: dict[tuple[Any, ...], list[Mapping[str, Any]]] = {}
    for run in runs:
        groups.setdefault(tuple(run[name] for name in Group._fields[:-1]), []).append(run)
    return [Group._make((*shared, own)) for shared, own in groups.items()]


def finite(runs: Runs) -> Runs:
    """The runs that came to a finite loss."""
    return [run for run in runs if run["loss"] is not None]


def last(run: Mapping[str, Any], key: str) -> float | None:
    """What the last point of a run's curve has."""
    value: float | None = run["points"][-1].get(key) if run["points"] else None
    return value


def above(run: Mapping[str, Any], loss: float | None) -> float | None:
    """How far a loss of that run is above the optimum, where that is known."""
    optimum = run.get("optimum")
    return None if loss is None or optimum is None else loss - float(optimum)


def spread(values: Sequence[float | None]) -> str:
    """Mean and sample standard deviation."""
    known = [value for value in values if value is not None]
    if len(known) < 2:
        return f"{known[0]:.4g}" if known else "not finite"
    return f"{fmean(known):.4g} ± {stdev(known):.2g}"


def _middle(key: str, how: str, scale: float = 1) -> Callable[[Runs], str]:
    """The median over the seeds, as text; of their last points where a run has no such key itself."""

    def text(runs: Runs) -> str:
        known = [run.get(key, last(run, key)) for run in runs]
        known = [value for value in known if value is not None]
        return f"{median(known) * scale:{how}}" if known else ""

    return text


# Heading and text of the columns that are about the runs of a group with a finite loss.
_COLUMNS: Mapping[str, Callable[[Runs], str]] = {
    "loss": lambda runs: spread([run["loss"] for run in runs]),
    "above optimum": lambda runs: spread([above(run, run["loss"]) for run in runs]),
    "accuracy": lambda runs: spread([last(run, "accuracy") for run in runs]),
    "consensus": _middle("consensus_distance", ".3g"),
    "sent, MB": _middle("sent_bytes", ",.4g", 1e-6),
    "virtual s": _middle("seconds", ".4g"),
    "sharpness": _middle("sharpness", ".3g"),
    "effective lr": _middle("effective_lr", ".3g"),
    "skipped": _middle("skipped", ".3g"),
    "step, ms": _middle("step_seconds", ".3g", 1e3),
}


def table(runs: Runs, title: str, seeds: int) -> Table:
    """A row for each setting: values of the last point; columns of which no run tells are left out.

    Args:
        seeds: how many were asked for. Where a run did not come to a finite loss, the row says so and has the
            values of the others.
    """
    groups = [group._replace(runs=finite(group.runs)) for group in grouped(runs)]
    diverged = any(len(group.runs) < seeds for group in groups)
    skewed = len({group.skew for group in groups}) > 1
    empty = {
        "above optimum": any(run.get("optimum") is None for run in runs),
        "accuracy": all(last(run, "accuracy") is None for run in runs),
        "virtual s": all(last(run, "seconds") is None for run in runs),
        "sharpness": all(last(run, "sharpness") is None for run in runs),
        "effective lr": all(last(run, "effective_lr") is None for run in runs),
        "skipped": not any(run["skipped"] for run in runs),
    }
    columns = {heading: text for heading, text in _COLUMNS.items() if not empty.get(heading)}
    caption = "seeds: runs that ended with a finite loss; the other columns are about these"
    shown = Table(header_style="bold", title=title, caption=caption if diverged else None)
    shown.add_column("algorithm", no_wrap=True)
    shown.add_column("topology", overflow="fold")
    for heading in ("workers", *["skew"] * skewed, "lr", *["seeds"] * diverged, *columns):
        shown.add_column(heading, justify="right")
    for group in groups:
        cells = [group.algorithm, group.topology, str(group.workers)]
        cells += [skew_name(group.skew)] * skewed + [f"{group.lr:g}"]
        cells += [f"{len(group.runs)} of {seeds}"] * diverged
        shown.add_row(*cells, *(text(group.runs) for text in columns.values()))
    return shown


def refusals(refused: Runs) -> Table:
    """A row for each reason, with what could not run for it."""
    shown = Table("algorithm", "topology", header_style="bold", title="could not run")
    for heading in ("workers", "skew", "seed"):
        shown.add_column(heading, justify="right")
    shown.add_column("why", overflow="fold", ratio=1)
    rows: dict[str, list[tuple[Any, ...]]] = {}
    for run in refused:
        seed = "all" if run["seed"] is None else run["seed"]
        cells = (run["algorithm"], run["topology"], run["workers"], skew_name(run["skew"]), seed)
        rows.setdefault(" ".join(str(run["reason"]).split()), []).append(cells)
    for reason, cells_of_runs in rows.items():
        columns = zip(*cells_of_runs, strict=True)
        shown.add_row(*(", ".join(map(str, dict.fromkeys(column))) for column in columns), reason)
    return shown


class Axis(NamedTuple):
    """One quantity of a point."""

    word: str  # for names of files
    key: str  # in a point
    label: str
    shown: float = 1.0  # times the usual curve's largest value; a run that diverges leaves the picture


ACROSS = (
    Axis("steps", "step", "optimizer steps"),
    Axis("bytes", "sent_bytes", "MB sent by a worker"),
    Axis("time", "seconds", "virtual seconds"),
)
UP = (
    Axis("loss", "loss", "validation loss of the mean model", 2.0),
    Axis("consensus", "consensus_distance", "consensus distance", 100.0),
    Axis("accuracy", "accuracy", "validation accuracy of the mean model"),
    Axis("sharpness", "sharpness", "mean loss of the workers above that of their mean", 100.0),
    Axis("effective_lr", "effective_lr", "effective learning rate", 100.0),
)
DASHES: tuple[Any, ...] = ("-", "--", ":", "-.", (0, (6, 1, 1, 1, 1, 1)), (0, (8, 3)))
_CROWDED, _SHOWN = 10, 6  # of more curves than can be told apart only so many have a colour and a label
_DIVERGED = 3  # curves of which a panel says how many seeds they have
_LOGARITHMIC = 8  # ratio of the largest and the least value from which the axis is logarithmic
_FAR_APART = 5  # ratio of bytes from which their axis is logarithmic
_ROUNDING = 1e-5  # of a loss: so far below its optimum it may come
_FEW_TICKS = 100  # ratio up to which a logarithmic axis has ticks between the powers of ten
_DECADES = 6.0  # of a logarithmic axis that are shown below its largest value


class Curve(NamedTuple):
    """One line: ``[T]`` places, and the median, least and largest value over the seeds at each; ``seeds`` is
    how many were asked for.
    """

    group: Group
    across: NDArray[np.float64]
    median: NDArray[np.float64]
    low: NDArray[np.float64]
    high: NDArray[np.float64]
    seeds: int


def draw(runs: Runs, folder: Path, title: str, seeds: int) -> list[Path]:
    """Write a picture for each pair of quantities that the runs have; a panel for each skew and world size.

    Args:
        folder: where the pictures are put: ``loss_bytes.png`` and so on.
        seeds: how many were asked for. Where some did not come to a finite loss, the panel says so, and the
            curve is that of the others.
    """
    known = all(run.get("optimum") is not None for run in runs)
    groups = grouped([_above(run) for run in runs] if known else runs)
    styles = _styles(groups)
    written = []
    for up in UP:
        if known and up.key == "loss":
            up = up._replace(label="validation loss of the mean model above the optimum")
        for across in ACROSS:
            drawn = (_curve(group, across.key, up.key, seeds) for group in groups)
            curves = [curve for curve in drawn if curve is not None]
            if curves:
                path = folder / f"{up.word}_{across.word}.png"
                pictures.save(_picture(curves, styles, across, up, title), path, "png")
                written.append(path)
    return written


def _above(run: Mapping[str, Any]) -> Mapping[str, Any]:
    """The run with the optimum taken from each loss."""
    return {**run, "points": [{**point, "loss": above(run, point["loss"])} for point in run["points"]]}


def _curve(group: Group, across: str, up: str, seeds: int) -> Curve | None:
    """The curve over the seeds that came to a finite loss, or, where none did, over all as far as they came;
    None where there is nothing to show.
    """
    runs = finite(group.runs) or group.runs
    count = min(len(run["points"]) for run in runs)
    xs, ys = (
        np.array([[point.get(key) for point in run["points"][:count]] for run in runs], dtype=float)
        for key in (across, up)  # None becomes NaN
    )
    if not np.isfinite(xs + ys).any():
        return None
    return Curve(group, np.median(xs, 0), np.median(ys, 0), ys.min(0), ys.max(0), seeds)


def common_topology(groups: Sequence[Group]) -> str | None:
    """The topology on which all run that do not bring their own; None where there are several."""
    ran = {(group.algorithm, group.topology) for group in groups}
    times = Counter(topology for _, topology in ran).most_common(2)
    several = len({algorithm for algorithm, _ in ran}) < len(ran)
    return times[0][0] if len(times) == 1 or (not several and times[0][1] > times[1][1]) else None


def _label(group: Group, common: str | None) -> str:
    """What tells a curve from the others of its panel."""
    return group.algorithm if group.topology == common else f"{group.algorithm}, {group.topology}"


def _styles(groups: Sequence[Group]) -> dict[str, dict[str, Any]]:
    """How each label is drawn: a colour for the algorithm and a dash for the topology, or a colour for the
    topology where there is one algorithm. Of many only the best known ones are coloured.
    """
    common = common_topology(groups)
    topologies = list(dict.fromkeys(group.topology for group in groups))
    several = len({group.algorithm for group in groups}) > 1
    colours = pictures.colours(group.algorithm if several else group.topology for group in groups)
    styles = {}
    for name, colour in colours.items():
        for group in groups:
            if name == (group.algorithm if several else group.topology):
                dash = DASHES[topologies.index(group.topology) % len(DASHES)] if several else "-"
                styles[_label(group, common)] = {"color": colour, "linestyle": dash, "linewidth": 1.4}
    if len(styles) > _CROWDED:
        for label in list(styles)[_SHOWN:]:
            styles[label] = {"color": pictures.GREY, "linestyle": "-", "linewidth": 0.8, "zorder": 1}
    return styles


def _picture(
    curves: Sequence[Curve], styles: Mapping[str, dict[str, Any]], across: Axis, up: Axis, title: str
) -> Any:
    """A figure with a column of panels for each skew, and a row for each number of workers."""
    skews = list(dict.fromkeys(curve.group.skew for curve in curves))
    worlds = list(dict.fromkeys(curve.group.workers for curve in curves))
    common = common_topology([curve.group for curve in curves])
    figure = pictures.figure(6 * len(skews), 3.4 * len(worlds) + 0.8)
    panels = figure.subplots(len(worlds), len(skews), squeeze=False, sharex=True, sharey=True)
    for curve in curves:
        axes = panels[worlds.index(curve.group.workers)][skews.index(curve.group.skew)]
        label = _label(curve.group, common)
        _line(axes, curve, {"label": label, **styles[label]})
    for row, workers in enumerate(worlds):
        for column, skew in enumerate(skews):
            own = [c for c in curves if (c.group.workers, c.group.skew) == (workers, skew)]
            shards = "random shards" if skew is None else f"skewed shards (Dirichlet {skew:g})"
            heading = f"{workers} workers, {shards}{_diverged(own, common)}"
            panels[row][column].set_title(heading, fontsize=10)
        panels[row][0].set_ylabel(up.label)
    for axes in panels[-1]:
        axes.set_xlabel(across.label)
    _scale(panels[0][0], curves, across, up)
    for axes in panels.flat:
        pictures.label_ends(axes, [line for line in axes.lines if line.get_color() != pictures.GREY], 8)
    title += f", {common}" if common else ""
    if (seeds := curves[0].seeds) > 1:
        title += f"\nline: median of {seeds} seeds, band: all of them"
    if len(styles) > _CROWDED:
        title += f"\ngrey: {len(styles) - _SHOWN} others"
    figure.suptitle(title, fontsize=10, x=0.01, horizontalalignment="left")
    return figure


def _diverged(curves: Sequence[Curve], common: str | None) -> str:
    """A line for each curve that has fewer seeds than were asked for, as long as there are few."""
    left = [(_label(curve.group, common), len(finite(curve.group.runs)), curve.seeds) for curve in curves]
    lines = [f"\n{label}: {count} of {seeds} seeds" for label, count, seeds in left if count < seeds]
    more = f"\n{len(lines) - _DIVERGED} more with fewer seeds" if len(lines) > _DIVERGED else ""
    return "".join(lines[:_DIVERGED]) + more


def _line(axes: Any, curve: Curve, style: Mapping[str, Any]) -> None:
    """One curve with the band of its seeds; a grey one has none."""
    axes.plot(curve.across, curve.median, **style)
    if len(curve.group.runs) > 1 and style["color"] != pictures.GREY:
        band = {"color": style["color"], "alpha": 0.15, "linewidth": 0}
        axes.fill_between(curve.across, curve.low, curve.high, **band)


def _scale(axes: Any, curves: Sequence[Curve], across: Axis, up: Axis) -> None:
    """Choose linear or logarithmic axes, which all panels share; a run that diverges leaves the picture."""
    xs = [curve.across[curve.across > 0] for curve in curves]
    ends = [x.max() for x in xs if x.size]
    if across.key == "sent_bytes" and ends and max(ends) > _FAR_APART * min(ends):
        axes.set_xscale("log", nonpositive="mask")
        axes.set_xlim(min(x.min() for x in xs if x.size), max(ends))
    if across.key == "sent_bytes":
        axes.xaxis.set_major_formatter(lambda x, _: f"{x / 1e6:g}")
    values = [known for curve in curves if (known := curve.median[np.isfinite(curve.median)]).size]
    least, most = min(map(np.min, values)), max(map(np.max, values))
    top = min(most, up.shown * float(np.median([*map(np.max, values)])))
    positive = np.concatenate(values)
    positive = positive[(positive > 0) & (positive <= top)]
    if least >= -_ROUNDING * top and positive.size and top > _LOGARITHMIC * positive.min():
        axes.set_yscale("log", nonpositive="mask")  # a curve that comes to zero ends there
        low, high = 0.7 * max(positive.min(), top * 10**-_DECADES), 1.4 * top
        if top < _FEW_TICKS * positive.min():  # powers of ten would be one tick or two
            ticks = [digit * 10.0**power for power in range(-9, 10) for digit in (1, 2, 5)]
            axes.set_yticks([tick for tick in ticks if low < tick < high])
            axes.yaxis.set_major_formatter("{x:g}")
            axes.yaxis.set_minor_formatter("")
        axes.set_ylim(low, high)
    elif top < most:
        axes.set_ylim(None, top)
