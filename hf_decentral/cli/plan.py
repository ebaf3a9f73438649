"""``hf-decentral plan``: which configuration pays on a cluster, and whether any does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from textwrap import fill
from typing import TYPE_CHECKING

from rich import box
from rich.table import Table

from hf_decentral import files, pictures
from hf_decentral.cli.app import flag
from hf_decentral.cli.values import (
    check_averaging,
    check_name,
    check_topologies,
    of_workers,
    values,
)
from hf_decentral.codecs.formats import GRADIENT_ONLY
from hf_decentral.errors import SettingsError, missing_flag
from hf_decentral.timing import units
from hf_decentral.timing.units import DTYPES, MODELS, format_number

if TYPE_CHECKING:
    from hf_decentral.timing.measured import Measured
    from hf_decentral.timing.planning import Plan as Planned
    from hf_decentral.timing.planning import Point
    from hf_decentral.timing.predict import Prediction

_MEMORY_BYTES = 8e12  # a second, which no accelerator exceeds; a step reads all parameters at least once
_cluster = partial(flag, rich_help_panel="The cluster, where it was not calibrated")
_run = partial(flag, rich_help_panel="The run")
_output = partial(flag, rich_help_panel="What is written")


@dataclass(frozen=True)
class Plan:
    """Predict when All-Reduce and decentralized configurations reach the same loss, and recommend one.

    For a cluster that you have measured (`hf-decentral calibrate`):

    hf-decentral plan --cluster cluster.json --steps 600000

    For a cluster that you do not have yet, or have not measured:

    hf-decentral plan --model gpt2 --hosts 4 --workers-per-host 4 --link 25gbit --intra-link pcie
    --step-seconds 0.245

    The first line says what to launch. Decentralized configurations need more steps for All-Reduce's loss;
    with --prices you replace the numbers that were measured for this by your own.
    """

    cluster: Path | None = flag(None, "File of `hf-decentral calibrate`; other flags override its values.")
    model: str | None = _cluster(None, f"One of {', '.join(MODELS)}.", metavar="NAME")
    params: str | None = _cluster(None, "Parameters: 124M, 1.5B.", metavar="COUNT")
    dtype: str | None = _cluster(
        None,
        f"Type of the parameters: {', '.join(DTYPES)}. Default: as measured, or float32.",
    )
    hosts: int | None = _cluster(None, "Number of hosts.")
    workers_per_host: int | None = _cluster(None, "Workers per host, usually one per GPU.")
    link: str | None = _cluster(None, "A host's network, each direction: 25gbit.", metavar="RATE")
    intra_link: str | None = _cluster(None, "Links inside a host: nvlink, pcie, a rate.", metavar="RATE")
    latency: float | None = _cluster(None, "Seconds of latency between hosts. Default: 3e-5.")
    step_seconds: float | None = _cluster(
        None, "Step time of one worker alone: forward, backward, optimizer; 0.245 is usual for GPT-2."
    )
    step_cv: float | None = _cluster(
        None, "Standard deviation of forward and backward, relative to their mean. Default: 0.05."
    )
    slow_worker: str | None = _cluster(None, "3=2: worker 3 takes twice as long.", metavar="LIST")
    global_batch: float | None = _run(None, "Samples (or tokens) per step, over all workers.")
    steps: int | None = _run(None, "Steps of the run, for hours.")
    price: float | None = _run(None, "Price of a worker per hour, for the cost.")
    prices: Path | None = _run(
        None,
        'Steps to the same loss, relative to All-Reduce, in YAML or JSON: {"gossip": 1.1}.',
        metavar="FILE",
    )
    topology: str | None = _run(None, "Compare only these: 'aer,every(8, ring)'.", metavar="LIST")
    averaging: str | None = _run(None, "Compare only these: plain,int4,int1.", metavar="LIST")
    json: Path | None = _output(None, "Write the rows there.")
    png: Path | None = _output(None, "Draw step times over the number of workers.")
    write: Path | None = _output(None, "Write a file for `accelerate launch`.")
    force: bool = _output(False, "Let --write replace a file.")
    latency_us: float | None = flag(None, "Former --latency, in microseconds.", hidden=True)
    step_ms: float | None = flag(None, "Former --step-seconds, in milliseconds.", hidden=True)

    def run(self) -> None:
        """Plan, and show the table, the advice and what else was asked for."""
        self.check()
        measured, notes = self.measured()
        from hf_decentral.timing import prices
        from hf_decentral.timing.planning import launch_command, launch_file, plan, scaling

        topologies, averagings = self._listed("topology"), self._listed("averaging")
        planned = plan(
            measured,
            topologies=topologies,
            averagings=averagings,
            steps=self.steps,
            global_batch=self.global_batch,
            price=self.price,
            prices=None if self.prices is None else prices.read(self.prices),
        )
        # Before anything is shown, so that what cannot be written or drawn is refused first.
        launch = None if self.write is None else launch_file(measured, planned.recommendation)
        points = [] if self.png is None else scaling(measured, topologies, averagings)
        page = files.make_console()
        say = partial(page.print, markup=False, soft_wrap=True)
        say(wrapped([f"recommended: {planned.recommendation.why}", "", title(measured), ""]))
        page.print(table(planned, self.global_batch is not None), width=WIDTH)
        say(wrapped(["", *sentences(planned, notes)]))
        result = {
            "rows": [asdict(row) for row in planned.rows],
            "recommendation": asdict(planned.recommendation),
            "gossip_break_even": planned.gossip_break_even,
        }
        files.write_json(self.json, result)
        if self.png is not None:
            draw(measured, points, self.png)
        if self.write is not None and launch is not None:
            files.write_text(self.write, launch)
            say(launch_command(measured, self.write))

    def check(self) -> None:
        """Refuse wrong names and numbers, and files that would be lost, before anything is computed.

        Raises:
            SettingsError: it says which flag.
        """
        check_name("model", self.model and self.model.strip().lower(), MODELS)
        check_name("dtype", self.dtype, DTYPES)
        for method in self._listed("averaging") or ():
            if method not in GRADIENT_ONLY:
                check_averaging(method)
        check_topologies(name for name in self._listed("topology") or () if name != "allreduce")
        for name, least, most, unit, question in (
            ("steps", 1, 1e12, "steps", "leave it out"),
            ("global_batch", 1, 1e12, "samples", "count the samples of all workers in one optimizer step"),
            ("price", 0, 1e6, "a worker and hour", "give what one worker costs in an hour"),
            ("step_cv", 0, 2, "", "0.05 is a spread of 5 %; is yours in percent?"),
            ("latency", 0, 1, "seconds", "30 microseconds are usual, which is 3e-5"),
            ("latency_us", 0, 1e6, "microseconds", "--latency takes seconds"),
        ):
            value = getattr(self, name)
            if value is not None:
                units.within(f"--{name.replace('_', '-')}", value, least, most, unit, question)
        if self.write is not None and self.write.is_file() and not self.force:
            raise SettingsError(
                f"{str(self.write)!r} is there already",
                "expected a new file, since somebody may have changed this one by hand",
                "name another, or add --force",
            )
        for path in filter(None, (self.json, self.png, self.write)):
            files.check_writable(path)

    def measured(self) -> tuple[Measured, list[str]]:
        """The cluster, and what a reader should know of it.

        Raises:
            SettingsError: a file or a figure that is wrong, or something that is lacking.
        """
        from hf_decentral.timing.assumed import Figures, assumed, instead
        from hf_decentral.timing.candidates import dtype_of
        from hf_decentral.timing.measured import read

        known = None if self.cluster is None else read(self.cluster)
        size = self._bytes("float32" if known is None else str(dtype_of(known)).removeprefix("torch."))
        figures = Figures(
            parameter_bytes=size,
            hosts=self.hosts,
            workers_per_host=self.workers_per_host,
            link=None if self.link is None else units.link("--link", self.link),
            intra_link=None if self.intra_link is None else units.link("--intra-link", self.intra_link),
            latency=self.latency if self.latency_us is None else self.latency_us / 1e6,
            step_seconds=self._step(size or (0.0 if known is None else known.work.parameter_bytes)),
            step_cv=self.step_cv,
            slow=of_workers("--slow-worker", self.slow_worker, "3=2,5=1.5") or None,
            dtype=self.dtype,
        )
        if known is not None:
            return instead(known, figures, "--model" if self.model else "--params")
        note = "nothing was measured; `hf-decentral calibrate` narrows the uncertainty"
        return assumed(figures, self.model or f"{self.params} parameters"), [note]

    def _step(self, parameter_bytes: float) -> float | None:
        """Seconds of a step, if an accelerator can read so many parameters in them."""
        seconds = self.step_seconds if self.step_ms is None else self.step_ms / 1e3
        if seconds is None:
            return None
        least, most = max(1e-3, parameter_bytes / _MEMORY_BYTES), 3600.0
        question = "give the time of a forward, a backward and an optimizer's step of one worker"
        if 0 < seconds < least <= 1e3 * seconds:
            question = f"did you mean --step-seconds {1e3 * seconds:g}?"
        elif seconds > most:
            question = f"are these milliseconds? Did you mean --step-seconds {seconds / 1e3:g}?"
        read = f", with {parameter_bytes / 1e6:,.4g} MB of parameters to be read" if least > 1e-3 else ""
        return units.within("--step-seconds", seconds, least, most, f"seconds{read}", question)

    def _bytes(self, dtype: str) -> float | None:
        """Those of the parameters, in this type where none was typed."""
        if self.model is not None and self.params is not None:
            raise SettingsError(
                "both --model and --params were given", "expected one of them", "leave one out"
            )
        if self.model is None and self.params is None:
            if self.dtype is not None:
                raise missing_flag("--model or --params", "for --dtype to count the bytes of")
            return None
        from hf_decentral.timing.assumed import parameters

        count = float(parameters(self.model)) if self.model else units.count("--params", self.params or "")
        return count * DTYPES[self.dtype or dtype]

    def _listed(self, name: str) -> list[str] | None:
        """The topologies or the averaging methods to compare; None: those worth naming."""
        text: str | None = getattr(self, name)
        if text is None:
            return None
        advice = "leave it out for those worth naming"
        return values(f"--{name}", text, str, "names with commas between", advice)


WIDTH, SHOWN = 80, 5
"""Characters of a line, and rows of the table."""


def wrapped(lines: Sequence[str]) -> str:
    """Lines as long as those of the table."""
    return "\n".join(fill(line, WIDTH, break_long_words=False, break_on_hyphens=False) for line in lines)


def title(measured: Measured) -> str:
    """What was planned for, on one line."""
    from hf_decentral.timing.assumed import per_host

    sizes, c = per_host(measured), measured.cluster
    even = len(set(sizes)) == 1
    parts = [
        f"{len(sizes)} x {sizes[0]} workers" if even else f"{measured.workers} workers on {len(sizes)} hosts",
        *([f"{units.shown_link(c.link)} between hosts"] if len(sizes) > 1 else []),
        *([f"{units.shown_link(c.inside)} inside"] if max(sizes) > 1 else []),
        f"{format_number(measured.work.parameter_bytes / 1e6)} MB of parameters",
        f"{_ms(c.law.mean + measured.work.local_seconds)} ms a step alone",
    ]
    return (f"{measured.model}: " if measured.model else "") + ", ".join(parts)


def few(plan: Planned) -> list[Prediction]:
    """What is recommended, All-Reduce as it is and in fewer bits, and the best of some topologies."""
    from hf_decentral.timing.planning import best

    always = [(plan.recommendation.topology, plan.recommendation.codec), ("allreduce", "plain")]
    others = [row for row in plan.rows if (row.topology, row.codec) not in always]
    names = dict.fromkeys(row.topology for row in others)
    first = [best([row for row in others if row.topology == name]) for name in names]
    first.sort(key=lambda row: (row.topology != "allreduce", bool(row.mark)))
    rows = [row for row in plan.rows if (row.topology, row.codec) in always]
    return sorted((rows + first)[:SHOWN], key=lambda row: row.same_loss_seconds)


def table(plan: Planned, samples: bool) -> Table:
    """One line a configuration, the first at the same loss first; what is not known has no column."""
    columns: dict[str, Callable[[Prediction], str | None]] = {
        "topology+averaging": lambda row: row.topology + (f"+{row.codec}" if row.codec != "plain" else ""),
        "ms a\nstep": lambda row: _ms(row.step_seconds),
        "samples\nper s": lambda row: format_number(row.throughput) if samples else None,
        "steps to\nsame loss": lambda row: f"x {row.steps_to_same_loss:.3g}",
        "hours": lambda row: (
            None if row.hours_to_same_loss is None else format_number(row.hours_to_same_loss)
        ),
        "cost": lambda row: None if row.cost is None else format_number(row.cost * row.steps_to_same_loss),
        "faster than\nAll-Reduce": lambda row: f"x {row.speedup_over_allreduce:.2f}",
    }
    rows, advice = few(plan), plan.recommendation
    shown = Table(box=box.SIMPLE, padding=(0, 1, 0, 0), show_edge=False)
    texts = [text for text in columns.values() if text(rows[0]) is not None]
    for heading, text in columns.items():
        if text in texts:
            name = text is texts[0]
            shown.add_column(heading, justify="left" if name else "right", no_wrap=not name, overflow="fold")
    for row in rows:
        style = "bold" if (row.topology, row.codec) == (advice.topology, advice.codec) else None
        shown.add_row(*(text(row) or "" for text in texts), style=style)
    return shown


def sentences(plan: Planned, notes: Sequence[str]) -> list[str]:
    """What stands below the table: warnings, what was left out, and what a reader should know."""
    from hf_decentral.timing.planning import called

    rows = few(plan)
    hidden = len(plan.rows) - len(rows)
    return [
        *safe_start(plan),
        *break_even(plan),
        *(f"{called(row)}: {row.mark}" for row in rows if row.mark),
        *(f"left out: {name}: {reason}" for name, reason in plan.left_out.items()),
        *(f"note: {note}" for note in notes),
        *([f"note: {hidden} more configurations are in the file of --json"] if hidden else []),
    ]


def safe_start(plan: Planned) -> list[str]:
    """Point to All-Reduce in 4 bits if the advice gives up loss per step, which depends on the model."""
    rows, advice = {(row.topology, row.codec): row for row in plan.rows}, plan.recommendation
    safe = rows.get(("allreduce", "int4"))
    price = rows[advice.topology, advice.codec].steps_to_same_loss
    if safe is None or price <= safe.steps_to_same_loss:
        return []
    return [
        f"start with --topology allreduce --averaging int4 (x {safe.speedup_over_allreduce:.2f}), which "
        f"keeps All-Reduce's loss, and compare: the advice assumes x {price:.3g} steps for your model"
    ]


def break_even(plan: Planned) -> list[str]:
    """Say at which price of gossip the advice flips, and where the default price comes from."""
    from hf_decentral.timing.prices import CONDITIONS, GOSSIP, PRICES

    if plan.gossip_break_even is not None:
        flip = f"gossip is the advice if it needs at most x {plan.gossip_break_even:.2f} steps"
    elif plan.recommendation.topology == "allreduce" and any(r.topology != "allreduce" for r in plan.rows):
        flip = "gossip is not the advice even at x 1 steps"
    else:
        return []
    return [f"{flip}. The default, x {PRICES[GOSSIP].steps:g}, is from {CONDITIONS}; --prices sets your own"]


def _ms(seconds: float) -> str:
    return format_number(1e3 * seconds)


def draw(measured: Measured, points: Sequence[Point], path: Path) -> None:
    """Step time and efficiency over the number of workers, one curve for each configuration.

    Raises:
        SettingsError: matplotlib is not installed, or the file cannot be written.
    """
    from hf_decentral.timing.planning import called

    figure = pictures.figure(10, 4.5)
    left, right = figure.subplots(1, 2)
    ways = {f"{point.topology}+{point.codec}".removesuffix("+plain"): called(point) for point in points}
    for number, (way, colour) in enumerate(pictures.colours(ways).items()):
        own = [point for point in points if called(point) == ways[way]]
        workers = [point.workers for point in own]
        look = {"marker": "osv^D<>"[number % 7], "markersize": 4, "color": colour, "label": ways[way]}
        left.plot(workers, [1e3 * point.step_seconds for point in own], **look)
        right.plot(workers, [point.efficiency for point in own], **look)
    left.set(yscale="log", xlabel="workers", ylabel="step, ms")
    right.set(ylim=(0, 1.05), xlabel="workers", ylabel="step of one worker alone / step")
    counts = sorted({point.workers for point in points})
    for axes in (left, right):
        axes.set_xscale("log", base=2)
        axes.set_xticks(counts[::2], [f"{count:,}" for count in counts[::2]])
        axes.grid(alpha=0.3)
    left.yaxis.set_major_formatter("{x:,.0f}")
    left.yaxis.set_minor_formatter("{x:,.0f}")
    pictures.label_ends(right, right.lines, 8)
    figure.suptitle(title(measured), fontsize=9)
    pictures.save(figure, path)
