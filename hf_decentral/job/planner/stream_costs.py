"""Describe streamed gossip to the planner: the schedule that a run would choose, and what a step costs."""

from __future__ import annotations

import math
from dataclasses import replace

from hf_decentral.job.config.strategy import ALLREDUCE, AUTO
from hf_decentral.job.planner.assumed import count_workers_per_host
from hf_decentral.job.planner.candidates import (
    CandidateStrategy,
    estimate_averaging_cost,
    get_parameter_dtype,
)
from hf_decentral.job.planner.codec_costs import guess_transformer_shapes
from hf_decentral.job.planner.iteration import SyncMethodSpec
from hf_decentral.job.planner.measured import ClusterProfile, CompressionCost
from hf_decentral.job.planner.stream import (
    FACTORIZING_COST,
    StreamConditions,
    count_model_payload_bytes,
    estimate_catch_up_seconds,
    fit_stream,
    format_stream,
)
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.sync.gossip import averaging as methods
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.topology.static import complete

_MAX_MACHINES = 8  # no step ratio is known for more
_SIMILAR_CODEC = "int4"  # a calibration times it, but not the stream's


def find_schedule(topology: str, averaging: str) -> StreamSchedule | None:
    """Return the schedule of a configuration, or None unless it is streamed gossip."""
    is_stream = topology != ALLREDUCE and methods.is_stream(averaging)
    return methods.build(averaging).stream if is_stream else None


def derive_conditions(profile: ClusterProfile) -> StreamConditions:
    """Return the conditions that a run on this cluster would measure."""
    cluster, work, machines = profile.cluster, profile.work, len(set(profile.hosts))
    numel = work.parameter_bytes / get_parameter_dtype(profile).itemsize
    shapes = work.shapes or guess_transformer_shapes(numel)
    passes = [cluster.distribution.mean * cluster.slow.get(worker, 1.0) for worker in range(profile.workers)]
    codec = _estimate_codec_cost(profile)
    conditions = StreamConditions(
        machines,
        work.parameter_bytes,
        count_model_payload_bytes(shapes) * numel / sum(map(math.prod, shapes)),
        (parse_bit_rate(cluster.link) or math.inf) / (2 if cluster.half_duplex else 1),
        2 * cluster.latency,
        max(passes) + work.local_seconds,
    )
    turn = conditions.estimate_turn_seconds(codec.before_seconds, codec.after_seconds)
    return replace(conditions, quantizing_seconds=turn, factorizing_seconds=FACTORIZING_COST * turn)


def _estimate_codec_cost(profile: ClusterProfile) -> CompressionCost:
    return estimate_averaging_cost(profile, _SIMILAR_CODEC) or CompressionCost(1.0)


def list_automatic_stream(profile: ClusterProfile) -> list[CandidateStrategy]:
    """Return the stream that ``topology="auto"`` would take; nothing where it would take plain gossip."""
    if not 1 < len(set(profile.hosts)) <= _MAX_MACHINES:
        return []
    conditions = derive_conditions(profile)
    if conditions.hides_plain_gossip:
        return []
    return [CandidateStrategy(AUTO, format_stream(fit_stream(conditions)), complete(profile.workers))]


def build_stream_method(profile: ClusterProfile, schedule: StreamSchedule) -> SyncMethodSpec:
    """Describe a stream for the step simulation."""
    conditions, workers = derive_conditions(profile), profile.workers
    # The simulation has a message from every worker to every other; a machine's link carries this many.
    messages = max(1, conditions.machines - 1) * (workers / conditions.machines) ** 2
    encoding = _estimate_codec_cost(profile).before_seconds
    turns_per_step = FACTORIZING_COST / schedule.interval if schedule.interval else 1 / schedule.period
    cost = CompressionCost(
        conditions.period_bytes / (schedule.period * messages * conditions.model_bytes),
        encoding * turns_per_step,
        (conditions.quantizing_seconds - encoding) * turns_per_step / (workers - 1),
    )
    return SyncMethodSpec(complete(workers), cost, conditions.model_bytes, "awc", schedule.delay - 1)


def add_stream_waits(profile: ClusterProfile, planned_steps: int) -> ClusterProfile:
    """Add to a step what no compute overlaps: the mean inside a machine, and its share of the run's end."""
    work = profile.work
    copies = compute_ring_traffic_factor(max(count_workers_per_host(profile)))
    seconds = 8 * copies * work.parameter_bytes / (parse_bit_rate(profile.cluster.inside) or math.inf)
    seconds += estimate_catch_up_seconds(derive_conditions(profile), planned_steps)
    # A worker adds one fragment to its weights, which the codec's cost includes.
    return replace(profile, work=replace(work, local_seconds=work.local_seconds + seconds, combine_seconds=0))
