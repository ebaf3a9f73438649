"""Laws that every topology of the table keeps, for any number of workers on any hosts."""

from __future__ import annotations

from functools import cache

import pytest
import torch

from hf_decentral.errors import TopologyError
from hf_decentral.rounds import Round
from hf_decentral.topology import TABLE, Hosts, Topology, build, spectrum
from hf_decentral.topology.traffic import count_model_copies_sent
from tests.cases import each
from tests.topology.known import EXACT, serves

SIZES = range(1, 34)
REDRAWN = {"random_matching", "random_ring"}


def served(name: str) -> list[int]:
    return [workers for workers in SIZES if serves(name, workers)]


def some(topology: Topology) -> tuple[Round, ...]:
    """A period, or some rounds where each is drawn for itself."""
    return topology.rounds(24 if topology.period is None else None)


def layouts(workers: int) -> list[Hosts]:
    """One worker a host, one host, two, four, and uneven ones in an unusual order of numbers."""
    uneven = [7] * (workers // 2) + [3] * (workers - workers // 2 - workers // 5) + [5] * (workers // 5)
    halves, quarters = [i * 2 // workers for i in range(workers)], [i % 4 for i in range(workers)]
    return [None, [0] * workers, halves, quarters, uneven]


@cache
def periods(name: str, workers: int) -> set[tuple[Round, ...]]:
    """The distinct periods over all layouts; most topologies have the same on any hosts."""
    return {some(build(name, workers, hosts)) for hosts in layouts(workers)}


@cache
def matrices(period: tuple[Round, ...]) -> torch.Tensor:
    return torch.stack([round.matrix() for round in period])


@pytest.mark.parametrize("name", TABLE)
def test_weights_are_doubly_stochastic_and_rows_sorted(name: str) -> None:
    def check(workers: int) -> None:
        for period in periods(name, workers):
            m = matrices(period)
            assert (m.sum(1) - 1).abs().max() <= 1e-12
            assert (m.sum(2) - 1).abs().max() <= 1e-12
            assert (m >= 0).all()
            for round in set(period):
                assert all([j for j, _ in row] == sorted({j for j, _ in row}) for row in round.rows)
                assert max(count_model_copies_sent(round)) <= 2 * workers

    each(served(name), check)


@pytest.mark.parametrize("name", TABLE)
def test_differences_shrink_over_a_period(name: str) -> None:
    def check(workers: int) -> None:
        for period in periods(name, workers):
            product = torch.eye(workers, dtype=torch.float64)
            for matrix in matrices(period):
                product = matrix @ product
            # The n-th root of the norm of the n-th power is at least the spectral radius.
            power = torch.linalg.matrix_power(product - 1.0 / workers, 2**14)
            assert power.norm() < (1 - 1e-6) ** 2**14

    each(served(name), check)


@pytest.mark.parametrize("name", TABLE)
def test_rounds_are_pure_values_that_repeat(name: str) -> None:
    def check(workers: int) -> None:
        one, other = build(name, workers), build(name, workers)
        assert one == other
        assert (one.period is None) == (name in REDRAWN)
        for step in (0, 1, 7, 10_001):
            assert one(step) == other(step)
            assert hash(one(step)) == hash(other(step))
            if one.period is not None:
                assert one(step) == one(step + one.period)

    each({1, 2, 5, 8, 12}.intersection(served(name)), check)


@pytest.mark.parametrize("name", TABLE)
def test_what_is_not_served_is_refused_with_the_nearest_that_is(name: str) -> None:
    for workers in SIZES:
        if serves(name, workers):
            assert build(name, workers).workers == workers
            continue
        below = max((n for n in range(2, workers) if serves(name, n)), default=None)
        above = min(n for n in range(workers + 1, 65) if serves(name, n))
        output = f"nearest: {above}" if below is None else f"nearest: {below} and {above}"
        with pytest.raises(TopologyError, match=f"'{name}'(.|\n)*{output}"):
            build(name, workers)


@pytest.mark.parametrize("name", TABLE)
def test_one_worker_talks_to_nobody(name: str) -> None:
    for round in build(name, 1).rounds():
        assert round.is_idle
        assert round.rows == (((0, 1.0),),)


@pytest.mark.parametrize("name", TABLE)
def test_a_thousand_workers_are_cheap(name: str) -> None:
    workers = 1000 if serves(name, 1000) else 1024
    topology = build(name, workers, [i // 8 for i in range(workers)])
    assert all(round.workers == workers for round in topology.rounds())


@pytest.mark.parametrize("name", EXACT)
def test_exact_where_it_is_promised(name: str) -> None:
    def check(workers: int) -> None:
        topology = build(name, workers)
        assert topology.name == name
        product = torch.eye(workers, dtype=torch.float64)
        for count, round in enumerate(topology.rounds(), 1):
            product = round.matrix() @ product
            apart = float((product - 1 / workers).abs().max())
            assert (apart < 1e-12) == (count == topology.period)

    each(SIZES, check)


# Many neighbours and a small weight of one's own bear least.
LEAST = {"hypercube": 0.49}


@pytest.mark.parametrize("name", TABLE)
def test_every_topology_bears_some_step(name: str) -> None:
    def check(workers: int) -> None:
        numbers = spectrum(build(name, workers))
        assert LEAST.get(name, 0.6) < numbers.largest_stable_step <= 2.01
        assert 0 <= numbers.second_eigenvalue <= numbers.contraction + 1e-9 < 1

    each({1, 2, 3, 8}.intersection(served(name)), check)
