"""Describe streamed gossip to the planner: the schedule that a run would choose, and what a step costs."""

from __future__ import annotations

import math
from dataclasses import replace

from hf_decentral.job.planner.assumed import count_workers_per_host
from hf_decentral.job.planner.candidates import estimate_averaging_cost, get_parameter_dtype
from hf_decentral.job.planner.codec_costs import guess_transformer_shapes
from hf_decentral.job.planner.iteration import SyncMethodSpec
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.measured import ClusterProfile, CompressionCost
from hf_decentral.job.planner.stream import (
    FACTORIZING_COST,
    StreamConditions,
    count_model_payload_bytes,
    estimate_catch_up_seconds,
)
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.topology.static import complete

_SIMILAR_CODEC = "int4"  # stands in for streamed gossip's codec, which a calibration does not time


def derive_conditions(profile: ClusterProfile) -> StreamConditions:
    """Estimate the sizes, link and times from which a run on this cluster would schedule streamed gossip."""
    job = Job.from_profile(profile)
    cluster = job.cluster
    work = job.work
    numel = work.parameter_bytes / get_parameter_dtype(profile).itemsize
    shapes = work.shapes or guess_transformer_shapes(numel)
    passes = [cluster.distribution.mean * cluster.slow.get(worker, 1.0) for worker in range(profile.workers)]
    codec = estimate_averaging_cost(profile, _SIMILAR_CODEC) or CompressionCost(1.0)
    conditions = StreamConditions(
        job.machines,
        work.parameter_bytes,
        count_model_payload_bytes(shapes) * numel / sum(map(math.prod, shapes)),
        (parse_bit_rate(cluster.link) or math.inf) / (2 if cluster.half_duplex else 1),
        2 * cluster.latency,
        max(passes) + work.local_seconds,
        is_relayed=job.is_relayed,
    )
    turn = conditions.estimate_turn_seconds(codec.before_seconds, codec.after_seconds)
    return replace(conditions, quantizing_seconds=turn, factorizing_seconds=FACTORIZING_COST * turn)


def build_stream_method(profile: ClusterProfile, schedule: StreamSchedule) -> SyncMethodSpec:
    """Describe streamed gossip with this schedule as a method that the step simulation can time."""
    conditions = derive_conditions(profile)
    workers = profile.workers
    # The simulation has a message from every worker to every other; a machine's link carries this many.
    messages = max(1, conditions.machines - 1) * (workers / conditions.machines) ** 2
    cost = CompressionCost(conditions.period_bytes / (schedule.period * messages * conditions.model_bytes))
    return SyncMethodSpec(complete(workers), cost, conditions.model_bytes, "awc", schedule.delay - 1)


def add_stream_waits(job: Job, schedule: StreamSchedule) -> Job:
    """Return the job with a step that includes the costs of streamed gossip that no compute overlaps.

    Those are encoding, averaging inside a machine, and a share of the catch-up at the run's end.
    """
    work = job.work
    cluster = job.cluster
    conditions = derive_conditions(job)
    copies = compute_ring_traffic_factor(max(count_workers_per_host(job)))
    seconds = 8 * copies * work.parameter_bytes / (parse_bit_rate(cluster.inside) or math.inf)
    turn = conditions.factorizing_seconds if schedule.interval else conditions.quantizing_seconds
    seconds += turn / schedule.steps_between_turns + estimate_catch_up_seconds(conditions, job.steps)
    if cluster.latency <= (schedule.delay - 1) * conditions.step_seconds:
        cluster = replace(cluster, latency=0.0)  # fragments are in flight together
    # A worker adds one fragment to its weights, which the turn includes.
    work = replace(work, local_seconds=work.local_seconds + seconds, combine_seconds=0)
    return replace(job, cluster=cluster, work=work)
