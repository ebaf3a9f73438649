"""Check that a calibration's repeats agree, then write and print its result."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psutil
from rich.table import Table

from hf_decentral.errors import LaunchError
from hf_decentral.job.planner.describe import get_link_estimates
from hf_decentral.job.planner.measured import (
    ClusterProfile,
    LinkEstimate,
    LinkProbeResult,
    deserialize_cluster,
)
from hf_decentral.job.planner.timers import StepTimeSummary
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.tools.bench.settings import CalibrationSettings
from hf_decentral.utils import files

MAX_STEP_SPREAD = 0.25  # interquartile range of a worker's compute times, relative to their median
MAX_LINK_SPREAD = 0.30  # the same for the repeats of one message size
NEGLIGIBLE_STEP_SHARE = 0.02  # a smaller uncertainty in the transfer time changes no plan
SLOW_HOST_RATIO = 0.8  # a host below this share of the others' rate is named
HIGH_LOAD = 0.5  # load average per core before the measurement
FAILURE_KEY = "lacking"  # the key of ``about`` that says what could not be measured, and why
_MAX_LISTED_WORKERS = 4
_LINK_TITLES = {"link": "links between hosts", "inside": "links inside hosts"}


def get_cpu_load_per_core() -> float:
    """Return this machine's one-minute load average, divided by its number of cores."""
    return float(psutil.getloadavg()[0]) / (psutil.cpu_count() or 1)


def find_noisy_measurements(
    step_summaries: Sequence[StepTimeSummary],
    link_probe: LinkProbeResult,
    profile: ClusterProfile,
    loads: Sequence[float],
) -> list[str]:
    """Return a message for each measurement whose repeats varied too much."""
    notes = []
    for worker, seconds in enumerate(own.compute_seconds for own in step_summaries):
        low, middle, high = np.quantile(seconds, (0.25, 0.5, 0.75))
        spread = (high - low) / middle
        if spread > MAX_STEP_SPREAD:
            notes.append(
                f"worker {worker} took {_format_ms(min(seconds))} to {_format_ms(max(seconds))} "
                f"to compute a step (quartiles {spread:.0%} apart, at most {MAX_STEP_SPREAD:.0%}"
                f"{_describe_cpu_load(loads[worker])})"
            )
    step = profile.cluster.distribution.mean
    for name, line in get_link_estimates(link_probe).items():
        transfer_seconds = profile.work.parameter_bytes * 8 / line.bits_per_second
        if line.spread > MAX_LINK_SPREAD and line.spread * transfer_seconds > NEGLIGIBLE_STEP_SHARE * step:
            notes.append(
                f"{_LINK_TITLES[name]} repeated a message with quartiles {line.spread:.0%} apart "
                f"(at most {MAX_LINK_SPREAD:.0%}{_describe_slow_hosts(line)}{_describe_cpu_load(max(loads))})"
            )
    return notes


def find_slow_hosts(link: LinkEstimate) -> dict[int, float]:
    """Return the hosts whose link rate is far below the median host's, each with its fraction of it."""
    middle = median([rate for rate in link.rates if rate > 0] or [0.0])  # 0: it has no such link
    return {
        host: rate / middle for host, rate in enumerate(link.rates) if 0 < rate < SLOW_HOST_RATIO * middle
    }


def _describe_slow_hosts(link: LinkEstimate) -> str:
    shares = find_slow_hosts(link).items()
    return "".join(f"; host {host} has {share:.0%} of the others' bandwidth" for host, share in shares)


def _describe_cpu_load(load: float) -> str:
    return f"; its host had a load of {load:.1f} per core beforehand" if load > HIGH_LOAD else ""


def _format_ms(seconds: float) -> str:
    return f"{seconds * 1e3:.4g} ms"


