"""Model a worker's time as ``a × passes + b × rows``, and find the splits that this model favours."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from hf_decentral.features.balance.shares import (
    MicroBatchSplitLimits,
    Speeds,
    apportion_units,
    assign_rows_to_workers,
    count_units,
)

_REMEMBERED_CHANGES = 6
# The weight of all workers' fixed part in the fit of one; a change from 8 rows to 7 weighs as much.
_COMMON_WEIGHT = 0.01


class Load(NamedTuple):
    """A worker's part of a step: its passes, and its rows in units of a full micro-batch."""

    passes: int
    batches: float

    def count_full_passes(self, fixed: float) -> float:
        """Return how many full passes take as long, if the part ``fixed`` of one does not depend on rows."""
        return fixed * self.passes + (1 - fixed) * self.batches


class StepShape(NamedTuple):
    """The sizes of a step's micro-batches, and what limits their sharing.

    Attributes:
        single_pass: the workers whose memory holds no second pass.
    """

    sizes: tuple[int, ...]
    limits: MicroBatchSplitLimits = MicroBatchSplitLimits()
    single_pass: Collection[int] = ()

    def compute_loads(self, speeds: Speeds) -> dict[int, Load]:
        """Return what each worker computes under these speeds."""
        assignment = assign_rows_to_workers(self.sizes, speeds, self.limits)
        full = max(self.sizes)
        return {k: Load(len(own), sum(rows.size for rows in own) / full) for k, own in assignment.items()}

    def fits_memory(self, speeds: Speeds) -> bool:
        """Return whether only those workers get several passes that can hold them."""
        assignment = assign_rows_to_workers(self.sizes, speeds, self.limits)
        return all(len(assignment[worker]) == 1 for worker in self.single_pass)


class PassCost(NamedTuple):
    """The seconds of a worker's pass over a full micro-batch, and the part that a smaller one costs too."""

    seconds: float
    fixed: float

    def predict_seconds(self, load: Load) -> float:
        """Return the time of a step's passes."""
        return self.seconds * load.count_full_passes(self.fixed)


TimedLoads = Mapping[int, tuple[Load, float]]
"""Each worker's load under one split, and the seconds that it took."""


class CostModel:
    """Fits the fixed part of each worker's passes to the times just before and after changes of the split.

    Only the ratio of such a pair counts, so the fit outlasts changes of speed. It begins with no fixed part.
    """

    def __init__(self) -> None:
        self.changes: deque[tuple[TimedLoads, TimedLoads]] = deque(maxlen=_REMEMBERED_CHANGES)

    def fit_costs(self, now: TimedLoads) -> dict[int, PassCost]:
        """Return each worker's cost of a pass: its fixed part by least squares, its seconds from ``now``."""
        products = dict.fromkeys(now, 0.0)
        squares = dict.fromkeys(now, 0.0)
        for before, after in self.changes:
            for worker in now:
                offset, slope = _compute_residual_line(*before[worker], *after[worker])
                products[worker] -= offset * slope
                squares[worker] += slope * slope
        common = math.fsum(products.values()) / (math.fsum(squares.values()) + 1e-9)
        costs = {}
        for worker, (load, seconds) in now.items():
            fixed = (products[worker] + _COMMON_WEIGHT * common) / (squares[worker] + _COMMON_WEIGHT)
            fixed = min(1.0, max(0.0, fixed))
            costs[worker] = PassCost(seconds / load.count_full_passes(fixed), fixed)
        return costs


def _compute_residual_line(
    old: Load, old_seconds: float, new: Load, new_seconds: float
) -> tuple[float, float]:
    """Return the offset and slope of the model's relative error, as a function of the fixed part."""
    scale = (old.passes / old_seconds + new.passes / new_seconds) / 2
    by_rows = (new.batches / new_seconds - old.batches / old_seconds) / scale
    by_passes = (new.passes / new_seconds - old.passes / old_seconds) / scale
    return by_rows, by_passes - by_rows


def propose_splits(shape: StepShape, costs: Mapping[int, PassCost]) -> Iterator[Speeds]:
    """Yield speeds, with the mean 1, under which the last worker should finish early.

    The rests of cut micro-batches can cost further passes, so coarser cuts are proposed too, and first.
    """
    workers = sorted(costs)
    batches = len(shape.sizes)

    def predict(units: int, index: int, count: int) -> float:
        load = Load(math.ceil(count * batches / units), count * batches / units)
        if load.passes > 1 and workers[index] in shape.single_pass:
            return math.inf
        return costs[workers[index]].predict_seconds(load)

    finest = sum(count_units(shape.sizes, shape.limits))
    for units in sorted({min(finest, parts * batches) for parts in (1, 2, 3, 4, finest)}):
        counts = apportion_units(units, len(workers), partial(predict, units))
        yield {worker: count * len(workers) / units for worker, count in zip(workers, counts, strict=True)}
