"""Predict the step time of each configuration, and how far its workers drift apart."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from statistics import fmean
from typing import NamedTuple

import numpy as np
import torch

from hf_decentral.job.config.strategy import AUTO, SyncStrategy
from hf_decentral.job.config.values import EQUAL
from hf_decentral.job.planner.adapters import find_rank, schedule_chunks
from hf_decentral.job.planner.assumed import COMBINE_PASSES, count_workers_per_host, limit_to_one_connection
from hf_decentral.job.planner.candidates import (
    CandidateStrategy,
    count_early_messages,
    estimate_averaging_cost,
    estimate_quantizer_cost,
    get_parameter_dtype,
    run_trial_exchange,
)
from hf_decentral.job.planner.codec_costs import BUCKET_BYTES
from hf_decentral.job.planner.iteration import (
    DDP_BUCKET,
    MIB,
    StepTimeBreakdown,
    SyncMethodSpec,
    simulate_step_breakdown,
    simulate_step_time,
)
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.measured import ClusterProfile, CompressionCost
from hf_decentral.job.planner.stream import find_schedule
from hf_decentral.job.planner.stream_costs import add_stream_waits, build_stream_method
from hf_decentral.sync.codecs.gradients.formats import (
    FUSED_LOOK_AHEAD_BYTES,
    LOOK_AHEAD_BYTES,
    PLAIN,
    count_hops_between_hosts,
    is_quantized,
    resolve_look_ahead_setting,
)
from hf_decentral.sync.codecs.gradients.tiles import choose_chunk_size
from hf_decentral.sync.gossip.bucket import MAX_BUCKETS
from hf_decentral.sync.transport.combine import HALF_DTYPES
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import find_sharded_rounds
from hf_decentral.topology.spectrum import make_mixing_function, measure_mixing_speed, spectral_radius

MAX_DRIFT = 10.0
"""The drift above which a configuration gets a warning; see :func:`explain_poor_mixing`."""

_FEWEST_GPUS_FOR_TREE = 6  # on two nodes; with fewer, NCCL rates its ring higher
_MIN_BUCKET_GAIN = 1.01  # All-Reduce keeps DDP's default buckets unless small ones gain this much

# (max workers, steps to simulate). Each is three times a power of two, so all candidates get the same steps.
_STEPS_BY_WORKERS = ((8, 96), (32, 48))
_MIN_STEPS = 24  # for more workers than that table lists
_CONSENSUS_FACTOR = 1e6  # by which the consensus distance is to fall
_MAX_EIGENVALUE_WORKERS = 128  # products of larger matrices are too slow
_MAX_EXACT_WORKERS = 64  # up to this many workers, the drift is simulated in every direction
_RANDOM_DIRECTIONS = 16  # larger runs sample this many directions instead
_MAX_STEPS = 400
_MAX_PERIOD = 8  # the step limit grows with the period, up to this factor
_CUTOFF_FACTOR = 10  # stop simulating at this multiple of the warning threshold
_CHECK_EVERY = 16  # steps between two checks of the drift
_STEADY_GROWTH = 0.002  # the drift is steady if it grows by less than this share between two checks


@dataclass(frozen=True)
class Prediction(StepTimeBreakdown):
    """The predicted step time, speedup, cost and mixing rate of one configuration.

    Attributes:
        topology: the topology's name, or ``"allreduce"`` for DistributedDataParallel; ``"auto"`` for the
            gossip that ``method=gossip`` takes.
        codec: the averaging method; ``"plain"``: none.
        low: the step time at the optimistic end of the measurements.
        high: the step time at the pessimistic end of the measurements.
        speedup_over_allreduce: the speedup over plain All-Reduce, in time to the same loss.
        throughput: samples per second, or steps per second if the batch size is unknown.
        hours: the duration of the run.
        cost: the cost of the run, in the currency of ``price``.
        rounds_to_consensus: the steps that shrink the workers' differences a millionfold.
        spectral_gap: the spectral gap of the mixing per step (:attr:`MixingRate.gap`).
        mark: a warning that it is likely to train badly, or empty.
        steps_to_same_loss: the steps it needs for All-Reduce's loss, relative to All-Reduce.
        hours_to_same_loss: the time to the loss that All-Reduce has at the end of the run.
        ddp_bucket_mb: the best ``bucket_cap_mb`` for plain All-Reduce; None: DDP's default.
        balance: the setting ``balance`` that the times assume.
        optim: the optimizer that ``steps_to_same_loss`` assumes; None if it needs no particular one.
        missing_bytes: the memory that each GPU lacks for it.
        is_ratio_assumed: whether ``steps_to_same_loss`` rests on an assumption, and not on such runs.
    """

    topology: str
    codec: str
    low: float
    high: float
    speedup_over_allreduce: float
    throughput: float
    hours: float | None = None
    cost: float | None = None
    rounds_to_consensus: int | None = None
    spectral_gap: float | None = None
    mark: str = ""
    steps_to_same_loss: float = 1.0
    hours_to_same_loss: float | None = None
    ddp_bucket_mb: int | None = None
    balance: str = EQUAL
    optim: str | None = None
    missing_bytes: float = 0.0
    is_ratio_assumed: bool = False

    @property
    def is_streamed(self) -> bool:
        """Whether this is streamed gossip."""
        return find_schedule(self.topology, self.codec) is not None

    @property
    def loss_adjusted_step_seconds(self) -> float:
        """The seconds that this configuration needs to lower the loss as much as one All-Reduce step does."""
        return self.step_seconds * self.steps_to_same_loss


def predict_candidate_performance(
    profile: ClusterProfile,
    candidates: Sequence[CandidateStrategy],
    *,
    interval: bool = True,
    global_batch: float | None = None,
    price: float | None = None,
) -> list[Prediction]:
    """Predict each configuration's step time on the cluster, simulating all with the same compute times.

    Args:
        candidates: the first must be plain All-Reduce, the baseline of the speedups.
        interval: also compute ``low`` and ``high``, which is slower; otherwise both equal the step time.
        global_batch, price: the samples of a step over all workers; money per worker and hour.
    """
    rows: list[Prediction] = []
    whole = Job.from_profile(profile)
    nodes = whole.merge_nodes()
    for candidate in candidates:
        job = nodes if candidate.between_nodes else whole
        names = (candidate.topology, candidate.averaging)
        method = build_sync_method(job, candidate)
        times = simulate_step_breakdown(
            _adapt_profile(job, candidate), method, _choose_steps_to_simulate(job)
        )
        tuned = candidate.rounds is None and method.coding is None and method.bucket_bytes != DDP_BUCKET
        bounds = [shift_profile_by_uncertainty(job, sign, sign) for sign in (-1, 1) if interval]
        step = times.step_seconds
        ends = [predict_step_time(bound, candidate) for bound in bounds]
        hours = job.steps * step / 3600 if job.steps else None
        ratio = job.estimate_step_ratio(*names)
        needs_accumadam = ratio != replace(job, has_accumadam=False).estimate_step_ratio(*names)
        mixes, problem = _assess_mixing_rate(job, candidate)
        row = Prediction(
            **vars(times),
            topology=candidate.topology,
            codec=candidate.averaging,
            low=min([step, *ends]),
            high=max([step, *ends]),
            speedup_over_allreduce=(rows[0].step_seconds if rows else step) / (ratio * step),
            throughput=(global_batch or 1) / step,
            hours=hours,
            cost=None if hours is None or price is None else hours * price * profile.workers,
            rounds_to_consensus=mixes.rounds,
            spectral_gap=mixes.gap,
            mark=problem,
            steps_to_same_loss=ratio,
            hours_to_same_loss=None if hours is None else ratio * hours,
            ddp_bucket_mb=round(method.bucket_bytes / MIB) if tuned and not job.is_sharded else None,
            balance=profile.about.get("balance", EQUAL),
            optim="accumadam" if needs_accumadam or candidate.topology == AUTO else None,
            missing_bytes=job.count_missing_bytes(*names),
            is_ratio_assumed=job.is_ratio_assumed(*names),
        )
        rows.append(row)
    return rows


def _assess_mixing_rate(profile: ClusterProfile, candidate: CandidateStrategy) -> tuple[MixingRate, str]:
    """Return how fast a configuration brings the workers' parameters together, and a warning if that is too
    slow.
    """
    if candidate.rounds is None:  # All-Reduce keeps the workers identical
        return MixingRate(0, 1.0), ""
    if find_schedule(candidate.topology, candidate.averaging):  # its step ratio counts the drift
        return MixingRate(None, None), ""
    plain = candidate.averaging == PLAIN
    left = 0.0 if plain else run_trial_exchange(candidate.averaging, get_parameter_dtype(profile)).remaining
    return compute_mixing_rate(candidate.rounds, profile.hosts), explain_poor_mixing(
        candidate.rounds, profile.hosts, left
    )


def predict_step_time(profile: ClusterProfile, candidate: CandidateStrategy) -> float:
    """Return a candidate's predicted step time in seconds."""
    return simulate_step_time(
        _adapt_profile(profile, candidate),
        build_sync_method(profile, candidate),
        _choose_steps_to_simulate(profile),
    )[0]


