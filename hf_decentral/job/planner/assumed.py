"""Describe a cluster from nominal figures, or override some figures of a measured one."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from hf_decentral.errors import SettingsError, missing_flag_error, out_of_range_error
from hf_decentral.job.planner.cluster import Cluster, Distribution
from hf_decentral.job.planner.measured import ClusterProfile, ModelWorkload
from hf_decentral.job.planner.units import format_rate, parse_bit_rate, serialize_rate
from hf_decentral.topology.base import MAX_WORKERS
from hf_decentral.utils.network import estimate_tcp_rate

STEP_PASSES = 7
COMBINE_PASSES = 3
"""Memory passes over the parameters in an Adam step (four reads, three writes), and in a weighted sum."""

UNCERTAINTY: Mapping[str, float] = {"compute": 0.1, "link": 0.2, "inside": 0.3}
"""Relative errors assumed for unmeasured figures. Links seldom reach their data sheet's rate."""

_MEMORY_BYTES_PER_SECOND = 600e9  # memory bandwidth of an A40, which limits the optimizer step
_MAX_OPTIMIZER_SHARE = 0.2  # of the step time
_LATENCY = 30e-6  # seconds between hosts
_INSIDE_LATENCY = 5e-6  # seconds inside a host
_CONNECTIONS = 32
# A message waits for its slowest connection, so it gets this share of their rates (see bare_exchange.py).
_CONNECTION_USE = 0.3
_BACKWARD_SHARE = 1 - ModelWorkload.forward_share  # of a micro-batch
_SIZE_TOLERANCE = 0.02  # two models within this relative size count as the same


@dataclass(frozen=True)
class NominalClusterSpec:
    """Values that the user supplies instead of measuring them, such as the bandwidth, step time and model
    size.

    A field is None if the user did not supply it.
    """

    parameter_bytes: float | None = None  # bytes of the parameters
    hosts: int | None = None  # number of hosts
    workers_per_host: int | None = None  # workers on each host
    link: str | None = None  # bandwidth between hosts, as `parse_bit_rate` reads it
    intra_link: str | None = None  # bandwidth inside a host
    latency: float | None = None  # latency between hosts, in seconds
    step_seconds: float | None = None  # one worker's forward, backward and optimizer step
    step_cv: float | None = None  # coefficient of variation of the forward and backward time
    slow: Mapping[int, float] | None = None  # factors on the compute time of some workers
    dtype: str | None = None  # dtype of the parameters, a key of `DTYPES`


def build_nominal_cluster_profile(figures: NominalClusterSpec, model: str = "") -> ClusterProfile:
    """Build the planner's cluster description from user-supplied values, without measuring anything.

    The step time is split by assumption. The optimizer (Adam) makes seven passes over the parameters at 600
    GB/s, but takes at most a fifth of the step. The rest is compute in sixteen equal layers, a third of it in
    forward. Averaging with received parameters makes three passes.

    Args:
        figures: at least ``parameter_bytes`` and ``step_seconds``, and ``link`` for several hosts. By default
            one host with one worker, a PCIe bus inside, and a coefficient of variation of 0.05.
    """
    hosts, size = _resolve_host_layout(figures, 1, 1)
    if figures.parameter_bytes is None:
        raise missing_flag_error("--model or --params", "to count the bytes that are sent")
    if figures.step_seconds is None:
        raise missing_flag_error("--step-seconds", "to estimate how much communication overlaps with compute")
    if hosts > 1 and figures.link is None:
        raise missing_flag_error("--link", "to time the communication between hosts")
    local = min(
        _MAX_OPTIMIZER_SHARE * figures.step_seconds,
        STEP_PASSES * figures.parameter_bytes / _MEMORY_BYTES_PER_SECOND,
    )
    cv = 0.05 if figures.step_cv is None else figures.step_cv
    cluster = Cluster(
        compute=format_lognormal_spec(figures.step_seconds - local, cv),
        slow=dict(figures.slow or {}),
        link=figures.link or "none",
        latency=_LATENCY if figures.latency is None else figures.latency,
        hosts=_assign_workers_to_hosts(hosts, size),
        inside=figures.intra_link or "160gbit",
        inside_latency=_INSIDE_LATENCY,
    )
    combine = COMBINE_PASSES / STEP_PASSES * local
    work = ModelWorkload(figures.parameter_bytes, local_seconds=local, combine_seconds=combine)
    about = {"assumed": True, "dtype": figures.dtype or "float32"}
    return ClusterProfile(hosts * size, cluster, work, model, dict(UNCERTAINTY), about)


