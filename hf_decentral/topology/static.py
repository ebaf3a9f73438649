"""Graphs that stay the same in every round: ring, complete graph, star, hypercube and torus."""

from __future__ import annotations

from collections.abc import Iterable
from math import isqrt

from hf_decentral.rounds import Round, Row
from hf_decentral.topology.base import Hosts, Topology, build_circulant_round, make_worker_count_error


def ring(workers: int, hosts: Hosts = None) -> Topology:
    """Return the ring topology: worker ``i`` averages with ``i - 1`` and ``i + 1``. Below four workers that
    is the complete graph.
    """
    if workers < 4:
        return Topology.from_rounds("ring", [Round.from_averaging_groups([range(workers)], workers)])
    return Topology.from_rounds("ring", [build_circulant_round({-1: 1 / 3, 0: 1 / 3, 1: 1 / 3}, workers)])


def complete(workers: int, hosts: Hosts = None) -> Topology:
    """Return the complete graph: every round is the mean of all workers. ``hosts`` is ignored."""
    return Topology.from_rounds("complete", [Round.from_averaging_groups([range(workers)], workers)])


def star(workers: int, hosts: Hosts = None) -> Topology:
    """Return the star topology on ``W`` workers: each averages only with worker 0, along an edge of weight
    ``1 / W``.

    Each other worker gives its own parameters the remaining ``1 - 1 / W`` (Metropolis weights). The second
    eigenvalue is ``1 - 1 / W``. ``hosts`` is ignored.
    """
    return Topology.from_rounds(
        "star", [build_metropolis_round(workers, ((0, i) for i in range(1, workers)))]
    )


def build_metropolis_round(workers: int, edges: Iterable[tuple[int, int]]) -> Round:
    """Return the round with Metropolis-Hastings weights, symmetric and doubly stochastic on any graph.

    An edge has ``w_ij = 1 / (1 + max(d_i, d_j))``, where ``d`` is the degree; each worker keeps the rest.

    Args:
        edges: the graph's undirected edges, each listed once, without self-loops.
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
        # Written so that a worker's weights are bitwise equal if no neighbour has a higher degree.
        row[i] = most + sum(most - weight for weight in row.values())
        rows.append(tuple(sorted(row.items())))
    return Round(tuple(rows))


def hypercube(workers: int, hosts: Hosts = None) -> Topology:
    """Return the hypercube on ``2^r`` workers, whose neighbours' indices differ in one bit.

    All weights are ``1 / (r + 1)``, and the second eigenvalue is ``1 - 2 / (r + 1)``. ``hosts`` is ignored.
    """
    if not is_power_of_two(workers):
        raise make_worker_count_error("hypercube", workers, "a power of two of workers", is_power_of_two)
    bits = [1 << bit for bit in range(workers.bit_length() - 1)]
    weight = 1 / (len(bits) + 1)
    rows = [tuple((j, weight) for j in sorted([i, *(i ^ bit for bit in bits)])) for i in range(workers)]
    return Topology.from_rounds("hypercube", [Round(tuple(rows))])


def is_power_of_two(workers: int) -> bool:
    """Return whether the number of workers is a power of two."""
    return workers & (workers - 1) == 0


def torus(workers: int, hosts: Hosts = None) -> Topology:
    """Return the torus on the most nearly square grid of ``a x b`` workers; a worker and its four neighbours
    each have mixing weight 1/5.

    Worker ``i`` is in row ``i // b`` and column ``i % b``; ``hosts`` is ignored. The eigenvalues are
    ``(1 + 2 cos(2 pi k / a) + 2 cos(2 pi l / b)) / 5``, the smallest near -3/5: too low for the averaging
    method ``d2`` to be stable.
    """
    if workers == 1:
        return Topology.from_rounds("torus", [Round.identity(1)])
    a, b = _choose_grid_shape(workers)
    if a == 1:
        raise make_worker_count_error("torus", workers, "a x b workers, a and b 3 or more", can_form_torus)
    rows = []
    for i in range(workers):
        row, column = divmod(i, b)
        beside = [row * b + (column + 1) % b, row * b + (column - 1) % b]
        above = [(row + 1) % a * b + column, (row - 1) % a * b + column]
        rows.append(tuple((j, 1 / 5) for j in sorted([i, *beside, *above])))
    return Topology.from_rounds("torus", [Round(tuple(rows))])


def can_form_torus(workers: int) -> bool:
    """Return whether the workers fill a grid with sides of at least 3, or there is only one."""
    return workers == 1 or _choose_grid_shape(workers)[0] > 1


def _choose_grid_shape(workers: int) -> tuple[int, int]:
    """Return the most nearly equal factors ``3 <= a <= b`` of ``workers``, or else ``(1, workers)``."""
    sides = (a for a in range(isqrt(workers), 2, -1) if workers % a == 0)
    a = next(sides, 1)
    return a, workers // a