def shift_profile_by_uncertainty(
    profile: ClusterProfile, compute_shift: float, network_shift: float
) -> ClusterProfile:
    """Return a best-case or worst-case cluster: compute and transfer times moved by their measurement
    uncertainty.

    Args:
        profile: the cluster.
        compute_shift: 1 for the longest compute times, -1 for the shortest, 0 for those measured.
        network_shift: 1 for the longest transfer times, -1 for the shortest, 0 for those measured.
    """
    signs = {"compute": compute_shift, "link": network_shift, "inside": network_shift}
    uncertainty = profile.uncertainty
    return profile.stretched(
        **{name: (1 + uncertainty.get(name, 0.0)) ** sign for name, sign in signs.items()}
    )


def _choose_steps_to_simulate(profile: ClusterProfile) -> int:
    """Return how many steps to simulate for a prediction: the more workers, the fewer steps."""
    return next((steps for workers, steps in _STEPS_BY_WORKERS if profile.workers <= workers), _MIN_STEPS)


def build_sync_method(profile: ClusterProfile, candidate: CandidateStrategy) -> SyncMethodSpec:
    """Convert a candidate configuration into the step simulator's input: topology, compression cost and
    bucket size.
    """
    if schedule := find_schedule(candidate.topology, candidate.averaging):
        return build_stream_method(profile, schedule)
    if candidate.rounds is None and is_quantized(candidate.averaging):
        return _build_quantized_all_reduce_method(profile, candidate.averaging)
    plain = candidate.averaging == PLAIN
    cost = None if plain else estimate_averaging_cost(profile, candidate.averaging)
    if candidate.rounds is None:
        return (
            _build_ddp_method(limit_to_one_connection(profile))
            if cost is None
            else SyncMethodSpec(coding=cost, bucket_bytes=BUCKET_BYTES)
        )
    size = max(BUCKET_BYTES, profile.work.parameter_bytes / MAX_BUCKETS)
    return SyncMethodSpec(candidate.rounds, cost, size, candidate.order, candidate.late_by)


