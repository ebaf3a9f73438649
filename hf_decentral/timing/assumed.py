"""A cluster from plain figures, where none was measured or another one is planned."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from hf_decentral.errors import SettingsError, missing_flag, out_of_range
from hf_decentral.timing.cluster import Cluster, Law
from hf_decentral.timing.measured import Measured, Work
from hf_decentral.timing.units import MODELS


def parameters(name: str) -> int:
    """The parameters of a model."""
    key = name.strip().lower()
    return MODELS[key if key in MODELS else name]


STEP_PASSES, COMBINE_PASSES = 7, 3
"""Reads and writes of all parameters by a step of Adam (four read, three written), and by a weighted sum."""

MOST_WORKERS = 4096

UNCERTAINTY: Mapping[str, float] = {"compute": 0.1, "link": 0.2, "inside": 0.3}
"""Relative errors of figures that were not measured. The rate in a data sheet is seldom reached."""

_MEMORY_BYTES = 600e9  # a second, for the optimizer's step: an A40's
_MOST_LOCAL = 0.2  # largest share of the optimizer in a step
_LATENCY, _INSIDE_LATENCY = 30e-6, 5e-6  # seconds of a message between hosts and inside one
_SAME_SIZE = 0.02  # relative difference in bytes up to which two models are taken for one


@dataclass(frozen=True)
class Figures:
    """What is known of a cluster and a model; None: not known."""

    parameter_bytes: float | None = None  # bytes of the parameters
    hosts: int | None = None  # number of hosts
    workers_per_host: int | None = None  # on each of them
    link: str | None = None  # rate between hosts, as `bits_per_second` reads it
    intra_link: str | None = None  # rate inside a host
    latency: float | None = None  # seconds of a message between hosts
    step_seconds: float | None = None  # of forward, backward and the optimizer's step of one worker
    step_cv: float | None = None  # standard deviation of forward and backward, as a share of their mean
    slow: Mapping[int, float] | None = None  # factors on the compute time of some workers
    dtype: str | None = None  # of the parameters, a name of `DTYPES`


def assumed(figures: Figures, model: str = "") -> Measured:
    """A cluster of such figures.

    Adam reads and writes the parameters seven times, at 600 GB/s, and takes a fifth of the step at most; a
    weighted sum with what arrived does so three times. Forward is a third of the rest, with sixteen equal
    layers.

    Args:
        figures: at least ``parameter_bytes`` and ``step_seconds``, and ``link`` for several hosts. By default
            one host with one worker, a PCIe bus inside, and a coefficient of variation of 0.05.
    """
    hosts, size = _layout(figures, 1, 1)
    if figures.parameter_bytes is None:
        raise missing_flag("--model or --params", "for the bytes that travel")
    if figures.step_seconds is None:
        raise missing_flag("--step-seconds", "for what an exchange can hide behind")
    if hosts > 1 and figures.link is None:
        raise missing_flag("--link", "for the bytes between hosts")
    local = min(_MOST_LOCAL * figures.step_seconds, STEP_PASSES * figures.parameter_bytes / _MEMORY_BYTES)
    cv = 0.05 if figures.step_cv is None else figures.step_cv
    cluster = Cluster(
        compute=spread(figures.step_seconds - local, cv),
        slow=dict(figures.slow or {}),
        link=figures.link or "none",
        latency=_LATENCY if figures.latency is None else figures.latency,
        hosts=_hosts(hosts, size),
        inside=figures.intra_link or "160gbit",
        inside_latency=_INSIDE_LATENCY,
    )
    combine = COMBINE_PASSES / STEP_PASSES * local
    work = Work(figures.parameter_bytes, local_seconds=local, combine_seconds=combine)
    about = {"assumed": True, "dtype": figures.dtype or "float32"}
    return Measured(hosts * size, cluster, work, model, dict(UNCERTAINTY), about)


def instead(measured: Measured, figures: Figures, flag: str = "--params") -> tuple[Measured, list[str]]:
    """The measured cluster with some figures replaced, and notes on what that means.

    Figures given by hand have the uncertainty of an assumption, and so has a network of another size.

    Args:
        flag: the flag that gave the size of the model, for an error.

    Raises:
        SettingsError: a model of another size without ``step_seconds``, or figures that are missing or
            out of range.
    """
    notes: list[str] = []
    other = _other_times(_other_model(measured, figures, flag), figures)
    other = _other_hosts(other, figures, notes)
    cluster, changes = other.cluster, dict[str, Any]()
    # A link that did not exist in the measurement has a latency of 0.
    if figures.link is not None:
        changes = {"link": figures.link, "latency": cluster.latency or _LATENCY}
    if figures.intra_link is not None:
        changes["inside"] = figures.intra_link
        changes["inside_latency"] = cluster.inside_latency or _INSIDE_LATENCY
    if figures.latency is not None:
        changes["latency"] = figures.latency
    if figures.slow is not None:
        changes["slow"] = dict(figures.slow)
    unsure: list[str] = [name for name in ("link", "inside") if name in changes]
    if figures.step_seconds is not None:
        unsure.append("compute")
    return _unsure(replace(other, cluster=replace(cluster, **changes)), unsure), notes


def spread(mean: float, cv: float) -> str:
    """The text of a lognormal law with this mean in seconds and this coefficient of variation."""
    if cv == 0:
        return f"{mean:.9g}"
    variance = math.log1p(cv * cv)
    return Law("lognormal", (mean * math.exp(-variance / 2), math.sqrt(variance))).text


def is_measured(measured: Measured, parameter_bytes: float) -> bool:
    """Whether a model of that size may be the one that was measured."""
    return abs(parameter_bytes / measured.work.parameter_bytes - 1) <= _SAME_SIZE


def _other_model(measured: Measured, figures: Figures, flag: str) -> Measured:
    work, size = measured.work, figures.parameter_bytes
    was = measured.about.get("dtype", "float32")
    dtype = figures.dtype or was
    if size is None or (is_measured(measured, size) and dtype == was):
        return measured
    ratio = size / work.parameter_bytes
    if figures.step_seconds is None:
        raise SettingsError(
            f"{flag} makes {size / 1e6:,.4g} MB of parameters, and {work.parameter_bytes / 1e6:,.4g} MB "
            "were measured",
            "a step of another model takes another time",
            "give its --step-seconds, or calibrate with it",
        )
    if dtype != was:  # codes are another share of the bytes then
        work = replace(work, codings={}, gradient_codings={})
    longer = replace(work.times(ratio), parameter_bytes=size)
    return replace(measured, work=longer, model="", about={**measured.about, "dtype": dtype})


def _other_times(measured: Measured, figures: Figures) -> Measured:
    law, work = measured.cluster.law, measured.work
    mean, step = law.mean, figures.step_seconds
    if step is not None:
        local = min(work.local_seconds, _MOST_LOCAL * step)
        mean = step - local
        measured = replace(measured, work=replace(work, local_seconds=local))
    cv = figures.step_cv
    text = law.times(mean / law.mean).text if cv is None else spread(mean, cv)
    return replace(measured, cluster=replace(measured.cluster, compute=text))


def _other_hosts(measured: Measured, figures: Figures, notes: list[str]) -> Measured:
    if figures.hosts is None and figures.workers_per_host is None:
        return measured
    sizes = per_host(measured)
    if figures.workers_per_host is None:
        check_even(sizes)
    hosts, size = _layout(figures, len(sizes), sizes[0])
    if [size] * hosts == sizes:
        return measured
    if hosts > 1 and len(sizes) == 1 and figures.link is None:
        raise missing_flag("--link", "for the bytes between hosts, of which one was measured")
    if size > 1 and max(sizes) == 1 and figures.intra_link is None:
        raise missing_flag(
            "--intra-link", "for the bytes inside a host, since one worker on each was measured"
        )
    known = f"{len(sizes)} x {sizes[0]}" if len(set(sizes)) == 1 else ",".join(map(str, sizes))
    notes.append(
        f"{known} workers were measured (hosts x workers of each); {hosts} x {size} are extrapolated"
    )
    other = laid_out(measured, hosts, size)
    if gone := sorted(set(measured.cluster.slow) - set(other.cluster.slow)):
        notes.append(f"slow workers that are no longer there: {gone}")
    return _unsure(other, ("link", "inside"))


def laid_out(measured: Measured, hosts: int, size: int) -> Measured:
    """The same links, compute times and slow workers on ``hosts`` hosts with ``size`` workers each."""
    workers = hosts * size
    slow = {worker: factor for worker, factor in measured.cluster.slow.items() if worker < workers}
    cluster = replace(measured.cluster, hosts=_hosts(hosts, size), slow=slow)
    return replace(measured, workers=workers, cluster=cluster)


def per_host(measured: Measured) -> list[int]:
    """Workers of each host."""
    numbers = measured.hosts
    return [numbers.count(host) for host in dict.fromkeys(numbers)]


def _unsure(measured: Measured, names: Sequence[str]) -> Measured:
    wider = {name: max(UNCERTAINTY[name], measured.uncertainty.get(name, 0.0)) for name in names}
    return replace(measured, uncertainty={**measured.uncertainty, **wider})


def _hosts(hosts: int, size: int) -> tuple[int, ...]:
    return tuple(host for host in range(hosts) for _ in range(size))


def _layout(figures: Figures, hosts: int, size: int) -> tuple[int, int]:
    """Hosts, and workers on each of them, by default the given ones."""
    for flag, value in (("--hosts", figures.hosts), ("--workers-per-host", figures.workers_per_host)):
        if value is not None and value < 1:
            advice = "count the machines, and the workers on each"
            raise out_of_range(flag, value, "a whole number, 1 or more", advice)
    hosts, size = figures.hosts or hosts, figures.workers_per_host or size
    if hosts * size > MOST_WORKERS:
        raise SettingsError(
            f"{hosts * size:,} workers were asked for",
            f"expected {MOST_WORKERS:,} at most: every worker's steps are drawn one by one",
            "plan for fewer; from some hundred on a step changes little with their number",
        )
    return hosts, size


def check_even(sizes: Sequence[int]) -> None:
    """Refuse hosts with different numbers of workers."""
    if len(set(sizes)) > 1:
        raise SettingsError(
            f"the hosts have {','.join(map(str, sizes))} workers",
            "a launch file has one number for all hosts, and so has a plan for other hosts",
            "give --hosts and --workers-per-host, both",
        )
