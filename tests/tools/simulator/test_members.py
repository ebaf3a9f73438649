"""Workers that come and go in lock step."""

from __future__ import annotations

import pytest
import torch

from hf_decentral import topology
from hf_decentral.errors import SettingsError, TopologyError
from hf_decentral.job.planner.clock import RoundTraffic, SimulatedClock
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.tools.simulator.members import Members, find_neighbours, find_workers_to_copy_from
from tests.topology.known import serves


def test_the_neighbours_of_all_rounds_of_a_period():
    assert find_neighbours(topology.build("ring", 5)) == ((1, 4), (0, 2), (1, 3), (2, 4), (0, 3))
    # Directed: whoever hears somebody is its neighbour too. Distances 1, 2 and 4 of 8.
    assert find_neighbours(topology.build("one_peer_exponential", 8))[0] == (1, 2, 4, 6, 7)
    assert find_neighbours(topology.build("complete", 1)) == ((),)
    both = topology.then(topology.build("ring", 6), 5, topology.build("complete", 6))
    assert find_neighbours(both)[0] == (1, 2, 3, 4, 5)


def test_who_is_absent_when():
    members = Members(6, deaths={0: 5, 1: 5, 2: 9}, joins={1: 7, 2: 3, 4: 2})
    results = {time: sorted(members.get_absent_workers(time)) for time in (0, 2, 3, 5, 7, 9)}
    assert results == {0: [2, 4], 2: [2], 3: [], 5: [0, 1], 7: [0], 9: [0, 2]}
    assert members.change_times == (2, 3, 5, 7, 9)
    assert members.get_joining_workers(3) == (2,) and members.get_joining_workers(5) == ()


@pytest.mark.parametrize("name", [name for name in topology.TABLE if serves(name, 6)])
def test_the_rounds_of_those_who_are_there_keep_their_mean(name: str):
    whole = topology.build(name, 6)
    members = Members(6, deaths={0: 4}, joins={5: 2, 0: 9})
    present = members.restrict_to_live_workers(whole)
    for step in range(12):
        matrix, absent = present(step).matrix(), members.get_absent_workers(step)
        assert torch.allclose(matrix.sum(0), torch.ones(6, dtype=torch.float64))
        assert torch.allclose(matrix.sum(1), torch.ones(6, dtype=torch.float64))
        for worker in absent:
            assert matrix[worker, worker] == 1
        assert present(step) == whole(step).without_workers(absent)
    assert present.period is None
    known = present.list_repeating_rounds()
    assert (known is None) == (whole.list_repeating_rounds() is None)
    assert known is None or {present(step) for step in range(12)} <= set(known)


def test_nothing_changes_where_nobody_comes_or_goes():
    ring = topology.build("ring", 4)
    assert Members(4).restrict_to_live_workers(ring) is ring


def test_from_whom_a_worker_that_joins_takes_its_parameters():
    near = find_neighbours(topology.build("ring", 5))
    assert find_workers_to_copy_from(2, near, {2}) == (1, 3)
    assert find_workers_to_copy_from(2, near, {2, 3}) == (1,)
    assert find_workers_to_copy_from(2, near, {1, 2, 3}) == (0, 4)
    assert find_workers_to_copy_from(2, near, {0, 1, 3, 4}) == ()


def test_a_clock_of_a_run_in_which_the_slowest_dies():
    members, ring = Members(5, deaths={3: 10}), topology.build("ring", 5)
    present, clock = members.restrict_to_live_workers(ring), SimulatedClock(Cluster("1", slow={3: 4.0}), 5)
    for step in range(20):
        clock.advance(
            clock.build_exchange([[RoundTraffic(present(step), 0.0)]]),
            absent=members.get_absent_workers(step),
        )
    assert 40 <= clock.seconds <= 50


@pytest.mark.parametrize(
    "wrong",
    [{"deaths": {4: 1}}, {"joins": {-1: 1}}, {"deaths": {0: -1}}, {"deaths": {1: 3}, "joins": {1: 3}}],
)
def test_invalid_arguments_are_rejected(wrong: dict):
    with pytest.raises(SettingsError):
        Members(4, **wrong)


def test_rounds_come_at_whole_steps_that_are_known():
    ring = topology.build("ring", 4)
    for wrong in ({"joins": {3: 20.5}}, {"deaths": {3: 0.5}}):
        with pytest.raises(SettingsError, match="whole numbers of steps"):
            Members(4, **wrong).restrict_to_live_workers(ring)
    Members(4, joins={3: 20.5})  # in seconds, where there is no global step
    with pytest.raises(SettingsError, match="consensus distance"):
        Members(4, deaths={3: 2}).restrict_to_live_workers(topology.above(0.1, ring))


def test_at_least_one_worker_must_be_present():
    with pytest.raises(TopologyError):
        Members(2, deaths={0: 3, 1: 5})
    with pytest.raises(TopologyError):
        Members(2, joins={0: 3, 1: 5})
    Members(2, deaths={0: 5}, joins={1: 4})
