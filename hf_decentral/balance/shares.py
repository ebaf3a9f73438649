"""Split a step's rows among workers of given speeds. Pure functions, so all workers get the same result."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from itertools import groupby, islice
from statistics import fmean, median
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
        min_rows: the fewest rows that a forward pass takes.
        lockstep: whether all workers need equally many forward passes, because these communicate.
    """

    reduction: LossReduction = LossReduction.SUM
    min_rows: int = 1
    lockstep: bool = False


class RowRange(NamedTuple):
    """The rows ``start:stop`` of a step's micro-batch number ``batch``, which one forward pass computes.

    Attributes:
        is_padding: whether it only keeps a worker in lockstep, and has the weight 0.
    """

    batch: int
    start: int
    stop: int
    is_padding: bool = False

    @property
    def size(self) -> int:
        """The number of rows."""
        return self.stop - self.start


def take_strictest_split_limits(limits_per_worker: Iterable[Sequence[float]]) -> MicroBatchSplitLimits:
    """Return the rule that is at least as strict as each of ``limits_per_worker``."""
    reduction, min_rows, lockstep = map(max, zip(*limits_per_worker, strict=True))
    return MicroBatchSplitLimits(LossReduction(int(reduction)), int(min_rows), bool(lockstep))


def assign_rows_to_workers(
    micro_batch_sizes: Sequence[int], speeds: Speeds, split_limits: MicroBatchSplitLimits
) -> dict[int, list[RowRange]]:
    """Return each worker's ranges of rows, so that the slowest finishes as early as possible.

    Every row is in one range, every worker gets at least one range, and no range crosses micro-batches.
    Workers of equal speed get whole micro-batches, as under DDP. The result is cached: do not change it.

    Args:
        micro_batch_sizes: the rows of each micro-batch; there are at least as many of these as workers.
    """
    return _assign_rows_cached(tuple(micro_batch_sizes), tuple(sorted(speeds.items())), split_limits)


@lru_cache(maxsize=8)
def _assign_rows_cached(
    micro_batch_sizes: tuple[int, ...],
    speeds: tuple[tuple[int, float], ...],
    split_limits: MicroBatchSplitLimits,
) -> dict[int, list[RowRange]]:
    workers, rates = zip(*speeds, strict=True)
    is_even = len(set(rates)) == 1 and len(micro_batch_sizes) % len(rates) == 0
    unit_rows = (
        max(micro_batch_sizes)
        if is_even or split_limits.reduction is LossReduction.INDIVISIBLE
        else split_limits.min_rows
    )
    units = [
        unit
        for batch, size in enumerate(micro_batch_sizes)
        for unit in _split_row_range(RowRange(batch, 0, size), unit_rows)
    ]
    for minimum in range(1, len(units) // len(rates) + 1):
        counts, remaining = _apportion_by_speed(len(units), rates, minimum), iter(units)
        ranges = [_merge_adjacent_ranges(islice(remaining, count)) for count in counts]
        passes = max(map(len, ranges))
        if not split_limits.lockstep or min(counts) >= passes:
            break
    if split_limits.lockstep:
        ranges = [_split_into_forward_passes(own, passes, unit_rows) for own in ranges]
    return dict(zip(workers, ranges, strict=True))


def _split_row_range(rows: RowRange, unit_rows: int) -> list[RowRange]:
    """Split a range into units of ``unit_rows`` rows; the last one also takes the remainder."""
    starts = range(rows.start, max(rows.start + 1, rows.stop - unit_rows + 1), unit_rows)
    return [RowRange(rows.batch, *ends) for ends in zip(starts, [*starts[1:], rows.stop], strict=True)]


def _merge_adjacent_ranges(units: Iterable[RowRange]) -> list[RowRange]:
    groups = (list(group) for _, group in groupby(units, key=lambda unit: unit.batch))
    return [group[0]._replace(stop=group[-1].stop) for group in groups]


def _apportion_by_speed(total: int, speeds: Sequence[float], minimum: int) -> list[int]:
    """Give each worker ``minimum`` units, and each further one to the worker that would finish it first."""
    counts = [minimum] * len(speeds)
    finish_times = sorted(((minimum + 1) / speed, worker) for worker, speed in enumerate(speeds))
    for _ in range(total - sum(counts)):
        worker = finish_times[0][1]
        counts[worker] += 1
        heapq.heapreplace(finish_times, ((counts[worker] + 1) / speeds[worker], worker))
    return counts


def _split_into_forward_passes(ranges: list[RowRange], passes: int, unit_rows: int) -> list[RowRange]:
    """Halve a worker's largest ranges until it has ``passes`` of them; pad if they cannot be halved."""
    while len(ranges) < passes:
        largest = max(ranges, key=lambda rows: rows.size)
        units, at = _split_row_range(largest, unit_rows), ranges.index(largest)
        if len(units) == 1:
            return ranges + [largest._replace(is_padding=True)] * (passes - len(ranges))
        half = len(units) // 2
        ranges = [
            *ranges[:at],
            *_merge_adjacent_ranges(units[:half]),
            *_merge_adjacent_ranges(units[half:]),
            *ranges[at + 1 :],
        ]
    return ranges


def count_rows_per_worker(assignment: Mapping[int, Sequence[RowRange]]) -> dict[int, int]:
    """Return the number of rows that each worker computes."""
    return {worker: sum(rows.size for rows in ranges) for worker, ranges in assignment.items()}


def summarize_row_shares_by_host(
    steps: Sequence[Mapping[int, int]], hosts: Sequence[int]
) -> tuple[dict[int, float], dict[int, float]]:
    """Return each host's part of the last step's rows, and its usual rows as a multiple of an equal share.

    Args:
        steps: each live worker's rows, for some steps.
        hosts: the host of each worker.
    """
    shares, loads = defaultdict[int, float](float), defaultdict[int, list[float]](list)
    full = max(reversed(steps), key=lambda rows: sum(rows.values()))  # an epoch's last step may be short
    for worker, count in full.items():
        shares[hosts[worker]] += count / sum(full.values())
    for rows in steps:
        for worker, count in rows.items():
            loads[hosts[worker]].append(count / fmean(rows.values()))
    return dict(shares), {host: median(own) for host, own in loads.items()}
