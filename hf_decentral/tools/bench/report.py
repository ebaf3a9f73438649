"""Compute the benchmark's figures from the workers' samples, and print, write and plot them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from rich.table import Table

from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.tools.bench.settings import BenchmarkSettings
from hf_decentral.utils import files, pictures
from hf_decentral.utils.network import PACKET_BYTES

WIRE_OVER_PAYLOAD = 1514 / PACKET_BYTES
"""An Ethernet frame of 1514 bytes carries 1448 bytes of TCP payload (with timestamps, as Linux sends it)."""

Case = dict[str, Any]


def report_result(settings: BenchmarkSettings, raw_results: Mapping[str, Any]) -> None:
    """Print the benchmark's result, and write its JSON file and plot if requested."""
    hosts = -(-raw_results["workers"] // raw_results["workers_per_host"])
    emulated = f"{1e3 * settings.step_seconds:g} ms emulated"
    if settings.shapes != "uniform":
        emulated += f" with {settings.shapes} shapes of {settings.model}"
    link = settings.link + (f", {1e3 * settings.latency:g} ms latency" if settings.latency else "")
    result = {
        "what": f"{hosts} hosts × {raw_results['workers_per_host']}, {link}, "
        f"{emulated if settings.step_seconds else settings.model}, "
        f"{raw_results['parameter_bytes'] / 1e6:.1f} MB of parameters, {raw_results['device']}",
        "cases": summarize_memory(raw_results)
        if settings.memory
        else summarize_variants(raw_results, settings.get_link_rates(hosts)),
        **{
            name: raw_results[name] for name in ("left_out", "workers", "workers_per_host", "parameter_bytes")
        },
        "settings": asdict(settings),
    }
    print_result(result)
    if settings.json is not None:
        files.write_json(Path(settings.json), result)
    if settings.png is not None and not settings.memory:
        plot_result(Path(settings.png), result)


def summarize_variants(raw_results: Mapping[str, Any], rates: Sequence[str]) -> list[Case]:
    """Return each benchmarked method's step time, traffic and memory, with the keys of ``COLUMNS``.

    Values that could not be measured are None.

    Args:
        raw_results: the result of :func:`hf_decentral.tools.bench.measure.run_benchmark` on worker 0.
        rates: each host's link rate, for the lower bound on the step time; ``"none"`` if unlimited.
    """
    blocks = {
        name: _RepeatedVariantMeasurements(raw_results, name, rates) for name in raw_results["results"][0]
    }
    rival = next((stats for name, stats in blocks.items() if name.startswith("decent_dp:")), None)
    baseline = blocks["none"]
    ddp = blocks.get("ddp")
    cases = []
    for name, stats in blocks.items():
        held_bytes, _, notes = raw_results["results"][0][name]
        low, middle, high = np.quantile(stats.seconds, (0.25, 0.5, 0.75))
        above_baseline = np.maximum(stats.seconds - baseline.seconds, 0)
        waited = _median(above_baseline if stats.waited is None else stats.waited)
        extra_memory = None if held_bytes is None else _compute_extra_memory_bytes(raw_results, name)
        case = {
            "variant": name,
            "step_seconds": float(middle),
            "low": float(low),
            "high": float(high),
            "ratio_to_ddp": None if ddp is None else _median(ddp.seconds / stats.seconds),
            "ratio_to_limit": _median(stats.seconds / np.maximum(baseline.seconds, stats.wire_seconds)),
            "ratio_to_compute": _median(stats.seconds / baseline.seconds),
            "sent_bytes": stats.sent,
            "waited_seconds": waited,
            "hidden_share": max(0.0, 1 - waited / stats.wire_seconds) if stats.wire_seconds else None,
            "extra_memory_bytes": extra_memory,
            **notes,
        }
        if rival is not None:
            case["ratio_to_decent_dp"] = _median(stats.seconds / rival.seconds)
        if stats.updates.size:
            case["update_seconds"] = _median(stats.updates)
            case["update_ratio_to_adamw"] = _median(stats.updates / baseline.updates)
            if rival is not None:
                case["update_ratio_to_decent_dp"] = _median(stats.updates / rival.updates)
        cases.append(case)
    return cases


def _median(values: NDArray[np.float64]) -> float:
    return float(np.median(values))


def summarize_memory(raw_results: Mapping[str, Any]) -> list[Case]:
    """Return each benchmarked method's peak memory above that of training without communication.

    The result's key ``memory_above_local`` gives this extra memory as a multiple of the parameters' size.
    """
    cases = []
    for name in raw_results["results"][0]:
        if name != "none":
            extra = _compute_extra_memory_bytes(raw_results, name)
            multiple = extra / raw_results["parameter_bytes"]
            cases.append({"variant": name, "extra_memory_bytes": extra, "memory_above_local": multiple})
    return cases


class _RepeatedVariantMeasurements:
    """One training method's results per block of steps: the slowest worker's time and the busiest host's
    bytes.

    A value is None unless every worker measured it.
    """

    def __init__(self, raw: Mapping[str, Any], name: str, rates: Sequence[str]) -> None:
        samples = np.array([worker[name][1] for worker in raw["results"]], dtype=float)  # None becomes NaN
        seconds, sent, waited = samples.transpose(2, 0, 1)  # each [workers, blocks]
        self.seconds = seconds.max(0)
        self.waited = None if np.isnan(waited).any() else waited.max(0)
        self.updates = np.array(raw["results"][0][name][2].get("update_seconds_by_block", []), dtype=float)
        self.sent: float | None = None
        self.wire_seconds = 0.0
        if not np.isnan(sent).any():
            first_workers = range(0, len(sent), raw["workers_per_host"])
            # Use the mean: a median would miss the bytes of a variant that communicates only sometimes.
            hosts = np.add.reduceat(sent, first_workers).mean(1).tolist()
            self.sent = max(hosts)
            bits = [parse_bit_rate(rate) or math.inf for rate in rates]
            framing = 1.0 if raw["framed"] else WIRE_OVER_PAYLOAD
            self.wire_seconds = framing * max(
                8 * host_bytes / rate for host_bytes, rate in zip(hosts, bits, strict=True)
            )


def _compute_extra_memory_bytes(raw_results: Mapping[str, Any], variant_name: str) -> int:
    """Return a method's peak memory above that of training without communication, on the worker where it is
    largest.
    """
    return max(
        int(worker_result[variant_name][0]) - int(worker_result["none"][0])
        for worker_result in raw_results["results"]
    )


COLUMNS = (
    ("step, ms", "step_seconds", 1e3, ".1f"),
    ("low", "low", 1e3, ".1f"),
    ("high", "high", 1e3, ".1f"),
    ("DDP / it", "ratio_to_ddp", 1, ".2f"),
    ("it / Decent-DP", "ratio_to_decent_dp", 1, ".2f"),
    ("it / limit", "ratio_to_limit", 1, ".2f"),
    ("it / compute", "ratio_to_compute", 1, ".2f"),
    ("sent, MB", "sent_bytes", 1e-6, ".2f"),
    ("waited, ms", "waited_seconds", 1e3, ".1f"),
    ("hidden", "hidden_share", 1, ".2f"),
    ("update, ms", "update_seconds", 1e3, ".1f"),
    ("/ AdamW", "update_ratio_to_adamw", 1, ".2f"),
    ("/ Decent-DP", "update_ratio_to_decent_dp", 1, ".2f"),
    ("extra, MB", "extra_memory_bytes", 1e-6, ".1f"),
    ("extra / parameters", "memory_above_local", 1, ".3f"),
)
"""For each column: the heading, the key in a case, a scale factor and a format spec."""


def build_benchmark_results_table(cases: Sequence[Mapping[str, Any]], title: str) -> Table:
    """Return a table with a row for each benchmarked method, omitting empty columns."""
    columns = [column for column in COLUMNS if any(case.get(column[1]) is not None for case in cases)]
    shown = Table(header_style="bold", title=title)
    shown.add_column("variant", no_wrap=True)
    for heading, *_ in columns:
        shown.add_column(heading, justify="right", overflow="fold")
    for case in cases:
        name = case["variant"] + (f" ({case['bucket']})" if "bucket" in case else "")
        values = [(case.get(key), scale, how) for _, key, scale, how in columns]
        shown.add_row(name, *("" if v is None else f"{v * scale:{how}}" for v, scale, how in values))
    return shown


def print_result(result: Mapping[str, Any]) -> None:
    """Print the benchmark's table, followed by the skipped methods and the reasons."""
    console = files.make_console()
    console.print(build_benchmark_results_table(result["cases"], result["what"]))
    for name, reason in result["left_out"].items():
        console.print(f"left out: {name}\n  {reason}", markup=False, soft_wrap=True)


def plot_result(path: Path, result: Mapping[str, Any]) -> None:
    """Plot each variant's step time with its quartiles, its lower bound and the pure compute time.

    Raises:
        SettingsError: the file cannot be written.
    """
    cases = result["cases"]
    figure = pictures.create_figure(8, 1.5 + 0.4 * len(cases))
    axes = figure.subplots()
    places = range(len(cases))
    times = [case["step_seconds"] for case in cases]
    spread = [[t - c["low"] for t, c in zip(times, cases, strict=True)],
              [c["high"] - t for t, c in zip(times, cases, strict=True)]]  # fmt: skip
    axes.barh(places, times, xerr=spread, color="C0", alpha=0.7, label="median, and quartiles")
    limits = [case["step_seconds"] / case["ratio_to_limit"] for case in cases]
    axes.scatter(limits, places, marker="|", s=250, color="C3", zorder=3, label="limit: compute or its bytes")
    axes.axvline(times[0], color="0.4", linewidth=0.8, linestyle="--", label="compute only")
    axes.set_yticks(places, [case["variant"] for case in cases])
    axes.invert_yaxis()
    axes.set(xlabel="seconds of a step", xlim=(0, None), title=result["what"])
    axes.legend(fontsize=8)
    pictures.save_figure(figure, path, "png")
