"""``hf-decentral topology``: see who averages with whom, and how fast workers agree, before a run is
started.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean, mean
from typing import Any

import typer
from rich import box
from rich.progress import track
from rich.table import Table

from hf_decentral import pictures
from hf_decentral.cli.app import add, argument, console, errors, flag
from hf_decentral.cli.topology_files import read
from hf_decentral.cli.values import blind, check_topologies, hosts_of, whole_numbers
from hf_decentral.errors import SettingsError, TopologyError, get_expectation, out_of_range
from hf_decentral.files import write_json
from hf_decentral.topology import TABLE, Round, Spectrum, Topology, build, names, spectrum
from hf_decentral.topology.base import group_by_host
from hf_decentral.topology.shards import find_sharded_rounds
from hf_decentral.topology.spectrum import (
    MOST_ROUNDS,
    count_mean_sent,
    count_sent,
    measure_contraction,
    measure_mixing,
)

_MOST_PANELS = 12
_ALL_EDGES = 16  # members up to which a group is drawn with the line of every pair
_MOST_WORKERS = 128  # the spectrum of larger matrices takes minutes
_FIRST = 8  # rounds that are printed where ever new ones come
FACTOR = 1e6  # by which ``speed`` makes the consensus distance smaller

Point = tuple[float, float]
Segment = tuple[Point, Point]


@dataclass(frozen=True)
class List:
    """All topologies, one line each."""

    json: Path | None = flag(None, "Write the result there as JSON.")

    def run(self) -> None:
        """Show them."""
        summaries = {name: row.summary for name, row in sorted(TABLE.items())}
        table = Table("name", "what it is")
        for row in summaries.items():
            table.add_row(*row)
        console.print(table)
        write_json(self.json, {"topologies": summaries})


@dataclass(frozen=True)
class Show:
    """The rounds of a topology, how fast it mixes, what it sends, and which learning rate it allows.

    For example: hf-decentral topology show aer -n 16 --hosts 4 --png aer.png

    --matrix shows weights of your own: a square matrix, or several of them, in a .json, .csv, .npy or .pt
    file; or the Metropolis-Hastings weights of a graph, two workers a line in an .edgelist file.

    {i,j}: these workers take their mean. i <- j (0.5): worker i hears worker j with weight 0.5; the rest is
    the weight of its own parameters. P is the size of the model's parameters.

    Learning rates are the largest that stay stable on a quadratic when workers average while they compute
    (the default order). Compared with topology complete, a ring bears 2/3 of its rate, and stock DDP
    (All-Reduce) twice as much.
    """

    name: str | None = argument("A name from `hf-decentral topology list`.", None)
    workers: int | None = flag(None, "Number of workers.", short="-n", show_default="8")
    hosts: str | None = flag(
        None, "Number of hosts, or workers of each: 4,4,2. Default: one worker per host.", metavar="N|LIST"
    )
    matrix: Path | None = flag(None, "Weights or edges of your own, in place of NAME.")
    png: Path | None = flag(None, "Draw the rounds there.")
    json: Path | None = flag(None, "Write the result there as JSON.")

    def run(self) -> None:
        """Print, draw and write one topology."""
        topology = self._topology()
        numbers = spectrum(topology) if topology.workers <= _MOST_WORKERS else None
        content = facts(topology, numbers)
        console.print(_rounds(topology))
        console.print("\n".join(sentences(topology, numbers)), soft_wrap=True)
        if self.name is not None and self.hosts is not None:
            console.print(self._placed(self.name, topology.workers), soft_wrap=True)
        if self.png is not None:
            picture(topology, self.png)
        write_json(self.json, content)

    def _topology(self) -> Topology:
        if (self.name is None) == (self.matrix is None):
            raise SettingsError(
                "no topology was given"
                if self.name is None
                else f"both {self.name!r} and --matrix were given",
                "expected a name, or a file with weights as --matrix",
                "`hf-decentral topology list` shows the names",
            )
        if self.matrix is not None:
            if self.hosts is not None:
                advice = "weights do not ask for hosts"
                raise out_of_range("--hosts", self.hosts, "nothing beside --matrix", advice)
            return read(self.matrix, self.workers)
        workers = 8 if self.workers is None else self.workers
        return build(str(self.name), workers, hosts_of(self.hosts, workers) if workers > 0 else None)

    def _placed(self, name: str, workers: int) -> str:
        """Which workers share a host, and whether that matters."""
        hosts = hosts_of(self.hosts, workers)
        groups = group_by_host(workers, hosts)
        shown = ", ".join("{" + ",".join(map(str, group)) + "}" for group in groups[:_FIRST])
        more = ", ..." if len(groups) > _FIRST else ""
        return f"hosts: {shown}{more}" + (
            f"; {name} does not depend on them" if blind(name, workers, hosts) else ""
        )


@dataclass(frozen=True)
class Speed:
    """Rounds that make the consensus distance a million times smaller, from random numbers.

    For example: hf-decentral topology speed -n 8,64 --png speed.png ring 'base_graph(2)'

    Exact means that nothing of the distance is left. Random topologies show the median of five draws. Slow
    topologies are computed from eigenvalues if possible. Seeds are 0.
    """

    topologies: list[str] | None = argument("Topology names. Default: all.", None, metavar="[NAME]...")
    workers: str = flag("8,16,25,64,1000", "Numbers of workers.", short="-n", metavar="LIST")
    png: Path | None = flag(None, "Draw the table there.")
    json: Path | None = flag(None, "Write the result there as JSON.")

    def run(self) -> None:
        """Measure each topology with each number of workers."""
        counts = whole_numbers("--workers", self.workers, 1, "write for example 8,16,25")
        typed = self.topologies or names()
        check_topologies(typed)
        cells = [(name, count) for name in typed for count in counts]
        shown = track(cells, "rounds", console=errors, transient=True, disable=not errors.is_terminal)
        rows = [measure(name, count) for name, count in shown]
        console.print(_speeds(rows, counts))
        if any(row["how"] == "eigenvalues" for row in rows):
            console.print("* computed from eigenvalues, not run")
        for row in rows:
            if row["reason"]:
                console.print(f"{row['topology']}, n = {row['workers']}: {row['reason']}", soft_wrap=True)
        if self.png is not None:
            _draw_speeds(rows, self.png)
        write_json(self.json, {"factor": FACTOR, "speeds": rows})


def register(app: typer.Typer) -> None:
    """Add the verb."""
    group = typer.Typer(
        help="Show who averages with whom, how fast workers agree, and what is sent.", no_args_is_help=True
    )
    app.add_typer(group, name="topology")
    add(group, "list", List)
    add(group, "show", Show)
    add(group, "speed", Speed)


def text(round: Round) -> str:
    """A round in words: ``{0,1}`` averages, ``0 <-> 2 (0.67)`` trades, ``i <- i-1 (0.5)`` hears."""
    if round.idle:
        return "no exchange"
    if round.groups is None and (shifts := _shifts(round)):
        return "each i <- " + ", ".join(f"i{shift:+d} ({weight:.3g})" for shift, weight in shifts)
    groups = round.groups or ()
    grouped = {worker for group in groups for worker in group}
    words = ["{" + ",".join(map(str, group)) + "}" for group in groups]
    idle = 0
    for i, row in enumerate(round.rows):
        senders = round.senders(i)
        if i in grouped:
            continue
        if not senders:
            idle += 1
        elif len(senders) > 1 or round.senders(senders[0]) != (i,):
            words.append(f"{i} <- " + ", ".join(f"{j} ({weight:.3g})" for j, weight in row if j != i))
        elif i < senders[0]:
            weight = dict(row)[senders[0]]
            words.append(f"{{{i},{senders[0]}}}" if weight == 0.5 else f"{i} <-> {senders[0]} ({weight:.3g})")
    return "  ".join(words) + (f"  ({idle} idle)" if idle else "")


_SIGNS = {
    "{": "{i,j}: these workers take their mean",
    " <- ": "i <- j (0.5): worker i hears worker j with weight 0.5; the rest is its own weight",
    " <-> ": "i <-> j (0.5): both hear each other with that weight",
}


def _shifts(round: Round) -> tuple[tuple[int, float], ...]:
    """``(shift, weight)`` where every worker hears the ones that far away on the circle, else nothing."""
    half = round.workers // 2
    rows = {
        tuple(sorted((half - (half + i - j) % round.workers, weight) for j, weight in row if j != i))
        for i, row in enumerate(round.rows)
    }
    return rows.pop() if len(rows) == 1 else ()


def picture(topology: Topology, path: Path) -> None:
    """Write one circle of workers for each round of a period (12 at most) as PNG."""
    rounds = topology.rounds()[:_MOST_PANELS]
    columns = min(4, len(rounds))
    lines = math.ceil(len(rounds) / columns)
    figure = pictures.figure(3 * columns, 3.2 * lines)
    panels = figure.subplots(lines, columns, squeeze=False).flat
    for step, axes in enumerate(panels):
        axes.set_axis_off()
        if step < len(rounds):
            axes.set_title(f"round {step}", fontsize=9)
            _circle(axes, rounds[step])
    figure.suptitle(f"{topology.name}, {topology.workers} workers")
    pictures.save(figure, path)


def _circle(axes: Any, round: Round) -> None:
    angles = [math.pi / 2 - 2 * math.pi * i / round.workers for i in range(round.workers)]
    places = [(math.cos(a), math.sin(a)) for a in angles]
    axes.set(xlim=(-1.3, 1.3), ylim=(-1.3, 1.3), aspect="equal")
    lines, arrows = _connections(round, places)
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


def _connections(round: Round, places: list[Point]) -> tuple[list[Segment], list[Segment]]:
    """Lines where both hear each other, arrows to the one who hears; a large group meets in its middle."""
    lines: list[Segment] = []
    arrows: list[Segment] = []
    for group in round.groups or ():
        if len(group) <= _ALL_EDGES:
            lines += itertools.combinations([places[i] for i in group], 2)
        else:
            middle = (fmean(places[i][0] for i in group), fmean(places[i][1] for i in group))
            lines += [(places[i], middle) for i in group]
    if round.groups is None:
        for i in range(round.workers):
            for j in round.senders(i):
                if i not in round.senders(j):
                    arrows.append((places[j], places[i]))
                elif i < j:
                    lines.append((places[i], places[j]))
    return lines, arrows


def facts(topology: Topology, numbers: Spectrum | None) -> dict[str, object]:
    """What is printed, as plain keys.

    A round is ``{"groups": ...}`` where it is a mean over each of them, else ``{"rows": ...}``: for each
    worker the ``[sender, weight]`` pairs that it sums. Values that describe a period are None if rounds are
    redrawn.
    """
    rounds = topology.rounds()
    period = None if topology.repeated() is None else numbers
    return {
        "topology": topology.name,
        "workers": topology.workers,
        "period": topology.period,
        "rounds": [
            {"rows": round.rows} if round.groups is None else {"groups": round.groups} for round in rounds
        ],
        "sent_multiple": count_mean_sent(topology, rounds),
        "exact_after": period and period.exact,
        "second_eigenvalue": period and period.second_eigenvalue,
        "spectral_gap": period and 1 - period.second_eigenvalue,
        "expected_contraction": measure_contraction(topology) if topology.repeated() is None else None,
        "contraction": period and period.contraction,
        "largest_stable_step": numbers and numbers.largest_stable_step,
    }


def _rounds(topology: Topology) -> Table:
    """The rounds in words; equal ones that follow each other are one line."""
    table = Table(
        "round", "who averages", "sent by a worker", title=f"{topology.name}, {topology.workers} workers"
    )
    shards = find_sharded_rounds(topology)
    rows = [
        (text(round), mean(count_sent(round, shards=shards.get(round.key)))) for round in _shown(topology)
    ]
    for (words, multiple), equal in itertools.groupby(range(len(rows)), rows.__getitem__):
        first, *others = equal
        table.add_row(f"{first}-{others[-1]}" if others else f"{first}", words, f"{multiple:.3g} P")
    return table


def _shown(topology: Topology) -> tuple[Round, ...]:
    return topology.rounds(_FIRST if topology.repeated() is None else None)


def sentences(topology: Topology, numbers: Spectrum | None) -> list[str]:
    """What is said below the rounds: signs, period, bytes, and what the spectrum says."""
    shown, repeats = _shown(topology), topology.repeated() is not None
    period = (
        f"none; these are the first {len(shown)} steps"
        if repeats
        else "none, every step has new random rounds"
    )
    multiple, words = count_mean_sent(topology, topology.rounds()), " ".join(map(text, shown))
    lines = [
        *(meaning for sign, meaning in _SIGNS.items() if sign in words),
        f"period: {_steps(topology.period) if topology.period else period}",
        f"sent by a worker: {multiple:.3g} P a step (P: the size of the parameters)",
    ]
    if not repeats:
        left = measure_contraction(topology)
        lines.append(f"mixing: a step leaves {left:.4g} of the squared consensus distance, on average")
    if numbers is None:
        return [*lines, f"mixing: computed for up to {_MOST_WORKERS} workers only"]
    if numbers.exact:
        lines.append(f"mixing: all workers hold the exact mean after {_steps(numbers.exact)}")
    elif repeats:  # of 64 rounds that were drawn the eigenvalue is an accident
        lines.append(
            f"mixing: a period leaves at most {numbers.contraction:.4g} of the consensus distance "
            f"(second eigenvalue {numbers.second_eigenvalue:.4g}, "
            f"spectral gap {1 - numbers.second_eigenvalue:.4g})"
        )
    if topology.workers > 1:
        most = f"{numbers.largest_stable_step:.3g}"
        lines.append(f"largest stable learning rate: {most} x that of topology complete (All-Reduce: 2 x)")
    if topology.least:
        lines.append(f"only in steps in which the consensus distance is {topology.least:g} or more")
    return lines


def _steps(count: int) -> str:
    return "1 step" if count == 1 else f"{count} steps"


def measure(topology: str, workers: int) -> dict[str, Any]:
    """One cell of the table of speeds, as plain keys; ``reason`` says why there are no rounds."""
    cell = {"topology": topology, "workers": workers}
    try:
        result = measure_mixing(build(topology, workers), FACTOR)
    except (SettingsError, TopologyError) as error:
        return {**cell, "rounds": None, "exact_after": None, "how": None, "reason": get_expectation(error)}
    return {
        **cell,
        **asdict(result),
        "reason": f"more than {MOST_ROUNDS:,} rounds" if result.rounds is None else None,
    }


def _speeds(rows: Sequence[dict[str, Any]], workers: Sequence[int]) -> Table:
    """One line a topology, one column a number of workers."""
    headings = ("topology", *(f"n={count}" for count in workers), "how")
    table = Table(box=box.SIMPLE, padding=(0, 1, 0, 0))
    for heading in headings:
        table.add_column(heading, no_wrap=True, justify="right" if heading.startswith("n=") else "left")
    for name, cells in itertools.groupby(rows, lambda row: row["topology"]):
        own = list(cells)
        ways = dict.fromkeys(row["how"] for row in own if row["how"] not in (None, "eigenvalues"))
        table.add_row(name, *map(_cell, own), ", ".join(ways))
    return table


def _cell(row: dict[str, Any]) -> str:
    if row["rounds"] is None:
        return "-"
    if row["exact_after"] is not None:
        return f"exact {row['exact_after']}"
    return f"{row['rounds']:,}" + ("*" if row["how"] == "eigenvalues" else "")


def _draw_speeds(rows: Sequence[dict[str, Any]], path: Path) -> None:
    """Rounds over workers, both logarithmic, one line a topology; exact ones are dashed."""
    figure = pictures.figure(8, 5)
    axes = figure.subplots()
    colours = pictures.colours(row["topology"] for row in rows)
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
    pictures.label_ends(axes, axes.lines, 8)
    pictures.save(figure, path)