def report_result(settings: CalibrationSettings, raw_results: Mapping[str, Any]) -> None:
    """Write the calibration's result to the cluster file, and print it as a table.

    Raise an error instead if the measurements were too noisy and ``--force`` was not given.
    """
    if raw_results["disturbed"] and not settings.force:
        raise LaunchError(
            f"the measurement was disturbed: {'; '.join(raw_results['disturbed'])}",
            "a reliable plan needs repeats that agree",
            "stop what else runs on these hosts and their network, and calibrate again, with --seconds 90 "
            "for more repeats; --force writes it anyway, with its uncertainty",
        )
    files.write_json(Path(settings.out), raw_results["measured"])
    measured = deserialize_cluster(raw_results["measured"], settings.out)
    hosts = len(set(measured.hosts))
    title = f"{measured.workers} workers on {hosts} host{'s' if hosts > 1 else ''}, {measured.model}"
    table = Table("what", "measured", "uncertainty, +-", title=title, header_style="bold")
    for row in format_calibration_rows(measured):
        table.add_row(*row)
    console = files.make_console()
    console.print(table)
    notes = [f"disturbed: {note}" for note in raw_results["disturbed"]]
    if FAILURE_KEY in measured.about:
        notes.append(f"missing: {measured.about[FAILURE_KEY]}")
    for note in (*notes, f"written: {settings.out}"):
        console.print(note, markup=False, soft_wrap=True)


def format_calibration_rows(profile: ClusterProfile) -> Iterator[tuple[str, str, str]]:
    """Yield the rows of the calibration's table: quantity, measured value and uncertainty."""
    cluster = profile.cluster
    work = profile.work
    uncertainty = {name: f"{value:.1%}" for name, value in profile.uncertainty.items()}
    mean = cluster.distribution.mean
    yield "forward and backward", f"{_format_ms(mean)}, {cluster.distribution.kind}", uncertainty["compute"]
    if cluster.slow:
        yield "workers that are always slower", _format_slow_workers(cluster.slow), ""
    if cluster.correlation:
        yield "slow steps of two workers", f"correlated, {cluster.correlation:.2f}", ""
    yield "forward, share of that", f"{work.forward_share:.2f}", ""
    yield "optimizer", _format_ms(work.local_seconds), ""
    yield "parameters", f"{work.parameter_bytes / 1e6:.2f} MB", ""
    if profile.workers == 1:
        yield "links", "one worker: none to measure", ""
    elif len(set(profile.hosts)) == 1:
        yield "links between hosts", "one host: none to measure", ""
    else:
        turns = ", half duplex" if cluster.half_duplex else ""
        yield (
            "links between hosts",
            _format_link(cluster.link, cluster.latency) + turns,
            uncertainty.get("link", ""),
        )
    if "inside" in uncertainty:
        yield (
            "links inside hosts",
            _format_link(cluster.inside, cluster.inside_latency),
            uncertainty["inside"],
        )
    if profile.workers > 1:
        yield "all-reduce, relative to its formula", f"{cluster.collective:.2f} times as long", ""
        yield "slowdown by a second exchange at once", f"{cluster.contention:.2f} times as long", ""
        if cluster.alone != 1:
            yield "one worker of a host alone", f"{cluster.alone:.2f} of the bandwidth", ""
        yield "extra step time, one copy sent", _format_ms(work.message_overhead_seconds), ""
        yield "extra step time, each of several at once", _format_ms(work.fanout_overhead_seconds), ""
        yield "extra step time, each in a collective", _format_ms(work.collective_overhead_seconds), ""
        yield "extra step time, DDP", _format_ms(work.allreduce_overhead_seconds), ""
    yield "averaging one copy", _format_ms(work.combine_seconds), ""
    for name, coding in work.codings.items():
        times = (
            f"encode {_format_ms(coding.before_seconds)}, decode and add {_format_ms(coding.after_seconds)}"
        )
        yield f"{name}, {coding.payload:.2f} of the bytes", times, ""
    for name, coding in work.gradient_codings.items():
        times = f"encode {_format_ms(coding.before_seconds)}, decode {_format_ms(coding.after_seconds)}"
        yield f"allreduce+{name}, {coding.payload:.3f} of the bytes", times, ""


def _format_slow_workers(slowdown_by_rank: Mapping[int, float]) -> str:
    """Format the workers whose speed differs most from the median worker's."""
    first = sorted(slowdown_by_rank, key=lambda worker: -abs(math.log(slowdown_by_rank[worker])))
    shown = [f"worker {worker}: {slowdown_by_rank[worker]:.2f}" for worker in first[:_MAX_LISTED_WORKERS]]
    return ", ".join(shown) + (
        f", and {len(first) - _MAX_LISTED_WORKERS} others" if len(first) > _MAX_LISTED_WORKERS else ""
    )


def _format_link(rate: str, latency: float) -> str:
    bits = parse_bit_rate(rate)
    shown = "" if bits is None else f"{bits / 1e6:,.4g} Mbit/s" if bits < 1e9 else f"{bits / 1e9:.4g} Gbit/s"
    return f"{shown}, {_format_ms(latency)} latency"