def override_measurements(
    profile: ClusterProfile, overrides: NominalClusterSpec, model_size_flag: str = "--params"
) -> tuple[ClusterProfile, list[str]]:
    """Replace measured values of a cluster, such as its bandwidth, with those that the user supplied.

    Return the new cluster description and notes on what was extrapolated. Replaced values get the wider
    uncertainty of assumed ones. So do the bandwidths if the number of hosts or workers changes.

    Args:
        model_size_flag: the flag that gave the model size, for error messages.

    Raises:
        SettingsError: a model of another size without ``step_seconds``, or figures that are missing or
            out of range.
    """
    notes: list[str] = []
    other = _override_step_time(_override_model_size(profile, overrides, model_size_flag), overrides)
    other = _override_host_layout(other, overrides, notes)
    cluster = other.cluster
    changes = dict[str, Any]()
    # A link that did not exist in the measurement has a latency of 0.
    if overrides.link is not None:
        changes = {"link": overrides.link, "latency": cluster.latency or _LATENCY}
    if overrides.intra_link is not None:
        changes["inside"] = overrides.intra_link
        changes["inside_latency"] = cluster.inside_latency or _INSIDE_LATENCY
    if overrides.latency is not None:
        changes["latency"] = overrides.latency
    if overrides.slow is not None:
        changes["slow"] = dict(overrides.slow)
    uncertain: list[str] = [name for name in ("link", "inside") if name in changes]
    if overrides.step_seconds is not None:
        uncertain.append("compute")
    return _widen_measurement_uncertainty(
        replace(other, cluster=replace(cluster, **changes)), uncertain
    ), notes


def apply_accumulation(profile: ClusterProfile, micro_batches: int) -> ClusterProfile:
    """Split a step into micro-batches. All-Reduce sends only during the backward pass of the last one."""
    return replace(profile, work=replace(profile.work, forward_share=1 - _BACKWARD_SHARE / micro_batches))


def share_one_batch(profile: ClusterProfile) -> ClusterProfile:
    """Return the cluster as it runs with ``same_batch``, given one in which each worker has a whole batch."""
    backward = 1 - profile.work.forward_share
    # The last backward pass stays as long, until a worker has less than one micro-batch.
    backward = max(backward, min(profile.workers * backward, _BACKWARD_SHARE))
    return replace(
        profile.stretched(compute=1 / profile.workers),
        work=replace(profile.work, forward_share=1 - backward),
        about={**profile.about, "same_batch": True},
    )


def apply_packet_loss(profile: ClusterProfile, loss: float) -> tuple[ClusterProfile, str]:
    """Limit the link to what TCP carries if this fraction of packets is lost; also return a note on that."""
    cluster = profile.cluster
    one = estimate_tcp_rate(2 * (cluster.latency or _LATENCY), loss)
    rate = 1 / (1 / (parse_bit_rate(cluster.link) or math.inf) + 1 / (_CONNECTIONS * _CONNECTION_USE * one))
    one, rate = (float(f"{estimate:.2g}") for estimate in (min(one, rate), rate))
    note = (
        f"at {100 * loss:g} % packet loss All-Reduce in plain or bf16 gets about {format_rate(one)}, over "
        f"one TCP connection; the other rows get {format_rate(rate)}, over the several that "
        "`hf-decentral launch` opens"
    )
    about = {**profile.about, "one_connection_share": one / rate}
    return replace(profile, cluster=replace(cluster, link=serialize_rate(rate)), about=about), note


def limit_to_one_connection(profile: ClusterProfile) -> ClusterProfile:
    """Return the cluster with the link's rate for traffic that is not striped."""
    if not (share := profile.about.get("one_connection_share")):
        return profile
    rate = parse_bit_rate(profile.cluster.link)
    return replace(profile, cluster=replace(profile.cluster, link=serialize_rate(rate and share * rate)))


def format_lognormal_spec(mean: float, cv: float) -> str:
    """Return text such as ``"lognormal(0.1, 0.3)"`` for durations with this mean (seconds) and coefficient of
    variation.
    """
    if cv == 0:
        return f"{mean:.9g}"
    variance = math.log1p(cv * cv)
    return Distribution("lognormal", (mean * math.exp(-variance / 2), math.sqrt(variance))).spec_string


def matches_model_size(profile: ClusterProfile, parameter_bytes: float) -> bool:
    """Return whether ``parameter_bytes`` is the size of the measured model, within 2 %."""
    return abs(parameter_bytes / profile.work.parameter_bytes - 1) <= _SIZE_TOLERANCE


def _override_model_size(
    profile: ClusterProfile, overrides: NominalClusterSpec, model_size_flag: str
) -> ClusterProfile:
    work = profile.work
    size = overrides.parameter_bytes
    measured_dtype = profile.about.get("dtype", "float32")
    dtype = overrides.dtype or measured_dtype
    if size is None or (matches_model_size(profile, size) and dtype == measured_dtype):
        return profile
    ratio = size / work.parameter_bytes
    if overrides.step_seconds is None:
        raise SettingsError(
            f"{model_size_flag} makes {size / 1e6:,.4g} MB of parameters, and "
            f"{work.parameter_bytes / 1e6:,.4g} MB were measured",
            "the measured step time does not apply to a model of another size",
            "give its --step-seconds, or calibrate with it",
        )
    if dtype != measured_dtype:  # the measured compression ratios hold only for the measured dtype
        work = replace(work, codings={}, gradient_codings={})
    scaled = replace(work.scaled(ratio), parameter_bytes=size)
    return replace(profile, work=scaled, model="", about={**profile.about, "dtype": dtype})


