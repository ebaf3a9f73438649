"""Plot the rounds of a topology, and how fast topologies reach consensus."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from hf_decentral.rounds import Round
from hf_decentral.topology.base import Topology
from hf_decentral.utils import pictures

_MAX_PANELS = 12
_MAX_CLIQUE_SIZE = 16  # larger groups are drawn as stars

Point = tuple[float, float]
Segment = tuple[Point, Point]


def plot_rounds(topology: Topology, path: Path) -> None:
    """Plot up to 12 rounds of a period to ``path``, each as a circle of workers."""
    rounds = topology.rounds()[:_MAX_PANELS]
    columns = min(4, len(rounds))
    lines = math.ceil(len(rounds) / columns)
    figure = pictures.create_figure(3 * columns, 3.2 * lines)
    figure.set_layout_engine("none")  # fixed margins fit these panels, and save drawing them twice
    margins = {"left": 0, "right": 1, "bottom": 0, "top": 1 - 0.17 / lines, "wspace": 0, "hspace": 0.12}
    panels = figure.subplots(lines, columns, squeeze=False, gridspec_kw=margins).flat
    for step, axes in enumerate(panels):
        axes.set_axis_off()
        if step < len(rounds):
            axes.set_title(f"round {step}", fontsize=9, y=1)  # finding y would lay out the hidden ticks
            _draw_round(axes, rounds[step])
    figure.suptitle(f"{topology.name}, {topology.workers} workers")
    pictures.save_figure(figure, path)


def _draw_round(axes: Any, round: Round) -> None:
    angles = [math.pi / 2 - 2 * math.pi * i / round.workers for i in range(round.workers)]
    places = [(math.cos(a), math.sin(a)) for a in angles]
    axes.set(xlim=(-1.3, 1.3), ylim=(-1.3, 1.3), aspect="equal")
    lines, arrows = _list_lines_and_arrows(round, places)
    if lines:  # one curve with gaps: thousands of lines would take minutes
        xs, ys = ([c for a, b in lines for c in (a[axis], b[axis], math.nan)] for axis in (0, 1))
        axes.plot(xs, ys, color="0.4", linewidth=0.8, zorder=1)
    if arrows:  # each from a tenth of the way to nine tenths, clear of the two workers
        tails = [[a[axis] + 0.1 * (b[axis] - a[axis]) for a, b in arrows] for axis in (0, 1)]
        moves = [[0.8 * (b[axis] - a[axis]) for a, b in arrows] for axis in (0, 1)]
        axes.quiver(*tails, *moves, color="0.4", angles="xy", scale_units="xy", scale=1, width=0.006)
    few = round.workers <= 64
    axes.scatter(*zip(*places, strict=True), s=90 if few else 8, color="C0", zorder=3)
    if few:
        for i, (x, y) in enumerate(places):
            axes.text(1.18 * x, 1.18 * y, str(i), ha="center", va="center", fontsize=7)


def _list_lines_and_arrows(round: Round, positions: list[Point]) -> tuple[list[Segment], list[Segment]]:
    """Return the segments that draw a round: lines for two-way links, and arrows for one-way links. Large
    averaging groups are drawn as stars.
    """
    lines: list[Segment] = []
    arrows: list[Segment] = []
    for group in round.groups or ():
        if len(group) <= _MAX_CLIQUE_SIZE:
            lines += itertools.combinations([positions[i] for i in group], 2)
        else:
            middle = (fmean(positions[i][0] for i in group), fmean(positions[i][1] for i in group))
            lines += [(positions[i], middle) for i in group]
    if round.groups is None:
        for i in range(round.workers):
            for j in round.get_in_neighbours(i):
                if i not in round.get_in_neighbours(j):
                    arrows.append((positions[j], positions[i]))
                elif i < j:
                    lines.append((positions[i], positions[j]))
    return lines, arrows


def plot_rounds_to_consensus(rows: Sequence[dict[str, Any]], path: Path) -> None:
    """Plot the rounds that each topology needs for consensus against the number of workers, on log axes.
    Topologies that reach the exact mean are dashed.
    """
    figure = pictures.create_figure(8, 5)
    axes = figure.subplots()
    colours = pictures.assign_colours(row["topology"] for row in rows)
    for number, (name, cells) in enumerate(itertools.groupby(rows, lambda row: row["topology"])):
        own = [row for row in cells if row["rounds"]]
        exact = bool(own) and all(row["exact_after"] is not None for row in own)
        axes.plot(
            [row["workers"] for row in own],
            [row["rounds"] for row in own],
            linestyle="--" if exact else "-",
            marker="osv^D"[number // 10 % 5],
            color=colours[name],
            label=name + (" (exact)" if exact else ""),
        )
    axes.set(xscale="log", yscale="log", xlabel="workers", ylabel="rounds to a millionth of the distance")
    pictures.label_line_ends(axes, axes.lines, 8)
    pictures.save_figure(figure, path)
