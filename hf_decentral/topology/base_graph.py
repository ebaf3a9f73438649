"""Base-(k+1) graphs: the exact mean of any number of workers in few rounds, with at most k peers each."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import NamedTuple

from hf_decentral.errors import out_of_range_error
from hf_decentral.rounds import Round, Row
from hf_decentral.topology.base import Group, Hosts, Topology

WeightedEdge = tuple[int, int, float]
"""Two nodes, and the weight that each gives to the other's values."""


class _RoundGroupsAndEdges(NamedTuple):
    """The plan of one round of a Base-(k+1) graph: groups of nodes that average, and weighted edges between
    other nodes.
    """

    groups: tuple[Group, ...] = ()
    edges: tuple[WeightedEdge, ...] = ()


_IDLE = _RoundGroupsAndEdges()


def base_graph(workers: int, hosts: Hosts = None, k: int = 1) -> Topology:
    """Return the Base-(k+1) graph topology (Takezawa et al. 2023, arXiv 2305.11420), which reaches the exact
    mean of any number of workers in a few rounds.

    One cycle of the schedule ends in the exact mean, and has at most ``2 log(workers) / log(k + 1) + 2``
    rounds. ``hosts`` is ignored.

    Args:
        k: the most peers that a worker has in a round; ``k >= workers - 1`` gives the complete graph.
    """
    if k < 1:
        raise out_of_range_error(
            "k", k, "1 or more", "base_graph, which is base_graph(1), has one peer per round"
        )
    rounds = [_build_round(step, workers) for step in _plan_base_graph_rounds(range(workers), k)]
    return Topology.from_rounds("base_graph", rounds or [Round.identity(workers)])


def list_base2_edges(nodes: Sequence[int]) -> list[list[WeightedEdge]]:
    """Return, round by round, the weighted pairs ``(i, j, weight)`` of the Base-2 graph: a schedule with one
    peer per round that ends in the exact mean of ``nodes``.
    """
    return [
        [*((i, j, 0.5) for i, j in step.groups), *step.edges] for step in _plan_base_graph_rounds(nodes, 1)
    ]


def _plan_base_graph_rounds(nodes: Sequence[int], k: int) -> list[_RoundGroupsAndEdges]:
    """Return the rounds of the Base-(k+1) graph on ``nodes``, by the shorter of two constructions.

    Write the node count as ``p q``, where ``p`` has all its prime factors up to ``k + 1``. Either all nodes
    are averaged at once, or ``p`` blocks of ``q`` nodes are averaged first inside and then across the blocks.
    """
    direct = _plan_simple_base_graph(nodes, k)
    rest = _divide_out_small_primes(len(nodes), k)
    blocks = len(nodes) // rest
    if blocks == 1 or rest == 1:
        return direct
    inside = [_plan_simple_base_graph(nodes[b * rest : (b + 1) * rest], k) for b in range(blocks)]
    across = [_plan_hypercube_rounds(nodes[i::rest], k) for i in range(rest)]
    return min(direct, _merge_parallel_rounds(inside) + _merge_parallel_rounds(across), key=len)


def _plan_simple_base_graph(nodes: Sequence[int], k: int) -> list[_RoundGroupsAndEdges]:
    """Return rounds that average any number of nodes (the paper's simple Base-(k+1) graph).

    The nodes are split into sets of ``a (k + 1)^p``, one for each digit ``a`` of their count in base
    ``k + 1``, largest first. Each set takes its own mean. Then each set in turn mixes with all later ones so
    that its mean becomes the global mean: the set consists of ``a`` equal subsets, and each later node pairs
    with one node of each. The subsets then average internally while the later sets continue.
    """
    if _divide_out_small_primes(len(nodes), k) == 1:
        return _plan_hypercube_rounds(nodes, k)
    sets: list[list[Sequence[int]]] = []  # each the list of its parts
    begin = 0
    size = 1
    while size * (k + 1) <= len(nodes):
        size *= k + 1
    while size:
        digit = (len(nodes) - begin) // size
        parts = [nodes[begin + a * size : begin + (a + 1) * size] for a in range(digit)]
        sets += [parts] if parts else []
        begin += digit * size
        size //= k + 1
    own = [_plan_hypercube_rounds([node for part in parts for node in part], k) for parts in sets]
    tails: list[list[_RoundGroupsAndEdges]] = []
    later = len(nodes)
    for number, parts in enumerate(sets[:-1]):
        every = later  # this set and all later ones
        later -= sum(map(len, parts))
        others = nodes[len(nodes) - later :]
        weight = (every - later) / (every * len(parts))
        edges = tuple((i, j, weight) for part in parts for i, j in zip(others, part, strict=False))
        spread = _merge_parallel_rounds([_plan_hypercube_rounds(part, k) for part in parts])
        tails.append([_IDLE] * number + [_RoundGroupsAndEdges(edges=edges), *spread])
    return _merge_parallel_rounds(own) + _merge_parallel_rounds(tails)


def _plan_hypercube_rounds(nodes: Sequence[int], k: int) -> list[_RoundGroupsAndEdges]:
    """Return rounds that average ``nodes`` exactly, as on a hypercube: the node count is split into factors
    of at most ``k + 1``, and each round averages groups of one factor's size.
    """
    factors = []
    left = len(nodes)
    for factor in range(min(k + 1, left), 1, -1):
        while left % factor == 0:
            factors.append(factor)
            left //= factor
    steps = []
    stride = 1
    for factor in sorted(factors):
        first = [i for i in range(len(nodes)) if i // stride % factor == 0]
        groups = tuple(tuple(nodes[i + d * stride] for d in range(factor)) for i in first)
        steps.append(_RoundGroupsAndEdges(groups))
        stride *= factor
    return steps


def _divide_out_small_primes(number: int, k: int) -> int:
    """Return ``number`` with its prime factors up to ``k + 1`` divided out."""
    for factor in range(2, min(k + 1, number) + 1):
        while number % factor == 0:
            number //= factor
    return number


def _merge_parallel_rounds(schedules: Sequence[list[_RoundGroupsAndEdges]]) -> list[_RoundGroupsAndEdges]:
    """Merge the rounds of disjoint node sets, so that they run in parallel."""
    return [
        _RoundGroupsAndEdges(
            tuple(group for step in same for group in step.groups),
            tuple(edge for step in same for edge in step.edges),
        )
        for same in zip_longest(*schedules, fillvalue=_IDLE)
    ]


def _build_round(step: _RoundGroupsAndEdges, workers: int) -> Round:
    rows: list[Row] = list(Round.from_averaging_groups(step.groups, workers).rows)
    peers: dict[int, dict[int, float]] = {}
    for i, j, weight in step.edges:
        peers.setdefault(i, {})[j] = weight
        peers.setdefault(j, {})[i] = weight
    for i, others in peers.items():
        rows[i] = tuple(sorted({i: 1 - sum(others.values()), **others}.items()))
    return Round(tuple(rows))
