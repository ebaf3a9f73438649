"""``hf-decentral topology``: show who averages with whom, and how fast workers reach consensus."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any

import typer
from rich import box
from rich.progress import track
from rich.table import Table

from hf_decentral.cli.app import add_command, console, errors
from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.job.config.flag_values import check_topology_spelling, parse_hosts_flag, parse_whole_numbers
from hf_decentral.job.config.options import option
from hf_decentral.tools.topologies.files import read_topology
from hf_decentral.tools.topologies.plots import plot_rounds, plot_rounds_to_consensus
from hf_decentral.tools.topologies.report import (
    MAX_SPECTRUM_WORKERS,
    REDUCTION_FACTOR,
    format_round,
    is_independent_of_host_layout,
    measure_rounds_to_consensus,
    summarize_topology,
)
from hf_decentral.topology import TABLE, Round, Spectrum, Topology, build, names, spectrum
from hf_decentral.topology.base import check_period_can_be_analyzed, group_by_host
from hf_decentral.topology.shards import find_sharded_rounds
from hf_decentral.topology.spectrum import measure_consensus_contraction
from hf_decentral.topology.traffic import count_mean_model_copies_sent, count_model_copies_sent
from hf_decentral.utils.files import write_json

_MAX_LISTED = 8  # hosts, or rounds of a random topology, that are printed


@dataclass(frozen=True)
class ListTopologiesCommand:
    """List all topologies, one per line."""

    json: Path | None = option("Write the result to this JSON file.")

    def run(self) -> None:
        """Print the name and summary of each topology."""
        summaries = {name: row.summary for name, row in sorted(TABLE.items())}
        table = Table("name", "description")
        for row in summaries.items():
            table.add_row(*row)
        console.print(table)
        write_json(self.json, {"topologies": summaries})


@dataclass(frozen=True)
class ShowTopologyCommand:
    """Show a topology's rounds, mixing speed, traffic and largest stable learning rate.

    For example: hf-decentral topology show aer -n 16 --hosts 4 --png aer.png

    --matrix shows custom weights: a square matrix, or several of them, in a .json, .csv, .npy or .pt
    file; or the Metropolis-Hastings weights of a graph, two workers a line in an .edgelist file.

    {i,j}: these workers take their mean. i <- j (0.5): worker i receives from worker j with weight 0.5; the
    rest is the weight of its own parameters. P is the size of the model's parameters.

    Learning rates are the largest that stay stable on a quadratic when workers average while they compute
    (the default order). Compared with topology complete, a ring allows 2/3 of its learning rate, and stock
    DDP (All-Reduce) twice as much.
    """

    name: str | None = option("A name from `hf-decentral topology list`.", positional=True)
    workers: int | None = option("Number of workers.", short="-n", show_default="8")
    hosts: str | None = option(
        "Number of hosts, or workers of each: 4,4,2. Default: one worker per host.", metavar="N|LIST"
    )
    matrix: Path | None = option("A file of weights or edges, instead of NAME.")
    png: Path | None = option("Plot the rounds to this file.")
    json: Path | None = option("Write the result to this JSON file.")

    def run(self) -> None:
        """Print the topology, and write its plot and JSON if requested."""
        topology = self._load_topology()
        check_period_can_be_analyzed(topology)
        mixing = spectrum(topology) if topology.workers <= MAX_SPECTRUM_WORKERS else None
        content = summarize_topology(topology, mixing)
        console.print(_build_rounds_table(topology))
        console.print("\n".join(_format_topology_summary(topology, mixing)), soft_wrap=True)
        if self.name is not None and self.hosts is not None:
            console.print(self._describe_hosts(self.name, topology.workers), soft_wrap=True)
        if self.png is not None:
            plot_rounds(topology, self.png)
        write_json(self.json, content)

    def _load_topology(self) -> Topology:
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
                advice = "a matrix does not depend on hosts"
                raise out_of_range_error("--hosts", self.hosts, "no --hosts with --matrix", advice)
            return read_topology(self.matrix, self.workers)
        workers = 8 if self.workers is None else self.workers
        return build(str(self.name), workers, parse_hosts_flag(self.hosts, workers) if workers > 0 else None)

    def _describe_hosts(self, name: str, workers: int) -> str:
        """Describe which workers share a host, and whether the topology depends on that."""
        hosts = parse_hosts_flag(self.hosts, workers)
        groups = group_by_host(workers, hosts)
        shown = ", ".join("{" + ",".join(map(str, group)) + "}" for group in groups[:_MAX_LISTED])
        more = ", ..." if len(groups) > _MAX_LISTED else ""
        return f"hosts: {shown}{more}" + (
            f"; {name} does not depend on them" if is_independent_of_host_layout(name, workers, hosts) else ""
        )


@dataclass(frozen=True)
class MixingSpeedCommand:
    """Count the rounds that shrink the consensus distance a millionfold, starting from random values.

    For example: hf-decentral topology speed -n 8,64 --png speed.png ring 'base_graph(2)'

    Exact means that the distance reaches zero. Random topologies show the median of five draws. Slow
    topologies are computed from eigenvalues if possible. Seeds are 0.
    """

    topologies: list[str] | None = option(
        "Topology names. Default: all.", positional=True, metavar="[NAME]..."
    )
    workers: str = option("Numbers of workers.", "8,16,25,64,1000", short="-n", metavar="LIST")
    png: Path | None = option("Plot the table to this file.")
    json: Path | None = option("Write the result to this JSON file.")

    def run(self) -> None:
        """Print how many rounds each topology needs to reach consensus, for each number of workers."""
        counts = parse_whole_numbers("--workers", self.workers, 1, "write for example 8,16,25")
        requested = self.topologies or names()
        check_topology_spelling(requested)
        cells = [(name, count) for name in requested for count in counts]
        shown = track(cells, "rounds", console=errors, transient=True, disable=not errors.is_terminal)
        rows = [measure_rounds_to_consensus(name, count) for name, count in shown]
        console.print(_build_mixing_speed_table(rows, counts))
        if any(row["how"] == "eigenvalues" for row in rows):
            console.print("* computed from eigenvalues, not run")
        for row in rows:
            if row["reason"]:
                console.print(f"{row['topology']}, n = {row['workers']}: {row['reason']}", soft_wrap=True)
        if self.png is not None:
            plot_rounds_to_consensus(rows, self.png)
        write_json(self.json, {"factor": REDUCTION_FACTOR, "speeds": rows})


def register_command(app: typer.Typer) -> None:
    """Register ``topology`` and its subcommands."""
    group = typer.Typer(
        help="Show who averages with whom, how fast workers agree, and what is sent.", no_args_is_help=True
    )
    app.add_typer(group, name="topology")
    add_command(group, "list", ListTopologiesCommand)
    add_command(group, "show", ShowTopologyCommand)
    add_command(group, "speed", MixingSpeedCommand)


_LEGEND = {
    "{": "{i,j}: these workers take their mean",
    " <- ": "i <- j (0.5): worker i receives from worker j with weight 0.5; the rest is its own weight",
    " <-> ": "i <-> j (0.5): both receive from each other with that weight",
}


def _build_rounds_table(topology: Topology) -> Table:
    """Return a table of who averages with whom in each round; consecutive equal rounds share a row."""
    table = Table(
        "round", "who averages", "sent by a worker", title=f"{topology.name}, {topology.workers} workers"
    )
    shards = find_sharded_rounds(topology)
    steps_and_rounds = enumerate(_select_rounds_to_show(topology))
    for round, equal in itertools.groupby(steps_and_rounds, lambda pair: pair[1]):
        first, *others = (step for step, _ in equal)
        multiple = mean(count_model_copies_sent(round, shards=shards.get(round.fingerprint)))
        steps = f"{first}-{others[-1]}" if others else f"{first}"
        table.add_row(steps, format_round(round), f"{multiple:.3g} P")
    return table


def _select_rounds_to_show(topology: Topology) -> tuple[Round, ...]:
    return topology.rounds(_MAX_LISTED if topology.list_repeating_rounds() is None else None)


def _format_topology_summary(topology: Topology, mixing: Spectrum | None) -> list[str]:
    """Return the lines printed below a topology's rounds: legend, period, traffic, mixing speed and stable
    learning rate.
    """
    shown = _select_rounds_to_show(topology)
    repeats = topology.list_repeating_rounds() is not None
    period = (
        f"none; these are the first {len(shown)} steps"
        if repeats
        else "none, every step has new random rounds"
    )
    multiple = count_mean_model_copies_sent(topology, topology.rounds())
    words = " ".join(map(format_round, set(shown)))
    lines = [
        *(meaning for sign, meaning in _LEGEND.items() if sign in words),
        f"period: {_format_steps(topology.period) if topology.period else period}",
        f"sent by a worker: {multiple:.3g} P a step (P: the size of the parameters)",
    ]
    if not repeats:
        left = measure_consensus_contraction(topology)
        lines.append(f"mixing: a step leaves {left:.4g} of the squared consensus distance, on average")
    if mixing is None:
        return [*lines, f"mixing: computed for up to {MAX_SPECTRUM_WORKERS} workers only"]
    if mixing.exact:
        lines.append(f"mixing: all workers hold the exact mean after {_format_steps(mixing.exact)}")
    elif repeats:  # for random rounds, the eigenvalue of one draw says nothing
        lines.append(
            f"mixing: a period leaves at most {mixing.contraction:.4g} of the consensus distance "
            f"(second eigenvalue {mixing.second_eigenvalue:.4g}, "
            f"spectral gap {1 - mixing.second_eigenvalue:.4g})"
        )
    if topology.workers > 1:
        most = f"{mixing.largest_stable_step:.3g}"
        lines.append(f"largest stable learning rate: {most} x that of topology complete (All-Reduce: 2 x)")
    if topology.least:
        lines.append(f"only in steps in which the consensus distance is {topology.least:g} or more")
    return lines


def _format_steps(count: int) -> str:
    return "1 step" if count == 1 else f"{count} steps"


def _build_mixing_speed_table(rows: Sequence[dict[str, Any]], workers: Sequence[int]) -> Table:
    """Return a table with a row for each topology and a column for each number of workers."""
    headings = ("topology", *(f"n={count}" for count in workers), "how")
    table = Table(box=box.SIMPLE, padding=(0, 1, 0, 0))
    for heading in headings:
        table.add_column(heading, no_wrap=True, justify="right" if heading.startswith("n=") else "left")
    for name, cells in itertools.groupby(rows, lambda row: row["topology"]):
        own = list(cells)
        ways = dict.fromkeys(row["how"] for row in own if row["how"] not in (None, "eigenvalues"))
        table.add_row(name, *map(_format_mixing_speed, own), ", ".join(ways))
    return table


def _format_mixing_speed(row: dict[str, Any]) -> str:
    if row["rounds"] is None:
        return "-"
    if row["exact_after"] is not None:
        return f"exact {row['exact_after']}"
    return f"{row['rounds']:,}" + ("*" if row["how"] == "eigenvalues" else "")
