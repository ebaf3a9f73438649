"""Random topologies that are redrawn in every round, from a seed and the step number."""

from __future__ import annotations

from functools import lru_cache

from hf_decentral.errors import out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.topology.base import Hosts, Topology, draw_permutation
from hf_decentral.topology.static import ring

_CACHED_ROUNDS = 8  # a step asks for its round several times
_DRAWS = 8  # of random_groups


def random_matching(workers: int, hosts: Hosts = None, seed: int = 0) -> Topology:
    """Return a topology whose workers form random pairs in every round, and take their means.

    With an odd number of workers one is idle. For an even number ``n``, a round multiplies the squared
    differences by ``(n - 2) / (2 (n - 1))`` in expectation. ``hosts`` is ignored.
    """

    @lru_cache(maxsize=_CACHED_ROUNDS)
    def at(step: int) -> Round:
        order = draw_permutation(workers, "matching", seed, step)
        return Round.from_averaging_groups(zip(order[::2], order[1::2], strict=False), workers)

    return Topology("random_matching", workers, None, at)


def random_ring(workers: int, hosts: Hosts = None, seed: int = 0) -> Topology:
    """Return a ring whose order is redrawn in every round (randomized mixing, arXiv 2002.01119).

    All weights are 1/3. A round multiplies the squared differences by ``(n / 3 - 1) / (n - 1)`` in
    expectation, whereas a fixed ring mixes ever more slowly as it grows. ``hosts`` is ignored.

    In time every pair of machines needs a connection, and slow links are used as often as fast ones.
    """
    fixed = ring(workers)(0)

    @lru_cache(maxsize=_CACHED_ROUNDS)
    def at(step: int) -> Round:
        order = draw_permutation(workers, "ring", seed, step)
        rows = list(fixed.rows)
        for place, row in enumerate(fixed.rows):
            rows[order[place]] = tuple(sorted((order[j], weight) for j, weight in row))
        return Round(tuple(rows))

    return Topology("random_ring", workers, None, at)


def random_groups(workers: int, hosts: Hosts = None, size: int = 4, seed: int = 0) -> Topology:
    """Return a topology in which random groups of ``size`` take their means (arXiv 2007.00433).

    Leftover workers enlarge some groups. The topology cycles through a few fixed random groupings, since each
    distinct group needs its own process group for All-Reduce. ``hosts`` is ignored.

    A ring All-Reduce in a group waits for ``2 (size - 1)`` latencies, whatever the number ``n`` of workers. A
    round multiplies the squared differences by ``(n / size - 1) / (n - 1)`` in expectation.
    """
    if size < 3:
        raise out_of_range_error("size", size, "3 or more", "use random_matching for pairs")
    count = max(1, workers // size)
    orders = [draw_permutation(workers, "groups", seed, draw) for draw in range(_DRAWS if count > 1 else 1)]
    rounds = [
        Round.from_averaging_groups([order[k::count] for k in range(count)], workers) for order in orders
    ]
    return Topology.from_rounds("random_groups", rounds)
