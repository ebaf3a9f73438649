"""Predicts the step time of configurations, and how well they keep workers together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from statistics import fmean
from typing import NamedTuple

import numpy as np
import torch

from hf_decentral.codecs.formats import PLAIN, QUANTIZED
from hf_decentral.codecs.tiles import choose_chunk_size
from hf_decentral.engine.bucket import MOST
from hf_decentral.timing.assumed import per_host
from hf_decentral.timing.candidates import Candidate, coding, dtype_of, gradient_coding, payload
from hf_decentral.timing.codec_costs import BUCKET_BYTES
from hf_decentral.timing.iteration import DDP_BUCKET, MIB, Method, Timing, step_seconds, timing
from hf_decentral.timing.measured import Coding, Measured
from hf_decentral.timing.prices import steps_to_same_loss
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import find_sharded_rounds
from hf_decentral.topology.spectrum import as_operator, measure_mixing, spectral_radius
from hf_decentral.transport.combine import HALF

MOST_APART = 10.0
"""See :func:`mark`."""

_GAIN = 1.01  # All-Reduce keeps torch's own buckets where small ones gain less

# Up to so many workers so many steps: three periods of 2^k steps, so that candidates meet the same ones.
_STEPS, _FEWEST = ((8, 96), (32, 48)), 24
_FACTOR = 1e6  # by which the consensus distance is to fall
_EIGENVALUES = 128  # workers; the products of larger matrices take long
_STARTS, _ALL = 16, 64  # random differences, and workers up to which all directions are taken instead
_LONGEST, _STRETCH = 400, 8  # most steps, and how many times as many where rounds are rare
_FAR = 10  # times the threshold, beyond which it does not matter how far
_BLOCK, _STEADY = 16, 0.002  # steps, and the largest growth in them of what is steady


@dataclass(frozen=True)
class Prediction(Timing):
    """One configuration, with the times of its steps.

    Attributes:
        topology: its name; ``"allreduce"``: DistributedDataParallel.
        codec: the averaging method; ``"plain"``: none.
        low: ``step_seconds`` at the optimistic end of the measurements.
        high: the same at their pessimistic end.
        speedup_over_allreduce: how many times as soon it reaches the loss of All-Reduce with plain gradients.
        throughput: samples a second; steps a second where the batch is not known.
        hours: of all steps.
        cost: of all steps, in the unit of the price.
        rounds_to_consensus: see :attr:`Mixing.rounds`.
        spectral_gap: see :attr:`Mixing.gap`.
        mark: see :func:`mark`.
        steps_to_same_loss: see :func:`hf_decentral.timing.prices.steps_to_same_loss`.
        hours_to_same_loss: until the loss that All-Reduce has after all steps.
        ddp_bucket_mb: of plain All-Reduce, the ``bucket_cap_mb`` that is best here; None: torch's own.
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

    @property
    def same_loss_seconds(self) -> float:
        """What brings it as far as a step of All-Reduce."""
        return self.step_seconds * self.steps_to_same_loss


def predict(
    measured: Measured,
    candidates: Sequence[Candidate],
    *,
    interval: bool = True,
    steps: int | None = None,
    global_batch: float | None = None,
    price: float | None = None,
    prices: Mapping[str, float] | None = None,
) -> list[Prediction]:
    """Predict each candidate, on the same draws of compute times.

    Args:
        measured: the cluster.
        candidates: the first one is plain All-Reduce, the unit of speed.
        interval: find ``low`` and ``high`` too, which takes as long again; otherwise both are the step.
        steps: of the run.
        global_batch: samples of a step over all workers.
        price: of a worker and hour.
        prices: the user's own steps to the same loss.
    """
    rows: list[Prediction] = []
    for candidate in candidates:
        way = method(measured, candidate)
        took = timing(_worked(measured, candidate), way, _steps(measured))
        own = candidate.rounds is not None or way.coding is not None or way.bucket_bytes == DDP_BUCKET
        step = took.step_seconds
        ends = [seconds(changed(measured, off, off), candidate) for off in (-1, 1)] if interval else []
        hours = None if steps is None else steps * step / 3600
        more = steps_to_same_loss(candidate.topology, candidate.averaging, prices)
        mixes, problem = _mixes(measured, candidate)
        row = Prediction(
            **vars(took),
            topology=candidate.topology,
            codec=candidate.averaging,
            low=min([step, *ends]),
            high=max([step, *ends]),
            speedup_over_allreduce=(rows[0].step_seconds if rows else step) / (more * step),
            throughput=(global_batch or 1) / step,
            hours=hours,
            cost=None if hours is None or price is None else hours * price * measured.workers,
            rounds_to_consensus=mixes.rounds,
            spectral_gap=mixes.gap,
            mark=problem,
            steps_to_same_loss=more,
            hours_to_same_loss=None if hours is None else more * hours,
            ddp_bucket_mb=None if own else round(way.bucket_bytes / MIB),
        )
        rows.append(row)
    return rows


