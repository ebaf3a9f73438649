"""A calibration for people: whether its repeats agree well enough, and what was measured."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psutil
from rich.table import Table

from hf_decentral import files
from hf_decentral.bench.settings import Calibration
from hf_decentral.errors import LaunchError
from hf_decentral.timing.describe import lines
from hf_decentral.timing.measured import Line, Measured, Probed, from_content
from hf_decentral.timing.timers import Steps
from hf_decentral.timing.units import bits_per_second

STEP_SPREAD = 0.25  # of their median: how far the quartiles of a worker's compute times may be apart
LINK_SPREAD = 0.30  # the same of the repeats of one message
IRRELEVANT = 0.02  # of a step: an uncertainty on the wire below this changes no plan
ODD_RATE = 0.8  # a host below this share of the others' rate is named
HIGH_LOAD = 0.5  # processes that want to run, for each core, before the measurement began
LACKING = "lacking"  # where ``about`` says what could not be measured, and why
_SHOWN = 4  # workers that are named in a row
_NAMES = {"link": "links between hosts", "inside": "links inside hosts"}


def load() -> float:
    """Processes that want to run on this machine, for each core, over the last minute."""
    return float(psutil.getloadavg()[0]) / (psutil.cpu_count() or 1)


def disturbances(
    steps: Sequence[Steps], probed: Probed, measured: Measured, loads: Sequence[float]
) -> list[str]:
    """What differed too much from repeat to repeat, one text each; empty: nothing."""
    notes = []
    for worker, seconds in enumerate(own.compute_seconds for own in steps):
        low, middle, high = np.quantile(seconds, (0.25, 0.5, 0.75))
        spread = (high - low) / middle
        if spread > STEP_SPREAD:
            notes.append(
                f"worker {worker} took {_ms(min(seconds))} to {_ms(max(seconds))} "
                f"to compute a step (quartiles {spread:.0%} apart, at most {STEP_SPREAD:.0%}"
                f"{_loaded(loads[worker])})"
            )
    step = measured.cluster.law.mean
    for name, line in lines(probed).items():
        on_wire = measured.work.parameter_bytes * 8 / line.bits_per_second
        if line.spread > LINK_SPREAD and line.spread * on_wire > IRRELEVANT * step:
            notes.append(
                f"{_NAMES[name]} repeated a message with quartiles {line.spread:.0%} apart "
                f"(at most {LINK_SPREAD:.0%}{_odd(line)}{_loaded(max(loads))})"
            )
    return notes


def odd_hosts(line: Line) -> dict[int, float]:
    """Hosts that are much slower than the others, and their share of the others' rate."""
    middle = median([rate for rate in line.rates if rate > 0] or [0.0])  # 0: it has no such link
    return {host: rate / middle for host, rate in enumerate(line.rates) if 0 < rate < ODD_RATE * middle}


def _odd(line: Line) -> str:
    shares = odd_hosts(line).items()
    return "".join(f"; host {host} has {share:.0%} of the others' rate" for host, share in shares)


def _loaded(load: float) -> str:
    return f"; its host had {load:.1f} processes a core to run before" if load > HIGH_LOAD else ""


def _ms(seconds: float) -> str:
    return f"{seconds * 1e3:.4g} ms"


def finish(settings: Calibration, raw: Mapping[str, Any]) -> None:
    """Refuse a calibration that was disturbed; else write and show it."""
    if raw["disturbed"] and not settings.force:
        raise LaunchError(
            f"the measurement was disturbed: {'; '.join(raw['disturbed'])}",
            "repeats must agree before a plan can be made of them",
            "stop what else runs on these hosts and their network, and calibrate again, with --seconds 90 "
            "for more repeats; --force writes it anyway, with its uncertainty",
        )
    files.write_json(Path(settings.out), raw["measured"])
    measured = from_content(raw["measured"], settings.out)
    hosts = len(set(measured.hosts))
    title = f"{measured.workers} workers on {hosts} host{'s' if hosts > 1 else ''}, {measured.model}"
    table = Table("what", "measured", "of repeats, +-", title=title, header_style="bold")
    for row in rows(measured):
        table.add_row(*row)
    console = files.make_console()
    console.print(table)
    notes = [f"disturbed: {note}" for note in raw["disturbed"]]
    if LACKING in measured.about:
        notes.append(f"lacking: {measured.about[LACKING]}")
    for note in (*notes, f"written: {settings.out}"):
        console.print(note, markup=False, soft_wrap=True)


