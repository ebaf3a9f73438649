"""Simulate the duration of training steps: compute, the transfer of buckets, averaging and the optimizer.

*Parameters* are averaged in buckets before, during or after the compute
(:mod:`hf_decentral.job.planner.clock`). *Gradients* are averaged during backward, with all workers or with
neighbours: a bucket is sent once backward has produced its last gradient. The quantized All-Reduce is
modelled on :mod:`hf_decentral.sync.allreduce.hooks`.

How much communication slows the compute is measured, not derived: see the overheads in
:class:`hf_decentral.job.planner.measured.ModelWorkload`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from hf_decentral.errors import out_of_range_error
from hf_decentral.job.planner.clock import SimulatedClock, StepTransfers
from hf_decentral.job.planner.cluster import Cluster, Vector
from hf_decentral.job.planner.links import CollectiveCosts, NetworkCostModel, RoundCosts
from hf_decentral.job.planner.measured import ClusterProfile, CompressionCost, ModelWorkload, Piece
from hf_decentral.sync.codecs.gradients.formats import count_hops_between_hosts
from hf_decentral.topology.base import Topology

MIB = 2.0**20
DDP_FIRST = 1 * MIB
DDP_BUCKET = 25 * MIB
"""Sizes at which DistributedDataParallel closes its first bucket and the others, by default."""

_ROUNDING = 1e-9
_HALF_BYTE = 0.5  # tolerance, since shares of the bytes are rounded


@dataclass(frozen=True)
class SyncMethodSpec:
    """The properties of a synchronization method (All-Reduce or gossip) that determine its step time.

    Attributes:
        topology: who averages with whom; None: an All-Reduce of the gradients.
        coding: the cost of compressing the messages; None if they are uncompressed.
        owned: whether this is a quantized All-Reduce, which splits large buckets and has one worker sum
            each shard.
        bucket_bytes: the approximate size of a bucket.
        order: ``"awc"``, ``"atc"`` or ``"cta"``; None: gradients are averaged, inside backward.
        late_by: extra steps that an exchange may stay in flight, beyond what its order needs.
        chunks: when each chunk of gradients is complete, and its share of the bytes; empty: as DDP's buckets.
        early_messages: what an All-Reduce sends from the step's start on, in messages of that size.
    """

    topology: Topology | None = None
    coding: CompressionCost | None = None
    bucket_bytes: float = DDP_BUCKET
    order: str | None = None
    late_by: int = 0
    owned: bool = False
    chunks: tuple[Piece, ...] = ()
    early_messages: float = 0.0


@dataclass(frozen=True)
class StepTimeBreakdown:
    """The mean step time of a run, split into compute, communication and waiting for stragglers.

    Attributes:
        step_seconds: the mean time of a step.
        compute_seconds: the part that a typical worker needs if it never waits.
        wire_seconds: the part that communication adds if every worker takes its mean compute time.
        straggler_seconds: the part that slow workers and slow steps add.
        sent_bytes: the mean bytes that a worker sends per step.
        limited_by: ``"wire"`` or ``"stragglers"``, whichever adds more; ``"compute"`` if they add under 5 %.
    """

    step_seconds: float
    compute_seconds: float
    wire_seconds: float
    straggler_seconds: float
    sent_bytes: float
    limited_by: str


class StepTimeSimulator:
    """Simulates the step times of workers that all use one synchronization method.

    Args:
        cluster: compute times and links.
        work: the model's size and the other costs of a step.
        method: the synchronization method.
        workers: number of workers, ``W``.
        seed: the seed of the compute times.
    """

    def __init__(
        self, cluster: Cluster, work: ModelWorkload, method: SyncMethodSpec, workers: int, seed: int = 0
    ) -> None:
        self._cluster = cluster
        self._work = work
        self._method = method
        self._seed = seed
        self._workers = workers
        self._clock = SimulatedClock(
            cluster, workers, method.order or "awc", seed, method.late_by, method.topology
        )
        self._transfers: dict[int, tuple[RoundCosts | None, StepTransfers | None]] = {}
        self._all_reduce_stages: list[tuple[float, float, float]] = []  # seconds to encode, send and decode
        self._overlapped_latency = 0.0
        self._all_reduce = self._clock.links.estimate_all_reduce_costs() if method.topology is None else None
        if method.owned and method.coding is not None:
            self._all_reduce = estimate_quantized_all_reduce_costs(cluster, workers, method.coding.payload)
        self.sent_bytes = 0.0

    def simulate_end_times(self, steps: int) -> Vector:
        """Return when each worker ends each step, ``[steps + 1, W]`` in seconds, starting from 0."""
        if steps < 1:
            raise out_of_range_error("steps", steps, "1 or more", "take a few periods of the topology")
        ends = np.zeros((steps + 1, self._workers))
        copies = 0.0
        for step, computing in enumerate(self._cluster.draw_step_seconds(self._workers, steps, self._seed)):
            costs, exchange = self._get_step_transfer_costs(step - self._method.late_by)
            copies += 0.0 if costs is None else costs.mean_payload_copies_sent
            if self._method.order is not None:
                self._clock.advance_with_compute_times(computing, exchange, self._work.local_seconds)
                ends[step + 1] = self._clock.next_step_start_times
            elif costs is None or exchange is None:
                ends[step + 1] = ends[step] + computing + self._work.local_seconds
            else:
                averaged = (
                    self._simulate_gradient_averaging(ends[step], computing, costs)
                    + exchange.overhead_seconds
                )
                ends[step + 1] = averaged + self._work.combine_seconds + self._work.local_seconds
        if self._method.early_messages:
            copies += steps * self._method.early_messages * self._early_costs.mean_payload_copies_sent
        self.sent_bytes = copies * self._payload_bytes / steps
        return ends

    @cached_property
    def _early_costs(self) -> RoundCosts:
        """The costs of sending residuals, which a host does not reduce uncompressed first."""
        return estimate_quantized_all_reduce_costs(self._cluster, self._workers, np.inf)

    @property
    def _payload_bytes(self) -> float:
        """The size in bytes of the model's parameters or gradients as sent to one peer."""
        coding = self._method.coding
        return self._work.parameter_bytes * (1.0 if coding is None else coding.payload)

    def _build_parameter_exchange(self, costs: RoundCosts) -> StepTransfers:
        """Return the transfer and averaging costs of one step's parameter exchange.

        Its overhead also holds for an exchange of gradients.
        """
        work = self._work
        coding = self._method.coding
        phases = [[(costs, self._payload_bytes)]]
        chunks = max(1, round(work.parameter_bytes / self._method.bucket_bytes))
        overhead = self._estimate_overhead_seconds(costs)
        if coding is None:
            return StepTransfers(
                phases, 0.0, work.combine_seconds * costs.max_messages_received, overhead, chunks
            )
        # One thread encodes, sends, waits for and decodes a bucket before it starts the next.
        before = coding.before_seconds + (costs.max_messages_received - 1) * coding.after_seconds
        return StepTransfers(phases, before, coding.after_seconds, overhead, chunks, at_once=True)

    def _get_step_transfer_costs(self, step: int) -> tuple[RoundCosts | None, StepTransfers | None]:
        """Return the costs of the transfers that start in ``step``; they are computed once for a period."""
        period = 1 if self._method.topology is None else self._method.topology.period
        key = step % period if period and step >= 0 else step
        if key not in self._transfers:
            if not period:
                self._transfers.clear()
            costs = self._get_round_costs(step)
            self._transfers[key] = costs, None if costs is None else self._build_parameter_exchange(costs)
        return self._transfers[key]

    def _simulate_gradient_averaging(self, begin: Vector, computing: Vector, costs: RoundCosts) -> Vector:
        """Return when each worker has computed its gradients and averaged them during backward, ``[W]``."""
        computed = begin + computing
        backward = (1 - self._work.forward_share) * computing
        # When each bucket is full, `[W, buckets]`.
        full = computed[:, None] - backward[:, None] * self._backward_fraction_after_bucket
        if self._method.topology is None:
            end = self._compute_all_reduce_end_time(float(begin.max()), full.max(axis=0).tolist(), costs)
            return np.maximum(computed, end)
        encoded = arrived = decoded = np.full_like(begin, -np.inf)
        for ready, (before, size, after) in zip(full.T, self._bucket_costs, strict=True):
            encoded = np.maximum(ready, encoded) + before  # encoding, sending and decoding are pipelined
            arrived = costs.arrival_times(np.maximum(encoded, arrived), size)
            decoded = np.maximum(arrived, decoded) + after
        return np.maximum(computed, decoded)

    def _compute_all_reduce_end_time(
        self, begin: float, bucket_ready_times: Sequence[float], costs: RoundCosts
    ) -> float:
        """Return when the last bucket is decoded, given when the slowest worker begins and fills each.

        All workers wait for that one, so the pipeline of :meth:`_simulate_gradient_averaging` needs no
        vectors. A quantized All-Reduce has many chunks in flight, so their latencies overlap.
        """
        if not self._all_reduce_stages:
            self._overlapped_latency = float(costs.groups.latency.min()) if self._method.owned else 0.0
            factor = self._method.early_messages
            messages = [(self._early_costs, factor), (costs, 1.0)] if factor else [(costs, 1.0)]
            self._all_reduce_stages = [
                (
                    before,
                    float(links.groups.estimate_seconds(scale * size)[0]) - self._overlapped_latency,
                    after,
                )
                for links, scale in messages
                for before, size, after in self._bucket_costs
            ]
        encoded = arrived = decoded = -np.inf
        stages = self._all_reduce_stages
        early = [begin] * (len(stages) - len(bucket_ready_times))
        for ready, (before, seconds, after) in zip([*early, *bucket_ready_times], stages, strict=True):
            encoded = (ready if ready > encoded else encoded) + before  # max() takes three times as long
            arrived = (encoded if encoded > arrived else arrived) + seconds
            decoded = (arrived if arrived > decoded else decoded) + after
        return decoded + self._overlapped_latency

    @cached_property
    def _bucket_time_and_byte_fractions(self) -> list[tuple[float, float]]:
        """For each gradient bucket, the share of backward after which it is full, and that of all bytes."""
        if self._method.chunks:
            return list(self._method.chunks)
        work = self._work
        size = self._method.bucket_bytes
        buckets = plan_ddp_buckets(work, size)
        return split_gradient_buckets(buckets, size / work.parameter_bytes) if self._method.owned else buckets

    @cached_property
    def _backward_fraction_after_bucket(self) -> Vector:
        """The fraction of backward that is left when each gradient bucket is full, ``[buckets]``."""
        return np.array([1 - time for time, _ in self._bucket_time_and_byte_fractions])

    @cached_property
    def _bucket_costs(self) -> list[tuple[float, float, float]]:
        """For each gradient bucket, the seconds to encode it, the bytes sent and the seconds to decode it."""
        coding = self._method.coding
        size = self._payload_bytes
        before, after = (0.0, 0.0) if coding is None else (coding.before_seconds, coding.after_seconds)
        return [
            (share * before, share * size, share * after) for _, share in self._bucket_time_and_byte_fractions
        ]

    def _estimate_overhead_seconds(self, costs: RoundCosts) -> Vector:
        """Return the seconds by which one step's communication slows each worker's compute, ``[W]``."""
        work = self._work
        share = self._payload_bytes / self._work.parameter_bytes
        if self._method.topology is None:
            messages = 1 + self._method.early_messages
            return np.full(self._workers, work.allreduce_overhead_seconds * share * messages)
        several = costs.sent > 1 + _ROUNDING
        seconds = np.where(several, work.fanout_overhead_seconds, work.message_overhead_seconds)
        seconds[costs.groups.members] = work.collective_overhead_seconds
        overhead: Vector = share * seconds * costs.sent
        return overhead

    def _get_round_costs(self, step: int) -> RoundCosts | None:
        """Return the latencies and per-byte times of the transfers that start in ``step``, or None if there
        are none.
        """
        if self._workers == 1 or step < 0:
            return None
        if self._method.topology is None:
            return self._all_reduce
        round = self._method.topology(step)
        return (
            None
            if round.is_idle
            else self._clock.links.get_round_costs(round, self._method.coding is not None)
        )


