"""Group a step's samples into passes, and assign these to workers. Pure functions, equal on all workers."""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

import numpy as np

from hf_decentral.features.balance.lengths.costs import TokenCost

# Multiples of a perfectly balanced step, beyond which a pass is cut in two.
_DEADLINES = (math.inf, 1.15, 1.06, 1.0)
_MANY_GROUPS = 48  # so many small parts balance well at the first attempt
_PASS_PRICES = [2.0**k for k in range(2, 17)]  # in tokens


class BatchLengths(NamedTuple):
    """The lengths in one of the script's micro-batches.

    Attributes:
        tokens: its size with all padding.
        lengths: the tokens that each sample needs, which include any padding that must stay.
        is_divisible: whether its samples may go to different passes.
        pool: micro-batches with the same value may share a pass; None if this one may not.
    """

    tokens: int
    lengths: tuple[int, ...]
    is_divisible: bool = True
    pool: Hashable = None

    @property
    def padded_length(self) -> int:
        """The tokens of one sample, as the collator has padded it."""
        return self.tokens // len(self.lengths)


class Sample(NamedTuple):
    """A sample's length, the number of its micro-batch, and its place there."""

    length: int
    batch: int
    place: int


class SampleGroup(NamedTuple):
    """The samples of one pass, longest first, which are padded to the length of the first.

    Attributes:
        is_padding: whether it only lets a worker join the others' collectives, and has the weight 0.
    """

    samples: tuple[Sample, ...]
    is_padding: bool = False

    @property
    def size(self) -> int:
        """The number of samples."""
        return len(self.samples)

    @property
    def tokens(self) -> int:
        """The number of padded tokens."""
        return len(self.samples) * self.samples[0].length

    @property
    def batch(self) -> int:
        """The micro-batch of the first sample. All of a pool weight their samples' losses alike."""
        return self.samples[0].batch

    @property
    def batch_indices(self) -> list[int]:
        """The micro-batch of each sample."""
        return [sample.batch for sample in self.samples]


Plan = dict[int, list[SampleGroup]]
"""Each worker's passes. The largest comes last, since the exchange of gradients overlaps only that one."""


def plan_step(batches: Sequence[BatchLengths], costs: Mapping[int, TokenCost], is_measured: bool) -> Plan:
    """Return passes with which the last worker finishes early. Every worker gets at least one.

    Args:
        is_measured: whether the overheads are. Otherwise no pass is added only to save padding.
    """
    if is_measured:
        groups = group_by_length(batches, median_low(cost.overhead for cost in costs.values()))
    else:
        groups = group_without_more_passes(batches)
    tokens = [group.tokens for group in groups]
    balanced = 1 / math.fsum(1 / cost.predict_seconds(tokens) for cost in costs.values())
    if len(groups) > _MANY_GROUPS:
        return _assign_largest_first(groups, batches, costs, balanced)
    plans = [_assign_largest_first(_list_stock_groups(batches), batches, costs, math.inf)]
    plans += [_assign_largest_first(groups, batches, costs, factor * balanced) for factor in _DEADLINES]
    return min(plans, key=lambda plan: predict_step_seconds(plan, costs))


def predict_step_seconds(plan: Plan, costs: Mapping[int, TokenCost]) -> float:
    """Return the time until the last worker has finished its passes."""
    return max(costs[k].predict_seconds(group.tokens for group in groups) for k, groups in plan.items())


def group_without_more_passes(batches: Sequence[BatchLengths]) -> list[SampleGroup]:
    """Return groups with no more passes and no more tokens than the script's, so slower on no device."""
    candidates = [_list_stock_groups(batches)]

    def has_few_passes(price: float) -> bool:
        groups = group_by_length(batches, price)
        if len(groups) <= len(batches):
            candidates.append(groups)
        return len(groups) <= len(batches)

    bisect_left(_PASS_PRICES, True, key=has_few_passes)
    return min(candidates, key=lambda groups: sum(group.tokens for group in groups))


def group_by_length(batches: Sequence[BatchLengths], overhead: float) -> list[SampleGroup]:
    """Return the groups with the fewest padded tokens, if each pass counts as ``overhead`` further ones."""
    groups = []
    pools = defaultdict[Hashable, list[Sample]](list)
    for batch, stock in zip(batches, _list_stock_groups(batches), strict=True):
        if batch.is_divisible:
            pools[batch.pool, stock.batch if batch.pool is None else None] += stock.samples
        else:
            groups.append(stock)
    limits = _find_largest_groups(batches)
    for samples in pools.values():
        groups += _cut_sorted_samples(sorted(samples, reverse=True), limits, overhead)
    return groups