def _override_step_time(profile: ClusterProfile, overrides: NominalClusterSpec) -> ClusterProfile:
    law = profile.cluster.distribution
    work = profile.work
    mean = law.mean
    step = overrides.step_seconds
    if step is not None:
        local = min(work.local_seconds, _MAX_OPTIMIZER_SHARE * step)
        mean = step - local
        profile = replace(profile, work=replace(work, local_seconds=local))
    cv = overrides.step_cv
    text = law.scaled(mean / law.mean).spec_string if cv is None else format_lognormal_spec(mean, cv)
    return replace(profile, cluster=replace(profile.cluster, compute=text))


def _override_host_layout(
    profile: ClusterProfile, overrides: NominalClusterSpec, notes: list[str]
) -> ClusterProfile:
    if overrides.hosts is None and overrides.workers_per_host is None:
        return profile
    sizes = count_workers_per_host(profile)
    if overrides.workers_per_host is None:
        check_equal_host_sizes(sizes)
    hosts, size = _resolve_host_layout(overrides, len(sizes), sizes[0])
    if [size] * hosts == sizes:
        return profile
    if hosts > 1 and len(sizes) == 1 and overrides.link is None:
        raise missing_flag_error("--link", "to time several hosts, since only one was measured")
    if size > 1 and max(sizes) == 1 and overrides.intra_link is None:
        raise missing_flag_error(
            "--intra-link", "to time links inside a host, since one worker per host was measured"
        )
    known = f"{len(sizes)} x {sizes[0]}" if len(set(sizes)) == 1 else ",".join(map(str, sizes))
    notes.append(
        f"{known} workers were measured (hosts x workers of each); {hosts} x {size} are extrapolated"
    )
    other = resize_cluster(profile, hosts, size)
    if dropped := sorted(set(profile.cluster.slow) - set(other.cluster.slow)):
        notes.append(f"slow workers that this layout does not have: {dropped}")
    return _widen_measurement_uncertainty(other, ("link", "inside"))


def resize_cluster(profile: ClusterProfile, hosts: int, workers_per_host: int) -> ClusterProfile:
    """Return the cluster with other numbers of hosts and workers per host, and the same links and speeds."""
    workers = hosts * workers_per_host
    slow = {worker: factor for worker, factor in profile.cluster.slow.items() if worker < workers}
    cluster = replace(profile.cluster, hosts=_assign_workers_to_hosts(hosts, workers_per_host), slow=slow)
    return replace(profile, workers=workers, cluster=cluster)


def count_workers_per_host(profile: ClusterProfile) -> list[int]:
    """Return the number of workers on each host."""
    numbers = profile.hosts
    return [numbers.count(host) for host in dict.fromkeys(numbers)]


def _widen_measurement_uncertainty(profile: ClusterProfile, field_names: Sequence[str]) -> ClusterProfile:
    wider = {name: max(UNCERTAINTY[name], profile.uncertainty.get(name, 0.0)) for name in field_names}
    return replace(profile, uncertainty={**profile.uncertainty, **wider})


def _assign_workers_to_hosts(hosts: int, workers_per_host: int) -> tuple[int, ...]:
    return tuple(host for host in range(hosts) for _ in range(workers_per_host))


def _resolve_host_layout(
    overrides: NominalClusterSpec, default_hosts: int, default_workers_per_host: int
) -> tuple[int, int]:
    """Return the user's numbers of hosts and of workers per host, with defaults for those not supplied."""
    for flag, value in (("--hosts", overrides.hosts), ("--workers-per-host", overrides.workers_per_host)):
        if value is not None and value < 1:
            advice = "count the machines, and the workers on each"
            raise out_of_range_error(flag, value, "a whole number, 1 or more", advice)
    default_hosts = overrides.hosts or default_hosts
    default_workers_per_host = overrides.workers_per_host or default_workers_per_host
    if default_hosts * default_workers_per_host > MAX_WORKERS:
        raise SettingsError(
            f"{default_hosts * default_workers_per_host:,} workers were asked for",
            f"expected {MAX_WORKERS:,} at most: the steps of every worker are simulated",
            "plan for fewer; beyond a few hundred workers the step time changes little",
        )
    return default_hosts, default_workers_per_host


def check_equal_host_sizes(workers_per_host: Sequence[int]) -> None:
    """Raise a :class:`SettingsError` unless all hosts have the same number of workers."""
    if len(set(workers_per_host)) > 1:
        raise SettingsError(
            f"the hosts have {','.join(map(str, workers_per_host))} workers",
            "a launch file, and a plan for another layout, need the same number of workers on every host",
            "give both --hosts and --workers-per-host",
        )
