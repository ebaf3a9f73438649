"""Describe a cluster to the planner as it would run with ``balance=speed``, in whole rows."""

from __future__ import annotations

from hf_decentral.balance.shares import MicroBatchSplitLimits, assign_rows_to_workers, count_rows_per_worker
from hf_decentral.timing.balancing import apply_batch_balancing, list_relative_worker_speeds
from hf_decentral.timing.measured import ClusterProfile

_MAX_COUNTED_ROWS = 100_000  # in larger batches, rounding to whole rows does not matter


def balance_cluster_profile(
    profile: ClusterProfile, global_batch: float | None, notes: list[str]
) -> ClusterProfile:
    """Return the cluster with rows shared by speed, or ``profile`` itself if that gains too little.

    If the batch size is known, workers get the whole rows that training would give them. If those are too few
    to share, that is appended to ``notes``.
    """
    balanced = apply_batch_balancing(profile)
    if balanced is profile or global_batch is None or global_batch > _MAX_COUNTED_ROWS:
        return balanced
    sizes = [max(1, round(global_batch / profile.workers))] * profile.workers
    speeds = dict(enumerate(list_relative_worker_speeds(profile)))
    rows = count_rows_per_worker(assign_rows_to_workers(sizes, speeds, MicroBatchSplitLimits()))
    if (balanced := apply_batch_balancing(profile, list(rows.values()))) is profile:
        notes.append(f"a global batch of {global_batch:g} has too few rows to share by speed")
    return balanced
