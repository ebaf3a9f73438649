"""Describe a cluster to the planner as it would run with ``balance=speed``."""

from __future__ import annotations

import math
import random
from dataclasses import replace

from hf_decentral.errors import SettingsError
from hf_decentral.features.balance.lengths.costs import TokenCost
from hf_decentral.features.balance.lengths.plan import BatchLengths, plan_step, predict_step_seconds
from hf_decentral.features.balance.shares import (
    MicroBatchSplitLimits,
    assign_rows_to_workers,
    count_rows_per_worker,
)
from hf_decentral.job.config.values import SPEED
from hf_decentral.job.planner.balancing import apply_batch_balancing, list_relative_worker_speeds
from hf_decentral.job.planner.measured import ClusterProfile

_MAX_COUNTED_ROWS = 100_000  # in larger batches, rounding to whole rows does not matter
_DRAWN_SAMPLES = 4096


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
        notes.append(f"a global batch of {global_batch:g} has too few samples to share by speed")
    return balanced


def balance_by_tokens(
    profile: ClusterProfile,
    global_batch: float,
    accumulation: int,
    lengths: tuple[float, float],
    notes: list[str],
) -> ClusterProfile:
    """Return the cluster with steps that are regrouped and shared by tokens, and add that to ``notes``.

    Training's own planner shares out steps of log-normal lengths with this mean and standard deviation.

    Raises:
        SettingsError: the global batch is no whole number of micro-batches.
    """
    count = accumulation * (1 if profile.about.get("same_batch") else profile.workers)
    if global_batch % count:
        raise SettingsError(
            f"--global-batch {global_batch:g} was given with --lengths",
            f"expected a multiple of the step's {count} micro-batches",
            "correct it, --accumulation or --same-batch",
        )
    costs = {k: TokenCost(1 / speed) for k, speed in enumerate(list_relative_worker_speeds(profile))}
    draw = random.Random(0)
    stock = 0.0
    regrouped = 0.0
    shared = 0.0
    for _ in range(math.ceil(_DRAWN_SAMPLES / global_batch)):
        batches = [_draw_batch(draw, int(global_batch / count), *lengths) for _ in range(count)]
        plan = plan_step(batches, costs, is_measured=True)
        stock += TokenCost().predict_seconds(batch.tokens for batch in batches)
        regrouped += TokenCost().predict_seconds(group.tokens for own in plan.values() for group in own)
        shared += predict_step_seconds(plan, costs)
    notes.append(
        "--lengths compares only All-Reduce under --balance speed. It assumes that samples may be regrouped, "
        f"which gives a factor of {max(1.0, stock / regrouped):.2f} by less padding"
    )
    compute = profile.cluster.distribution.scaled(shared * profile.workers / stock).spec_string
    cluster = replace(profile.cluster, compute=compute, slow={})
    return replace(profile, cluster=cluster, about={**profile.about, "balance": SPEED})


def _draw_batch(draw: random.Random, size: int, mean: float, deviation: float) -> BatchLengths:
    variance = math.log(1 + (deviation / mean) ** 2)
    drawn = (draw.lognormvariate(math.log(mean) - variance / 2, variance**0.5) for _ in range(size))
    lengths = tuple(max(1, round(length)) for length in drawn)
    return BatchLengths(size * max(lengths), lengths, pool=True)