def _build_quantized_all_reduce_method(profile: ClusterProfile, fmt: str) -> SyncMethodSpec:
    """Describe a quantized All-Reduce for the step simulation.

    If all hosts have equally many workers, the workers of a host share the work of encoding.
    """
    once = estimate_quantizer_cost(profile, fmt)
    sizes = count_workers_per_host(profile)
    inside = sizes[0] if len(set(sizes)) == 1 else 1
    shards = inside if Job.from_profile(profile).is_sharded else 1
    # Of its shard of the model, a worker decodes all sums, and the other hosts' gradients for its own slice.
    decoded = 1 / shards + 1 / inside - 1 / profile.workers
    if count_hops_between_hosts(profile.workers // inside) == 1:
        decoded = 2 / shards  # both hosts' gradients
    cost = CompressionCost(once.payload, once.before_seconds / inside, decoded * once.after_seconds)
    width = get_parameter_dtype(profile).itemsize
    chunk_bytes = width * choose_chunk_size(round(profile.work.parameter_bytes / width))
    chunks = schedule_chunks(profile, fmt) if find_rank(profile) else ()
    early = count_early_messages(profile, fmt)
    return SyncMethodSpec(
        coding=cost, bucket_bytes=chunk_bytes, owned=True, chunks=chunks, early_messages=early
    )


def _build_ddp_method(profile: ClusterProfile) -> SyncMethodSpec:
    """Describe plain DDP for the step simulation, with 1 MiB buckets if those are faster than the default."""
    even = profile.cluster.without_jitter
    methods = SyncMethodSpec(), SyncMethodSpec(bucket_bytes=MIB)
    usual, small = (
        simulate_step_time(replace(profile, cluster=even), simulated, 3)[0] for simulated in methods
    )
    return methods[usual > _MIN_BUCKET_GAIN * small]


def _adapt_profile(profile: ClusterProfile, candidate: CandidateStrategy) -> ClusterProfile:
    """Return the cluster with the bytes that a configuration sends, and the rate that they get."""
    job = Job.from_profile(profile)
    if schedule := find_schedule(candidate.topology, candidate.averaging):
        return add_stream_waits(job, schedule)
    if job.is_relayed and job.machines > 2:  # the first machine's link carries the others' messages too
        profile = profile.stretched(link=job.machines - 1)
    if candidate.topology == "aer" and job.machines > 1 and job.about.get("assumed"):
        # In the paper's figure 6, a mean over two nodes of GPUs takes as long as one copy on their link.
        ring = compute_ring_traffic_factor(2 * max(count_workers_per_host(job)))
        profile = replace(profile, cluster=replace(profile.cluster, collective=1 / ring))
    if SyncStrategy.parse(candidate.topology, candidate.averaging).uses_one_connection:
        profile = limit_to_one_connection(profile)
    if candidate.rounds is None and not is_quantized(candidate.averaging) and _takes_nccl_tree(job):
        profile = profile.stretched(link=1 / compute_ring_traffic_factor(job.workers))
    compresses_gradients = candidate.rounds is None and job.machines > 1
    if compresses_gradients and resolve_look_ahead_setting(candidate.averaging, None):
        profile = _add_look_ahead(profile, min(count_workers_per_host(job)) if job.is_sharded else 1)
    return _replace_model_size_with_sent_bytes(profile, candidate)


def _add_look_ahead(profile: ClusterProfile, shards: int) -> ClusterProfile:
    """Return the cluster with a look-ahead's passes over one shard of the model in its optimizer's step."""
    work = profile.work
    nbytes = LOOK_AHEAD_BYTES if profile.is_on_cpu else FUSED_LOOK_AHEAD_BYTES
    seconds = work.combine_seconds / shards * nbytes / (COMBINE_PASSES * torch.float32.itemsize)
    return replace(profile, work=replace(work, local_seconds=work.local_seconds + seconds))


def _takes_nccl_tree(job: Job) -> bool:
    """Return whether NCCL sends DDP's buckets on its tree, which puts only one copy on the link.

    It does so between two nodes of several GPUs (``src/graph/tuning.cc``); otherwise it takes the ring. A
    calibration has timed the real All-Reduce, so this holds only for nominal figures.
    """
    return job.machines == 2 and job.workers >= _FEWEST_GPUS_FOR_TREE and bool(job.about.get("assumed"))


def _replace_model_size_with_sent_bytes(
    profile: ClusterProfile, candidate: CandidateStrategy
) -> ClusterProfile:
    """Return the cluster description with the model's size replaced by the bytes that a configuration sends.

    Some methods send more than the model's size, because they send extra vectors or use a wider dtype.
    """
    if candidate.averaging == PLAIN:
        share = (
            1.0
            if candidate.rounds is None
            else get_upcast_traffic_factor(candidate.rounds, get_parameter_dtype(profile))
        )
    elif candidate.rounds is not None and estimate_averaging_cost(profile, candidate.averaging) is None:
        share = run_trial_exchange(candidate.averaging, get_parameter_dtype(profile)).share
    else:
        return profile
    work = profile.work
    longer = replace(
        work, parameter_bytes=share * work.parameter_bytes, combine_seconds=share * work.combine_seconds
    )
    return replace(profile, work=longer)


def get_upcast_traffic_factor(topology: Topology, dtype: torch.dtype) -> float:
    """Return the factor by which half-precision traffic grows, since collectives sum it in float32."""
    if dtype not in HALF_DTYPES or topology.period is None:
        return 1.0
    shards = find_sharded_rounds(topology)
    active = [round for round in topology.rounds() if not round.is_idle]
    summed = [
        any(len(group) > 2 for group in round.groups or ()) and round.fingerprint not in shards
        for round in active
    ]
    return 1.0 + fmean(summed or [False])


class MixingRate(NamedTuple):
    """The rate at which a topology shrinks the differences between workers.

    Attributes:
        rounds: steps that make the consensus distance a million times smaller; None: too many.
        gap: spectral gap of a step, ``1 - |l|^(1/p)`` with the second eigenvalue ``l`` of a period of ``p``
            steps; 1 where a period ends in the exact mean, None where rounds are redrawn.
    """

    rounds: int | None
    gap: float | None


@lru_cache(maxsize=1024)
def compute_mixing_rate(topology: Topology, hosts: tuple[int, ...]) -> MixingRate:
    """Return how fast a topology brings the workers' parameters to consensus.

    Results are cached. ``hosts`` is part of the cache key, because a topology of the same name can differ
    between host layouts.
    """
    run = measure_mixing_speed(topology, _CONSENSUS_FACTOR)
    period = topology.period
    if run.exact_after is not None:
        return MixingRate(run.rounds, 1.0)
    if period is None:
        return MixingRate(run.rounds, None)
    if topology.workers > _MAX_EIGENVALUE_WORKERS:
        return MixingRate(
            run.rounds, None if run.rounds is None else 1 - _CONSENSUS_FACTOR ** (-1 / run.rounds)
        )
    product = topology(0).matrix()
    for step in range(1, period):
        product = topology(step).matrix() @ product
    second = spectral_radius(product - 1 / topology.workers)
    return MixingRate(run.rounds, max(0.0, float(1 - second ** (1 / period))))


@lru_cache(maxsize=1024)
def estimate_worker_drift(topology: Topology, hosts: tuple[int, ...], unmixed_fraction: float = 0.0) -> float:
    """Return how far the workers' parameters drift apart under a topology when their data differ.

    The unit is the difference between their updates in one step. Exact averaging in every step gives 1, and
    in every ``k``-th step gives ``k``. A fixed mixing matrix with eigenvalues ``l`` gives
    ``sqrt(mean 1 / (1 - l)^2)``.

    The model is ``D <- M D + d`` (adapt while combine), with parameter differences ``D``, mixing matrix ``M``
    and a constant update difference ``d``. The result is the largest steady-state norm of ``D`` over that of
    ``d``, averaged over all directions of ``d`` (sixteen random ones from 65 workers on).

    Args:
        topology: who averages with whom.
        hosts: only tells equally named topologies apart in the cache.
        unmixed_fraction: the share of a difference that survives a compressed exchange.
    """
    workers = topology.workers
    step_noise = (
        np.eye(workers)
        if workers <= _MAX_EXACT_WORKERS
        else np.random.default_rng(0).standard_normal((workers, _RANDOM_DIRECTIONS))
    )
    step_noise -= step_noise.mean(0)
    begin = float(np.linalg.norm(step_noise))
    if begin == 0.0:
        return 0.0
    period = topology.period or 1
    average = lru_cache(maxsize=period)(lambda step: make_mixing_function(topology(step)))
    differences = np.zeros_like(step_noise)
    longest = 0.0
    before = 0.0
    block = period * -(-_CHECK_EVERY // period)
    for step in range(max(_MAX_STEPS * min(period, _MAX_PERIOD), 2 * block)):
        averaged = average(step % period if topology.period else step)(differences)
        differences = (1 - unmixed_fraction) * averaged + unmixed_fraction * differences + step_noise
        longest = max(longest, float(np.linalg.norm(differences)) / begin)
        if (step + 1) % block == 0:
            if longest <= (1 + _STEADY_GROWTH) * before or longest > _CUTOFF_FACTOR * MAX_DRIFT:
                break
            before = longest
    return longest


def explain_poor_mixing(topology: Topology, hosts: tuple[int, ...], unmixed_fraction: float = 0.0) -> str:
    """Return a warning if the workers' parameters would drift too far apart to train well, else an empty
    string.

    The warning is given if :func:`estimate_worker_drift` exceeds :data:`MAX_DRIFT`. For scale, momentum with
    ``beta = 0.9`` accumulates ten steps of gradients, so a worker's update already differs from the mean by
    up to ten steps' worth.
    """
    drift = estimate_worker_drift(topology, hosts)
    if drift > MAX_DRIFT:
        return f"mixes slowly: workers differ {drift:.0f} times as much as after one step"
    lossy = estimate_worker_drift(topology, hosts, unmixed_fraction) if unmixed_fraction else drift
    if lossy > MAX_DRIFT:
        survives = f"{unmixed_fraction:.0%} of a difference survives a round"
        return f"lossy: {survives}, workers drift {lossy:.0f} steps apart"
    return ""