def _mixes(measured: Measured, candidate: Candidate) -> tuple[Mixing, str]:
    """How fast a candidate mixes, and its mark."""
    if candidate.rounds is None:  # All-Reduce makes no differences between workers
        return Mixing(0, 1.0), ""
    plain = candidate.averaging == PLAIN
    left = 0.0 if plain else payload(candidate.averaging, dtype_of(measured)).left
    return mixing(candidate.rounds, measured.hosts), mark(candidate.rounds, measured.hosts, left)


def seconds(measured: Measured, candidate: Candidate) -> float:
    """The step time of a candidate alone."""
    return step_seconds(_worked(measured, candidate), method(measured, candidate), _steps(measured))[0]


def changed(measured: Measured, compute: float, wire: float) -> Measured:
    """The cluster at an end of its uncertainty.

    Args:
        measured: the cluster.
        compute: 1: the longest compute times, -1: the shortest, 0: those measured.
        wire: the same for transfers.
    """
    signs = {"compute": compute, "link": wire, "inside": wire}
    unsure = measured.uncertainty
    return measured.stretched(**{name: (1 + unsure.get(name, 0.0)) ** sign for name, sign in signs.items()})


def _steps(measured: Measured) -> int:
    """Steps to simulate: the more workers, the fewer are enough."""
    return next((steps for workers, steps in _STEPS if measured.workers <= workers), _FEWEST)


def method(measured: Measured, candidate: Candidate) -> Method:
    """A candidate as a :class:`Method`."""
    if candidate.rounds is None and candidate.averaging in QUANTIZED:
        return _quantized(measured, candidate.averaging)
    plain = candidate.averaging == PLAIN
    coded = None if plain else coding(measured, candidate.averaging)
    if candidate.rounds is None:
        return _stock(measured) if coded is None else Method(coding=coded, bucket_bytes=BUCKET_BYTES)
    size = max(BUCKET_BYTES, measured.work.parameter_bytes / MOST)
    return Method(candidate.rounds, coded, size, candidate.order, candidate.late_by)


def _quantized(measured: Measured, code: str) -> Method:
    """Return the quantized All-Reduce, in which the workers of equal hosts divide the coding."""
    once, sizes = gradient_coding(measured, code), per_host(measured)
    inside = sizes[0] if len(set(sizes)) == 1 else 1
    # A worker decodes all sums, and the other hosts' gradients for its own shard.
    decoded = 1 + 1 / inside - 1 / measured.workers
    coded = Coding(once.payload, once.before_seconds / inside, decoded * once.after_seconds)
    width = dtype_of(measured).itemsize
    together = width * choose_chunk_size(round(measured.work.parameter_bytes / width))
    return Method(coding=coded, bucket_bytes=together, owned=True)


def _stock(measured: Measured) -> Method:
    """All-Reduce of gradients as they are, in buckets of 1 MiB where those are better than torch's own."""
    even = replace(measured.cluster, compute=f"{measured.cluster.law.mean:.12g}", correlation=0.0)
    ways = Method(), Method(bucket_bytes=MIB)
    usual, small = (step_seconds(replace(measured, cluster=even), way, 3)[0] for way in ways)
    return ways[usual > _GAIN * small]


def _worked(measured: Measured, candidate: Candidate) -> Measured:
    """The cluster with more bytes, where a method sends several vectors, or wider numbers, without codes."""
    if candidate.averaging == PLAIN:
        share = 1.0 if candidate.rounds is None else widened(candidate.rounds, dtype_of(measured))
    elif candidate.rounds is not None and coding(measured, candidate.averaging) is None:
        share = payload(candidate.averaging, dtype_of(measured)).share
    else:
        return measured
    work = measured.work
    longer = replace(
        work, parameter_bytes=share * work.parameter_bytes, combine_seconds=share * work.combine_seconds
    )
    return replace(measured, work=longer)


