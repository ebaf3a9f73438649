"""The benchmark's figures from what its workers measured, in a table, a file and a picture."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from rich.table import Table

from hf_decentral import files, pictures
from hf_decentral.bench.settings import Benchmark
from hf_decentral.timing.units import bits_per_second

WIRE_OVER_PAYLOAD = 1514 / 1448
"""An Ethernet frame of 1514 bytes carries 1448 bytes of TCP payload (with timestamps, as Linux sends it)."""

Case = dict[str, Any]


def finish(settings: Benchmark, raw: Mapping[str, Any]) -> None:
    """Print the result, and write and draw it where that is asked for."""
    hosts = -(-raw["workers"] // raw["workers_per_host"])
    emulated = f"{1e3 * settings.step_seconds:g} ms emulated"
    if settings.shapes != "uniform":
        emulated += f" with {settings.shapes} shapes of {settings.model}"
    link = settings.link + (f", {1e3 * settings.latency:g} ms latency" if settings.latency else "")
    result = {
        "what": f"{hosts} hosts × {raw['workers_per_host']}, {link}, "
        f"{emulated if settings.step_seconds else settings.model}, "
        f"{raw['parameter_bytes'] / 1e6:.1f} MB of parameters, {raw['device']}",
        "cases": memory_cases(raw) if settings.memory else cases(raw, settings.rates(hosts)),
        **{name: raw[name] for name in ("left_out", "workers", "workers_per_host", "parameter_bytes")},
        "settings": asdict(settings),
    }
    show(result)
    if settings.json is not None:
        files.write_json(Path(settings.json), result)
    if settings.png is not None and not settings.memory:
        plot(Path(settings.png), result)


def cases(raw: Mapping[str, Any], rates: Sequence[str]) -> list[Case]:
    """One case a variant; docs/benchmark.md tells its keys. None: nothing to compare with, or to count.

    Args:
        raw: what :func:`hf_decentral.bench.measure.measure` gave on worker 0.
        rates: of each host, for the limit; ``"none"`` where there is none.
    """
    blocks = {name: _Blocks(raw, name, rates) for name in raw["results"][0]}
    return [
        {
            "variant": name,
            **_case(blocks[name], blocks["none"], blocks.get("ddp")),
            "extra_memory_bytes": _above(raw, name),
            **raw["results"][0][name][2],
        }
        for name in blocks
    ]


def _case(own: _Blocks, unit: _Blocks, ddp: _Blocks | None) -> Case:
    """What the blocks of one variant say beside those of ``none`` and of DDP."""
    low, middle, high = np.quantile(own.seconds, (0.25, 0.5, 0.75))
    above_unit = np.maximum(own.seconds - unit.seconds, 0)
    waited = _median(above_unit if own.waited is None else own.waited)
    return {
        "step_seconds": float(middle),
        "low": float(low),
        "high": float(high),
        "ratio_to_ddp": None if ddp is None else _median(ddp.seconds / own.seconds),
        "ratio_to_limit": _median(own.seconds / np.maximum(unit.seconds, own.wire_seconds)),
        "ratio_to_compute": _median(own.seconds / unit.seconds),
        "sent_bytes": own.sent,
        "waited_seconds": waited,
        "hidden_share": max(0.0, 1 - waited / own.wire_seconds) if own.wire_seconds else None,
    }


def _median(values: NDArray[np.float64]) -> float:
    return float(np.median(values))


def memory_cases(raw: Mapping[str, Any]) -> list[Case]:
    """One case a variant of a run with ``--memory``; ``memory_above_local`` is in units of the parameters."""
    return [
        {
            "variant": name,
            "extra_memory_bytes": _above(raw, name),
            "memory_above_local": _above(raw, name) / raw["parameter_bytes"],
        }
        for name in raw["results"][0]
        if name != "none"
    ]


class _Blocks:
    """One variant's numbers, one for each block, of the slowest worker and of the host that sends most.

    What one of the workers did not count is None.
    """

    def __init__(self, raw: Mapping[str, Any], name: str, rates: Sequence[str]) -> None:
        samples = np.array([own[name][1] for own in raw["results"]], dtype=float)  # None becomes NaN
        seconds, sent, waited = samples.transpose(2, 0, 1)  # each [workers, blocks]
        self.seconds = seconds.max(0)
        self.waited = None if np.isnan(waited).any() else waited.max(0)
        self.sent: float | None = None
        self.wire_seconds = 0.0
        if not np.isnan(sent).any():
            first_workers = range(0, len(sent), raw["workers_per_host"])
            # Bytes are a count: where a variant talks only now and then, a median would miss some of it.
            hosts = np.add.reduceat(sent, first_workers).mean(1).tolist()
            self.sent = max(hosts)
            bits = [bits_per_second(rate) or math.inf for rate in rates]
            framing = 1.0 if raw["framed"] else WIRE_OVER_PAYLOAD
            self.wire_seconds = framing * max(8 * own / rate for own, rate in zip(hosts, bits, strict=True))


def _above(raw: Mapping[str, Any], name: str) -> int:
    """Memory above that of ``none``, the largest over the workers."""
    return max(int(own[name][0]) - int(own["none"][0]) for own in raw["results"])


COLUMNS = (
    ("step, ms", "step_seconds", 1e3, ".1f"),
    ("low", "low", 1e3, ".1f"),
    ("high", "high", 1e3, ".1f"),
    ("DDP / it", "ratio_to_ddp", 1, ".2f"),
    ("it / limit", "ratio_to_limit", 1, ".2f"),
    ("it / compute", "ratio_to_compute", 1, ".2f"),
    ("sent, MB", "sent_bytes", 1e-6, ".2f"),
    ("waited, ms", "waited_seconds", 1e3, ".1f"),
    ("hidden", "hidden_share", 1, ".2f"),
    ("extra, MB", "extra_memory_bytes", 1e-6, ".1f"),
    ("extra / parameters", "memory_above_local", 1, ".3f"),
)
"""Heading, key of a case, what it is multiplied by, how it is shown."""


def table(cases: Sequence[Mapping[str, Any]], title: str) -> Table:
    """A row for each variant; columns without a value are left out."""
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


def show(result: Mapping[str, Any]) -> None:
    """Print the table, and below it what was left out and why."""
    console = files.make_console()
    console.print(table(result["cases"], result["what"]))
    for name, reason in result["left_out"].items():
        console.print(f"left out: {name}\n  {reason}", markup=False, soft_wrap=True)


def plot(path: Path, result: Mapping[str, Any]) -> None:
    """Draw a bar for each variant, its quartiles, the compute time and each one's limit.

    Raises:
        SettingsError: matplotlib is not installed, or the file cannot be written.
    """
    cases = result["cases"]
    figure = pictures.figure(8, 1.5 + 0.4 * len(cases))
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
    pictures.save(figure, path, "png")