def rows(measured: Measured) -> Iterator[tuple[str, str, str]]:
    """What it is, how much, and how sure."""
    cluster, work = measured.cluster, measured.work
    sure = {name: f"{value:.1%}" for name, value in measured.uncertainty.items()}
    mean = cluster.law.mean
    yield "forward and backward", f"{_ms(mean)}, {cluster.law.kind}", sure["compute"]
    if cluster.slow:
        yield "workers that are always slower", _differing(cluster.slow), ""
    if cluster.correlation:
        yield "slow steps of two workers", f"correlated, {cluster.correlation:.2f}", ""
    yield "forward, share of that", f"{work.forward_share:.2f}", ""
    yield "optimizer", _ms(work.local_seconds), ""
    yield "parameters", f"{work.parameter_bytes / 1e6:.2f} MB", ""
    if measured.workers == 1:
        yield "links", "one worker: none to measure", ""
    elif len(set(measured.hosts)) == 1:
        yield "links between hosts", "one host: none to measure", ""
    else:
        turns = ", directions take turns" if cluster.half_duplex else ""
        yield "links between hosts", _link(cluster.link, cluster.latency) + turns, sure.get("link", "")
    if "inside" in sure:
        yield "links inside hosts", _link(cluster.inside, cluster.inside_latency), sure["inside"]
    if measured.workers > 1:
        yield "all-reduce, relative to its formula", f"{cluster.collective:.2f} times as long", ""
        yield "slowdown by a second exchange at once", f"{cluster.contention:.2f} times as long", ""
        if cluster.alone != 1:
            yield "one worker of a host alone", f"{cluster.alone:.2f} of the rate", ""
        yield "extra step time, one copy sent", _ms(work.message_overhead_seconds), ""
        yield "extra step time, each of several at once", _ms(work.fanout_overhead_seconds), ""
        yield "extra step time, each in a collective", _ms(work.collective_overhead_seconds), ""
        yield "extra step time, DDP", _ms(work.allreduce_overhead_seconds), ""
    yield "averaging one copy", _ms(work.combine_seconds), ""
    for name, coding in work.codings.items():
        times = f"encode {_ms(coding.before_seconds)}, decode and add {_ms(coding.after_seconds)}"
        yield f"{name}, {coding.payload:.2f} of the bytes", times, ""
    for name, coding in work.gradient_codings.items():
        times = f"encode {_ms(coding.before_seconds)}, decode {_ms(coding.after_seconds)}"
        yield f"allreduce+{name}, {coding.payload:.3f} of the bytes", times, ""


def _differing(factors: Mapping[int, float]) -> str:
    """The workers that differ most from the usual one."""
    first = sorted(factors, key=lambda worker: -abs(math.log(factors[worker])))
    shown = [f"worker {worker}: {factors[worker]:.2f}" for worker in first[:_SHOWN]]
    return ", ".join(shown) + (f", and {len(first) - _SHOWN} others" if len(first) > _SHOWN else "")


def _link(rate: str, latency: float) -> str:
    bits = bits_per_second(rate)
    shown = "" if bits is None else f"{bits / 1e6:,.4g} Mbit/s" if bits < 1e9 else f"{bits / 1e9:.4g} Gbit/s"
    return f"{shown}, {_ms(latency)} a message"