def widened(topology: Topology, dtype: torch.dtype) -> float:
    """The factor on the bytes of half precision, which collectives sum in float32."""
    if dtype not in HALF or topology.period is None:
        return 1.0
    shards = find_sharded_rounds(topology)
    talking = [round for round in topology.rounds() if not round.idle]
    summed = [
        any(len(group) > 2 for group in round.groups or ()) and round.key not in shards for round in talking
    ]
    return 1.0 + fmean(summed or [False])


class Mixing(NamedTuple):
    """How fast a topology shrinks the differences between workers.

    Attributes:
        rounds: steps that make the consensus distance a million times smaller; None: too many.
        gap: spectral gap of a step, ``1 - |l|^(1/p)`` with the second eigenvalue ``l`` of a period of ``p``
            steps; 1 where a period ends in the exact mean, None where rounds are redrawn.
    """

    rounds: int | None
    gap: float | None


@lru_cache(maxsize=1024)
def mixing(topology: Topology, hosts: tuple[int, ...]) -> Mixing:
    """The numbers of a topology; ``hosts`` distinguish it from another of its name."""
    run, period = measure_mixing(topology, _FACTOR), topology.period
    if run.exact_after is not None:
        return Mixing(run.rounds, 1.0)
    if period is None:
        return Mixing(run.rounds, None)
    if topology.workers > _EIGENVALUES:
        return Mixing(run.rounds, None if run.rounds is None else 1 - _FACTOR ** (-1 / run.rounds))
    product = topology(0).matrix()
    for step in range(1, period):
        product = topology(step).matrix() @ product
    second = spectral_radius(product - 1 / topology.workers)
    return Mixing(run.rounds, max(0.0, float(1 - second ** (1 / period))))


@lru_cache(maxsize=1024)
def apart(topology: Topology, hosts: tuple[int, ...], left: float = 0.0) -> float:
    """How far workers drift apart, in units of the difference between their updates in one step.

    Where unequal data make updates differ by ``d`` in every step, differences follow ``D <- M D + d`` with
    adapt while combine. This is the largest norm of ``D`` in the steady state, over that of ``d``, as a mean
    over all directions of ``d`` (from 65 workers on, over sixteen random ones). It is 1 with the exact mean
    in every step, ``k`` with one in every ``k``-th, and ``sqrt(mean 1 / (1 - l)^2)`` over the eigenvalues
    ``l`` of a round that repeats.

    Args:
        topology: who averages with whom.
        hosts: the host of each worker, which distinguish it from another topology of its name.
        left: see :attr:`Payload.left`.
    """
    workers = topology.workers
    own = np.eye(workers) if workers <= _ALL else np.random.default_rng(0).standard_normal((workers, _STARTS))
    own -= own.mean(0)
    begin = float(np.linalg.norm(own))
    if begin == 0.0:
        return 0.0
    period = topology.period or 1
    average = lru_cache(maxsize=period)(lambda step: as_operator(topology(step)))
    differences, longest, before = np.zeros_like(own), 0.0, 0.0
    block = period * -(-_BLOCK // period)
    for step in range(max(_LONGEST * min(period, _STRETCH), 2 * block)):
        averaged = average(step % period if topology.period else step)(differences)
        differences = (1 - left) * averaged + left * differences + own
        longest = max(longest, float(np.linalg.norm(differences)) / begin)
        if (step + 1) % block == 0:
            if longest <= (1 + _STEADY) * before or longest > _FAR * MOST_APART:
                break
            before = longest
    return longest


def mark(topology: Topology, hosts: tuple[int, ...], left: float = 0.0) -> str:
    """Why a configuration is likely to train badly; empty: it is not.

    It is where workers drift further apart (:func:`apart`) than :data:`MOST_APART`. Momentum with the usual
    ``beta = 0.9`` remembers ``1 / (1 - beta) = 10`` steps, so that the update of a single worker is up to ten
    steps of differences off the mean of all in any case.
    """
    drift = apart(topology, hosts)
    if drift > MOST_APART:
        return f"mixes slowly: workers differ {drift:.0f} times as much as after one step"
    lossy = apart(topology, hosts, left) if left else drift
    if lossy > MOST_APART:
        return f"lossy: {left:.0%} of a difference outlives a round, workers drift {lossy:.0f} steps apart"
    return ""