def _list_stock_groups(batches: Sequence[BatchLengths]) -> list[SampleGroup]:
    groups = []
    for number, batch in enumerate(batches):
        samples = [Sample(length, number, place) for place, length in enumerate(batch.lengths)]
        groups.append(SampleGroup(tuple(sorted(samples, reverse=True))))
    return groups


def _find_largest_groups(batches: Sequence[BatchLengths]) -> dict[int, int]:
    """Return for each length how many samples a pass may hold.

    One of the script's micro-batches must be as long and have as many tokens. Then neither the activations
    nor the attention matrices need more memory than they do there.
    """
    shapes = sorted((batch.padded_length, batch.tokens) for batch in batches)
    limits = {}
    tokens = 0
    for length in sorted({length for batch in batches for length in batch.lengths}, reverse=True):
        while shapes and shapes[-1][0] >= length:
            tokens = max(tokens, shapes.pop()[1])
        limits[length] = tokens // length
    return limits


def _cut_sorted_samples(
    samples: Sequence[Sample], limits: Mapping[int, int], overhead: float
) -> Iterator[SampleGroup]:
    """Yield the cheapest groups of neighbours, by dynamic programming from the shortest sample up."""
    count = len(samples)
    cost_from = np.zeros(count + 1)
    best_size = [0] * count
    sizes = np.arange(1.0, count + 1)
    for first in reversed(range(count)):
        length = samples[first].length
        rests = cost_from[first + 1 : first + 1 + limits[length]]
        totals = rests + length * sizes[: len(rests)]
        best = int(totals.argmin())
        cost_from[first] = totals[best] + overhead
        best_size[first] = best + 1
    first = 0
    while first < count:
        yield SampleGroup(tuple(samples[first : first + best_size[first]]))
        first += best_size[first]


def _assign_largest_first(
    groups: Sequence[SampleGroup],
    batches: Sequence[BatchLengths],
    costs: Mapping[int, TokenCost],
    deadline: float,
) -> Plan:
    """Give each group to the worker that finishes it first, and put back what would miss the deadline."""
    workers = sorted(costs)
    per_token, overheads = np.array([costs[worker] for worker in workers], dtype=float).T
    loads = overheads.copy()  # in tokens, with the overhead of the next pass
    plan: Plan = {worker: [] for worker in workers}
    queue = sorted((-group.tokens, group) for group in groups)
    while queue:
        group = heapq.heappop(queue)[1]
        finishes = (loads + group.tokens) * per_token
        chosen = int(finishes.argmin())
        if finishes[chosen] > deadline and group.size > 1 and batches[group.batch].is_divisible:
            length = group.samples[0].length
            rooms = deadline / per_token - loads
            size = min(group.size - 1, max(1, int(rooms.max() / length)))
            rest = SampleGroup(group.samples[size:])
            group = SampleGroup(group.samples[:size])
            heapq.heappush(queue, (-rest.tokens, rest))
            chosen = int(((loads + group.tokens) * per_token).argmin())
        loads[chosen] += group.tokens + overheads[chosen]
        plan[workers[chosen]].insert(0, group)
    for worker in workers:
        plan[worker] = plan[worker] or [_take_smallest_part(plan, batches)]
    return {worker: sorted(own, key=lambda group: group.tokens) for worker, own in plan.items()}


def _take_smallest_part(plan: Plan, batches: Sequence[BatchLengths]) -> SampleGroup:
    """Return the pass of an idle worker, which must run one. It is padding if its owner has nothing else."""
    parts = [
        (SampleGroup(group.samples[-1:]) if batches[group.batch].is_divisible else group, group, own)
        for own in plan.values()
        for group in own
    ]
    spare = [(part, group, own) for part, group, own in parts if len(own) > 1 or part.size < group.size]
    part, group, own = min(spare or parts, key=lambda entry: entry[0].tokens)
    if not spare:
        return part._replace(is_padding=True)
    own.remove(group)
    if part.size < group.size:
        own.append(SampleGroup(group.samples[:-1]))
    return part