def estimate_quantized_all_reduce_costs(
    cluster: Cluster, workers: int, quantized_byte_fraction: float
) -> RoundCosts:
    """Return the latency, per-byte time and traffic of a quantized All-Reduce on this cluster.

    The gradients are split into shards. Each shard is sent to the worker that sums it, and the sums are sent
    back. Two hosts exchange their whole gradients instead.

    If all hosts have equally many workers, each host first reduces its gradients uncompressed and shares the
    result at the end. Each worker then sends only its own shard between hosts.

    Args:
        cluster: the links.
        workers: the number of workers.
        quantized_byte_fraction: the quantized bytes as a share of the gradients' bytes.
    """
    sizes = np.unique(range(workers) if cluster.hosts is None else cluster.hosts, return_counts=True)[1]
    inside = int(sizes[0]) if len(set(sizes)) == 1 else 1
    alone = min(1.0, inside * cluster.alone)  # as many workers use the link at once
    between = NetworkCostModel(
        replace(cluster, hosts=None, alone=alone), workers // inside
    ).estimate_all_reduce_costs()
    exact = NetworkCostModel(replace(cluster, hosts=(0,) * inside), inside).estimate_all_reduce_costs()
    crossing = sizes.max() / inside  # workers that share a host's link, each with its whole payload
    direct = count_hops_between_hosts(workers // inside) * cluster.latency  # not around a ring
    seconds = CollectiveCosts(
        np.arange(workers),
        np.zeros(1, dtype=np.int64),
        np.array([workers]),
        direct + 2 * exact.groups.latency,
        crossing * between.groups.per_byte[:, :1] + 2 / quantized_byte_fraction * exact.groups.per_byte,
    )
    sent = (
        between.mean_payload_copies_sent / inside
        + 2 / quantized_byte_fraction * exact.mean_payload_copies_sent
    )
    return RoundCosts(np.full(workers, sent), between.messages, seconds)


def plan_ddp_buckets(workload: ModelWorkload, bucket_bytes: float = DDP_BUCKET) -> list[tuple[float, float]]:
    """Predict how DDP groups the model's gradients into buckets.

    Return two numbers per bucket: the fraction of the backward pass after which it is full, and its fraction
    of all bytes. The first bucket is full once it reaches 1 MiB, the others at ``bucket_bytes`` bytes.
    """
    full: list[tuple[float, float]] = []
    held = 0.0
    limit = min(DDP_FIRST, bucket_bytes)
    for time, share in workload.pieces:
        held += share
        if held * workload.parameter_bytes >= limit - _HALF_BYTE:
            full.append((time, held))
            held = 0.0
            limit = bucket_bytes
    return [*full, (workload.pieces[-1][0], held)] if held > 0 else full


def split_gradient_buckets(
    buckets: Sequence[tuple[float, float]], chunk_fraction: float
) -> list[tuple[float, float]]:
    """Split large gradient buckets into equal chunks, each with about the given fraction of all bytes.

    Buckets and chunks are pairs of the time at which they are ready and their fraction of all bytes.
    """
    chunks = []
    for time, own in buckets:
        count = max(1, round(own / chunk_fraction))
        chunks += [(time, own / count)] * count
    return chunks


def simulate_step_breakdown(
    measured: ClusterProfile, method: SyncMethodSpec, steps: int = 96, seed: int = 0
) -> StepTimeBreakdown:
    """Simulate a run, and return its mean step time split into compute, communication and stragglers.

    The first third of the steps is discarded as a warm-up, because a slow worker's delay takes several steps
    to spread to all others.

    Args:
        measured: the cluster and the work.
        method: the synchronization method.
        steps: the minimum number of steps; it is rounded up to whole periods of the topology.
        seed: the seed of the compute times; with equal seeds, two methods see the same slow steps.
    """
    cluster = measured.cluster
    local = measured.work.local_seconds
    mean = cluster.distribution.mean
    compute = mean + local
    slowest = mean * max(cluster.slow.get(worker, 1.0) for worker in range(measured.workers)) + local
    step, sent_bytes = simulate_step_time(measured, method, steps, seed)
    steady = step
    if cluster.distribution.kind != "constant":
        even = replace(measured, cluster=cluster.without_jitter)
        steady, _ = simulate_step_time(even, method, min(steps, 24), seed)
    wire = max(0.0, steady - slowest)
    stragglers = max(0.0, step - compute - wire)
    limit = "compute" if step <= 1.05 * compute else "wire" if wire >= stragglers else "stragglers"
    return StepTimeBreakdown(step, compute, wire, stragglers, sent_bytes, limit)


def simulate_step_time(
    measured: ClusterProfile, method: SyncMethodSpec, steps: int = 96, seed: int = 0
) -> tuple[float, float]:
    """Simulate a run, and return its mean step time and the bytes that a worker sends per step.

    This is cheaper than :func:`simulate_step_breakdown`, which also splits the time by cause.
    """
    iteration = StepTimeSimulator(measured.cluster, measured.work, method, measured.workers, seed)
    period = method.topology.period if method.topology is not None else 1
    if period is not None:  # at least three periods, so that two of them are counted
        steps = 3 * period * max(1, -(-steps // (3 * period)))
    ends = iteration.simulate_end_times(steps).max(axis=1)
    skipped = steps // 3
    return float(ends[-1] - ends[skipped]) / (steps - skipped), iteration.sent_bytes
