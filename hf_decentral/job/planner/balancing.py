"""Describe workers of unequal speed, and how their compute times change when rows are shared by speed.

Both are factors on a worker's compute time, :attr:`hf_decentral.job.planner.cluster.Cluster.slow`, so the
step simulation needs to know of neither.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from hf_decentral.job.config.speeds import assign_speeds_to_workers
from hf_decentral.job.config.values import SPEED
from hf_decentral.job.planner.measured import ClusterProfile

MIN_GAIN = 1.03
"""Balancing is planned only if it shortens the slowest worker's compute by this factor."""


def replace_worker_speeds(profile: ClusterProfile, speeds: Sequence[float]) -> ClusterProfile:
    """Return the cluster with these relative speeds; the fastest workers have its compute time.

    Args:
        speeds: one for each worker, or one for each host.

    Raises:
        SettingsError: the speeds fit neither the workers nor the hosts.
    """
    advice = "correct it, or --hosts and --workers-per-host"
    speeds = assign_speeds_to_workers("--speeds", speeds, profile.hosts, advice)
    fastest = max(speeds)
    slow = {worker: fastest / speed for worker, speed in enumerate(speeds) if speed < fastest}
    return replace(profile, cluster=replace(profile.cluster, slow=slow))


def list_relative_worker_speeds(profile: ClusterProfile) -> list[float]:
    """Return each worker's relative speed."""
    return [1 / profile.cluster.slow.get(worker, 1.0) for worker in range(profile.workers)]


def apply_batch_balancing(profile: ClusterProfile, rows: Sequence[float] | None = None) -> ClusterProfile:
    """Return the cluster as it runs with ``balance=speed``, or ``profile`` itself if that gains too little.

    The time of a pass is taken to be proportional to its rows.

    Args:
        rows: each worker's rows of a step; by default they are in exact proportion to the speeds.
    """
    speeds = list_relative_worker_speeds(profile)
    rows = rows or speeds
    mean = fmean(rows)
    factors = [count / mean / speed for count, speed in zip(rows, speeds, strict=True)]
    longest = max(factors)
    if 1 / min(speeds) < MIN_GAIN * longest:
        return profile
    cluster = replace(
        profile.cluster,
        compute=profile.cluster.distribution.scaled(longest).spec_string,
        slow={worker: factor / longest for worker, factor in enumerate(factors) if factor < longest},
    )
    return replace(profile, cluster=cluster, about={**profile.about, "balance": SPEED})
