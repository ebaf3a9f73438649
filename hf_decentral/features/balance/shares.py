"""Split a step's rows among workers of given speeds. Pure functions, so all workers get the same result."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple

Speeds = Mapping[int, float]
"""The relative speed of each live worker, by its number in the run."""


class LossReduction(IntEnum):
    """How the loss of a micro-batch follows from the losses of its parts."""

    SUM = 0
    MEAN_OVER_LABELS = 1
    MEAN_OVER_ROWS = 2
    INDIVISIBLE = 3


class MicroBatchSplitLimits(NamedTuple):
    """How the micro-batches of a model and loss may be split. In each field, larger is stricter.

    Attributes:
        lockstep: whether all workers need equally many forward passes, because these communicate.
    """

    reduction: LossReduction = LossReduction.SUM
    lockstep: bool = False


class RowRange(NamedTuple):
    """The rows ``start:stop`` of a step's micro-batch number ``batch``, which one forward pass computes.

    Attributes:
        is_padding: whether it only lets a worker join the others' collectives, and has the weight 0.
    """

    batch: int
    start: int
    stop: int
    is_padding: bool = False

    @property
    def size(self) -> int:
        """The number of rows."""
        return self.stop - self.start

    @property
    def batch_indices(self) -> list[int]:
        """The micro-batch of each sample."""
        return [self.batch] * self.size


def list_whole_ranges(micro_batch_sizes: Iterable[int]) -> list[RowRange]:
    """Return the script's own passes of a step."""
    return [RowRange(batch, 0, size) for batch, size in enumerate(micro_batch_sizes)]


def take_strictest_split_limits(limits_per_worker: Iterable[Sequence[float]]) -> MicroBatchSplitLimits:
    """Return the rule that is at least as strict as each of ``limits_per_worker``."""
    reduction, lockstep = map(max, zip(*limits_per_worker, strict=True))
    return MicroBatchSplitLimits(LossReduction(int(reduction)), bool(lockstep))


def assign_rows_to_workers(
    micro_batch_sizes: Sequence[int], speeds: Speeds, split_limits: MicroBatchSplitLimits
) -> dict[int, list[RowRange]]:
    """Return each worker's ranges of rows, so that the slowest finishes as early as possible.

    Every row is in one range, every worker gets at least one range, and no range crosses micro-batches.
    Workers of equal speed, or in lockstep, get whole micro-batches if those divide evenly, as under DDP.
    Parts of micro-batches come last, when the gradients take up memory. If a step has too few parts, the
    slowest workers get only padding. The result is cached: do not change it.
    """
    return _assign_rows_cached(tuple(micro_batch_sizes), tuple(sorted(speeds.items())), split_limits)


@lru_cache(maxsize=32)
def _assign_rows_cached(
    micro_batch_sizes: tuple[int, ...],
    speeds: tuple[tuple[int, float], ...],
    split_limits: MicroBatchSplitLimits,
) -> dict[int, list[RowRange]]:
    workers, rates = zip(*speeds, strict=True)
    if split_limits.lockstep:
        rates = (1.0,) * len(rates)
    is_even = len(set(rates)) == 1 and len(micro_batch_sizes) % len(rates) == 0
    units = [1] * len(micro_batch_sizes) if is_even else count_units(micro_batch_sizes, split_limits)
    if sum(units) < len(rates):
        fastest = sorted(range(len(rates)), key=lambda worker: -rates[worker])[: sum(units)]
        counts = [int(worker in fastest) for worker in range(len(rates))]
    else:
        counts = apportion_units(sum(units), len(rates), lambda worker, count: count / rates[worker])

    def to_rows(part: RowRange) -> RowRange:
        is_last_part = part.stop == units[part.batch]
        return part._replace(stop=micro_batch_sizes[part.batch]) if is_last_part else part

    padding = RowRange(0, 0, micro_batch_sizes[0], is_padding=True)
    ranges = [list(map(to_rows, own)) or [padding] for own in _pack_units(units, counts)]
    if split_limits.lockstep:
        passes = max(map(len, ranges))
        ranges = [own + [own[0]._replace(is_padding=True)] * (passes - len(own)) for own in ranges]
    return dict(zip(workers, ranges, strict=True))


def count_units(micro_batch_sizes: Sequence[int], split_limits: MicroBatchSplitLimits) -> list[int]:
    """Return into how many parts each micro-batch may be cut."""
    is_whole = split_limits.reduction is LossReduction.INDIVISIBLE
    return [1 if is_whole else max(1, size) for size in micro_batch_sizes]


def apportion_units(total: int, workers: int, predict_time: Callable[[int, int], float]) -> list[int]:
    """Give each worker one unit, and each further one to the worker that would finish it first.

    Args:
        predict_time: a function of a worker's index and its number of units.
    """
    counts = [1] * workers
    finish_times = sorted((predict_time(worker, 2), worker) for worker in range(workers))
    for _ in range(total - workers):
        worker = finish_times[0][1]
        counts[worker] += 1
        heapq.heapreplace(finish_times, (predict_time(worker, counts[worker] + 1), worker))
    return counts


def _pack_units(units: Sequence[int], counts: Sequence[int]) -> list[list[RowRange]]:
    """Cut micro-batches of ``units`` units into ``counts`` units for each worker, in few passes.

    All take whole micro-batches first. Then the slowest cut first, since a further pass costs them most.
    """
    left = dict(enumerate(units))
    needs = list(counts)
    parts: list[list[RowRange]] = [[] for _ in counts]

    def take(worker: int, batch: int) -> None:
        size = min(needs[worker], left[batch])
        parts[worker].append(RowRange(batch, left[batch] - size, left[batch]))
        needs[worker] -= size
        left[batch] -= size
        if not left[batch]:
            del left[batch]

    for worker in range(len(counts)):
        while left and left[first := next(iter(left))] <= needs[worker]:
            take(worker, first)
    for worker in sorted(range(len(counts)), key=counts.__getitem__):
        while needs[worker]:
            fitting = (batch for batch, size in left.items() if size == needs[worker])
            take(worker, next(fitting, max(left, key=left.__getitem__)))
    return parts


def count_rows_per_worker(assignment: Mapping[int, Sequence[RowRange]]) -> dict[int, int]:
    """Return the number of rows that each worker computes."""
    return {worker: sum(rows.size for rows in ranges) for worker, ranges in assignment.items()}
