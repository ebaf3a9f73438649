"""Graphs that stay the same in every round: ring, complete graph, star, hypercube and torus."""

from __future__ import annotations

from collections.abc import Iterable
from math import isqrt

from hf_decentral.rounds import Round, Row
from hf_decentral.topology.base import Hosts, Topology, cannot_serve, shifted


def ring(workers: int, hosts: Hosts = None) -> Topology:
    """Worker ``i`` hears ``i - 1`` and ``i + 1``; with fewer than four workers that is the complete graph."""
    if workers < 4:
        return Topology.cycle("ring", [Round.average([range(workers)], workers)])
    return Topology.cycle("ring", [shifted({-1: 1 / 3, 0: 1 / 3, 1: 1 / 3}, workers)])


def complete(workers: int, hosts: Hosts = None) -> Topology:
    """Every round is the mean over all workers; the hosts do not matter."""
    return Topology.cycle("complete", [Round.average([range(workers)], workers)])


def star(workers: int, hosts: Hosts = None) -> Topology:
    """Worker 0 and each other worker hear each other with weight ``1 / W``, the others keep the rest
    (Metropolis weights). The hosts do not matter. Second eigenvalue ``1 - 1 / W``."""
    return Topology.cycle("star", [metropolis(workers, ((0, i) for i in range(1, workers)))])


def metropolis(workers: int, edges: Iterable[tuple[int, int]]) -> Round:
    """Metropolis-Hastings weights: ``w_ij = 1 / (1 + max(d_i, d_j))`` on an edge, ``d`` the number of edges
    at a worker, which keeps the rest. Symmetric and doubly stochastic on any graph.

    Args:
        edges: each once, and none from a worker to itself.
    """
    beside: list[list[int]] = [[] for _ in range(workers)]
    for i, j in edges:
        beside[i].append(j)
        beside[j].append(i)
    degree = [len(others) for others in beside]
    rows: list[Row] = []
    for i, others in enumerate(beside):
        most = 1 / (1 + degree[i])
        row = {j: 1 / (1 + max(degree[i], degree[j])) for j in others}
        # Written so that a worker among others with no more edges has equal weights to the last bit.
        row[i] = most + sum(most - weight for weight in row.values())
        rows.append(tuple(sorted(row.items())))
    return Round(tuple(rows))


def hypercube(workers: int, hosts: Hosts = None) -> Topology:
    """``1 / (r + 1)`` from oneself and from each of the ``r`` workers whose number differs in one bit.

    There are ``2^r`` workers; the hosts do not matter. Second eigenvalue ``1 - 2 / (r + 1)``.
    """
    if not is_power_of_two(workers):
        raise cannot_serve("hypercube", workers, "a power of two of workers", is_power_of_two)
    bits = [1 << bit for bit in range(workers.bit_length() - 1)]
    weight = 1 / (len(bits) + 1)
    rows = [tuple((j, weight) for j in sorted([i, *(i ^ bit for bit in bits)])) for i in range(workers)]
    return Topology.cycle("hypercube", [Round(tuple(rows))])


def is_power_of_two(workers: int) -> bool:
    """Whether it is a power of two."""
    return workers & (workers - 1) == 0


def torus(workers: int, hosts: Hosts = None) -> Topology:
    """A fifth from each of four neighbours on a grid of ``a x b`` workers, as near to a square as it can be.

    Worker ``i`` stands in row ``i // b`` and column ``i % b``; the hosts do not matter. The eigenvalues are
    ``(1 + 2 cos(2 pi k / a) + 2 cos(2 pi l / b)) / 5``, the smallest near -3/5: D2 diverges on it.
    """
    if workers == 1:
        return Topology.cycle("torus", [Round.identity(1)])
    a, b = _sides(workers)
    if a == 1:
        raise cannot_serve("torus", workers, "a x b workers, a and b 3 or more", fills_torus)
    rows = []
    for i in range(workers):
        row, column = divmod(i, b)
        beside = [row * b + (column + 1) % b, row * b + (column - 1) % b]
        above = [(row + 1) % a * b + column, (row - 1) % a * b + column]
        rows.append(tuple((j, 1 / 5) for j in sorted([i, *beside, *above])))
    return Topology.cycle("torus", [Round(tuple(rows))])


def fills_torus(workers: int) -> bool:
    """Whether so many workers fill a grid."""
    return workers == 1 or _sides(workers)[0] > 1


def _sides(workers: int) -> tuple[int, int]:
    """``a <= b`` with ``a b = workers`` and ``a`` as large as it can be; 1 and all where ``a`` is below 3."""
    sides = (a for a in range(isqrt(workers), 2, -1) if workers % a == 0)
    a = next(sides, 1)
    return a, workers // a
