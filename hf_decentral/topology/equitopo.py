"""EquiTopo: static circulant graphs of few random shifts (Song et al. 2022, arXiv 2210.07881)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import lru_cache
from math import ceil, log

from hf_decentral.errors import out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.topology.base import Hosts, Topology, build_circulant_round, draw_permutation

_DRAWS = 64


def d_equistatic(workers: int, hosts: Hosts = None, seed: int = 0, graphs: int = 0) -> Topology:
    """Return the topology D-EquiStatic, a static directed graph in which each of ``n`` workers receives from
    ``M`` neighbours at random offsets. It is the mean of ``M`` graphs ``A(u) = I / n + (1 - 1 / n) P^u``.

    ``P`` is the cyclic shift by one, and the shifts ``u`` are the best of several random draws. With ``M``
    about ``ln n``, mixing hardly slows down as workers are added. ``hosts`` is ignored.

    Args:
        seed: the random seed for drawing the shifts.
        graphs: ``M``, at most ``n - 1``, which gives the complete graph; 0 means ``ceil(ln n)``.
    """
    return _build_equistatic("d_equistatic", workers, seed, graphs, (1,))


def u_equistatic(workers: int, hosts: Hosts = None, seed: int = 0, graphs: int = 0) -> Topology:
    """Return the topology U-EquiStatic, a static undirected graph with neighbours at ``M`` random offsets
    ``u`` in both directions; the symmetric form of :func:`d_equistatic`.

    It averages the graphs ``(A(u) + A(-u)) / 2``, so a worker has up to ``2 M`` neighbours.
    """
    return _build_equistatic("u_equistatic", workers, seed, graphs, (1, -1))


def _build_equistatic(
    name: str, workers: int, seed: int, num_offsets: int, directions: tuple[int, ...]
) -> Topology:
    if workers == 1:
        return Topology.from_rounds(name, [Round.identity(1)])
    default = max(1, ceil(log(workers)))
    if num_offsets > workers - 1:
        advice = f"leave it out for {default}"
        raise out_of_range_error(
            "graphs", num_offsets, f"at most {workers - 1}, one less than workers", advice
        )
    shifts = _choose_neighbour_offsets(name, workers, seed, num_offsets or default, directions)
    shift_counts = Counter(sign * u % workers for u in shifts for sign in directions)
    # Integers are divided only once, so that the mean of all graphs is 1 / n to the last bit.
    total = workers * len(shifts) * len(directions)
    weights = {-u: times * (workers - 1) / total for u, times in shift_counts.items()}
    return Topology.from_rounds(name, [build_circulant_round({0: 1 / workers, **weights}, workers)])


@lru_cache(maxsize=256)
def _choose_neighbour_offsets(
    name: str, workers: int, seed: int, num_offsets: int, directions: tuple[int, ...]
) -> tuple[int, ...]:
    """Return the neighbour offsets of an EquiStatic graph: the set that mixes fastest among 64 random draws,
    or more draws if none gives a connected graph.
    """
    best: list[int] = []
    smallest = 1.0
    draw = 0
    while draw < _DRAWS or not best:
        shifts = sorted(1 + u for u in draw_permutation(workers - 1, name, seed, draw)[:num_offsets])
        # Rounded, so that last bits that differ between machines cannot change the choice.
        eigenvalue = round(
            _compute_second_eigenvalue(workers, [sign * u for u in shifts for sign in directions]), 9
        )
        if eigenvalue < smallest:
            best = shifts
            smallest = eigenvalue
        draw += 1
    return tuple(best)


def _compute_second_eigenvalue(workers: int, shifts: Iterable[int]) -> float:
    """Return the second largest absolute eigenvalue of the mixing matrix in which every worker receives from
    the same offsets, ``shifts``; smaller means faster mixing. It uses the Fourier transform of a row.
    """
    import numpy as np

    row = np.zeros(workers)
    for shift in shifts:
        row[shift % workers] += 1
    row *= (1 - 1 / workers) / row.sum()
    row[0] += 1 / workers
    return float(np.abs(np.fft.fft(row)[1:]).max())
