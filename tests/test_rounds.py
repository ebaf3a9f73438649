"""A round as a value."""

from __future__ import annotations

import torch
from hypothesis import given
from hypothesis import strategies as st

from hf_decentral.rounds import Round
from hf_decentral.topology import build


@st.composite
def symmetric_rounds(draw: st.DrawFn) -> Round:
    """Random symmetric doubly stochastic weights: a mixture of means over random pairs."""
    workers = draw(st.integers(2, 9))
    m = torch.eye(workers, dtype=torch.float64)
    for _ in range(draw(st.integers(0, 4))):
        i, j = draw(st.lists(st.integers(0, workers - 1), min_size=2, max_size=2, unique=True))
        pair = Round.from_averaging_groups([(i, j)], workers).matrix()
        m = pair @ m @ pair
    return Round.from_matrix(m)


@given(symmetric_rounds())
def test_matrix_and_rows_say_the_same(round: Round) -> None:
    assert Round.from_matrix(round.matrix()) == round


@given(symmetric_rounds())
def test_senders_and_receivers_mirror_each_other(round: Round) -> None:
    for i in range(round.workers):
        assert all(i in round.get_out_neighbours(j) for j in round.get_in_neighbours(i))
        assert all(i in round.get_in_neighbours(j) for j in round.get_out_neighbours(i))


@given(symmetric_rounds(), st.data())
def test_a_lost_weight_goes_back_to_the_receiver(round: Round, data: st.DataObject) -> None:
    dead = data.draw(st.sets(st.integers(0, round.workers - 1), max_size=round.workers - 1))
    m = round.without_workers(dead).matrix()
    ones = torch.ones(round.workers, dtype=torch.float64)
    assert torch.allclose(m.sum(0), ones)
    assert torch.allclose(m.sum(1), ones)
    assert all(m[i, i] == 1 for i in dead)


def test_those_who_are_left_of_a_group_take_their_mean() -> None:
    groups = Round.from_averaging_groups([range(4), (4, 5), (6, 7)], 8)
    assert groups.without_workers({1, 4, 6, 7}) == Round.from_averaging_groups([(0, 2, 3)], 8)


def test_groups_idle_and_identity() -> None:
    assert Round.identity(3).is_idle
    assert Round.identity(3).groups == ()
    mean = Round.from_averaging_groups([range(3), (3, 4)], 6)
    assert mean.groups == ((0, 1, 2), (3, 4))
    assert mean.get_in_neighbours(5) == ()
    uneven = Round((((0, 0.25), (1, 0.75)), ((0, 0.75), (1, 0.25))))
    assert uneven.groups is None


def test_directed_weights_have_receivers_of_their_own() -> None:
    round = Round((((0, 0.5), (2, 0.5)), ((0, 0.5), (1, 0.5)), ((1, 0.5), (2, 0.5))))
    assert [round.get_in_neighbours(i) for i in range(3)] == [(2,), (0,), (1,)]
    assert [round.get_out_neighbours(i) for i in range(3)] == [(1,), (2,), (0,)]
    assert round.matrix().tolist() == [[0.5, 0, 0.5], [0.5, 0.5, 0], [0, 0.5, 0.5]]
    assert (round.workers, round.is_idle, round.groups) == (3, False, None)


@given(symmetric_rounds())
def test_matchings_hold_every_pair_once_and_nobody_twice(round: Round) -> None:
    matrix = round.matrix()
    workers = range(round.workers)
    pairs = [pair for matching in round.matchings for pair in matching]
    assert sorted(pairs) == [(i, j) for i in workers for j in workers if i < j and matrix[i, j]]
    for matching in round.matchings:
        met = [worker for pair in matching for worker in pair]
        assert len(met) == len(set(met))
    assert len(round.matchings) < 2 * max(1, *(len(round.get_in_neighbours(worker)) for worker in workers))
    assert round.is_symmetric


def test_a_swap_gives_each_the_numbers_of_its_partner() -> None:
    swap = build("ring", 5)(0).pairwise_rounds[0]
    assert swap.rows == (((1, 1.0),), ((0, 1.0),), ((3, 1.0),), ((2, 1.0),), ((4, 1.0),))


def test_rounds_are_mutual_where_weights_are_symmetric() -> None:
    assert build("ring", 5)(0).is_symmetric
    assert not build("one_peer_exponential", 5)(0).is_symmetric
    assert not Round((((0, 0.5), (1, 0.5)), ((0, 0.25), (1, 0.75)))).is_symmetric
