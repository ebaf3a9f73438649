"""Directed exponential graphs (Ying et al. 2021, arXiv 2110.13363): neighbours at distances 1, 2, 4, ..."""

from __future__ import annotations

from hf_decentral.rounds import Round
from hf_decentral.topology.base import Hosts, Topology, build_circulant_round


def one_peer_exponential(workers: int, hosts: Hosts = None) -> Topology:
    """Return the one-peer exponential graph on ``W`` workers: in round ``t``, worker ``i`` averages with what
    it receives from worker ``i - 2^t``.

    Both have weight 1/2. The period is ``ceil(log2 W)``, and ends in the exact mean if ``W`` is a power of
    two. ``hosts`` is ignored.
    """
    rounds = [
        build_circulant_round({0: 0.5, -distance: 0.5}, workers)
        for distance in _list_power_of_two_distances(workers)
    ]
    return Topology.from_rounds("one_peer_exponential", rounds or [Round.identity(workers)])


def static_exponential(workers: int, hosts: Hosts = None) -> Topology:
    """Return the static graph in which worker ``i`` receives from all workers ``i - 2^t``.

    There are ``c = ceil(log2 W)`` of them, each with weight ``1 / (c + 1)``. For even ``W`` a round
    multiplies differences by at most ``1 - 2 / (c + 1)``. ``hosts`` is ignored.
    """
    distances = _list_power_of_two_distances(workers)
    weight = 1 / (len(distances) + 1)
    round = build_circulant_round({0: weight, **{-distance: weight for distance in distances}}, workers)
    return Topology.from_rounds("static_exponential", [round])


def _list_power_of_two_distances(workers: int) -> list[int]:
    return [2**t for t in range((workers - 1).bit_length())]
