"""Virtual time in lock step: against a recursion in plain loops, known values, and laws of max and plus."""

from __future__ import annotations

from itertools import pairwise

import pytest

from hf_decentral import topology
from hf_decentral.errors import SettingsError, TopologyError
from hf_decentral.job.planner.clock import RoundTraffic, SimulatedClock
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.rounds import Round
from hf_decentral.topology import Topology

NOISY = Cluster("exponential(0.5, 0.5)")
P = 1e6  # one second a message at 8 Mbit/s


def go(clock: SimulatedClock, round: Round, sent_bytes: float = 0.0, absent=()) -> None:
    """One step whose average waits for one round; links without a limit carry nothing for nothing."""
    clock.advance(clock.build_exchange([[RoundTraffic(round, sent_bytes)]]), absent=absent)


def clock_of(
    cluster: Cluster, rounds: Topology, order: str, steps: int, seed: int = 0, late_by=0
) -> SimulatedClock:
    """A clock after some steps in which a worker sends ``P`` bytes to each that hears it."""
    clock = SimulatedClock(cluster, rounds.workers, order, seed, late_by, rounds)
    for step in range(steps):
        round = rounds(step - late_by) if step >= late_by else Round.identity(rounds.workers)
        copies = sum(len(round.get_in_neighbours(i)) for i in range(round.workers)) / round.workers
        go(clock, round, copies * P)
    return clock


def loops(cluster: Cluster, rounds: Topology, order: str, steps: int, comm: float) -> list[float]:
    """The recursion worker by worker, where every message takes ``comm`` seconds."""
    times = [0.0] * rounds.workers
    for step in range(steps):
        computing = [cluster.draw_worker_seconds(i, step) for i in range(rounds.workers)]
        begun = [t + c for t, c in zip(times, computing, strict=True)] if order == "atc" else times
        after = []
        for i, own in enumerate(times):
            heard = rounds(step).get_in_neighbours(i)
            arrived = max(begun[j] for j in (i, *heard)) + comm if heard else own
            after.append(arrived + computing[i] if order == "cta" else max(own + computing[i], arrived))
        times = after
    return times


@pytest.mark.parametrize("order", ["awc", "atc", "cta"])
@pytest.mark.parametrize("name", ["one_peer_exponential", "base_graph"])
@pytest.mark.parametrize("link", ["none", "8mbit"])
def test_the_recursion(order: str, name: str, link: str):
    rounds = topology.build(name, 7)
    clock = clock_of(Cluster("exponential(0.5, 1)", link=link), rounds, order, 40)
    expected = loops(Cluster("exponential(0.5, 1)"), rounds, order, 40, 0.0 if link == "none" else 1.0)
    assert clock.next_step_start_times.tolist() == pytest.approx(expected, abs=1e-9)
    assert clock.seconds == pytest.approx(max(expected))


@pytest.mark.parametrize("compute", [0.5, 3.0])
def test_equal_workers_take_the_longer_of_compute_and_communication(compute: float):
    cluster = Cluster(str(compute), link="8mbit", latency=0.1)
    ring = topology.build("ring", 6)
    assert clock_of(cluster, ring, "awc", 50).seconds == pytest.approx(50 * max(compute, 2.1))
    for order in ("atc", "cta"):  # nothing is hidden
        assert clock_of(cluster, ring, order, 50).seconds == pytest.approx(50 * (compute + 2.1))


def test_fewer_senders_are_never_slower_path_by_path():
    orders = {"ring": "awc", "complete": "awc", "barrier": "atc"}
    results = {name: SimulatedClock(NOISY, 8, order) for name, order in orders.items()}
    ring, everybody = topology.build("ring", 8)(0), topology.build("complete", 8)(0)
    for _ in range(4000):
        go(results["ring"], ring)
        go(results["complete"], everybody)
        go(results["barrier"], everybody)
        for less, more in pairwise(results.values()):
            assert (less.next_step_start_times <= more.next_step_start_times + 1e-9).all()
    # Seconds a step of eight workers with 0.5 + Exp(0.5), at 400 steps of another generator; the last one is
    # 0.5 + 0.5 (1 + 1/2 + ... + 1/8) = 1.859 for ever so many.
    steps = {name: clock.seconds / 4000 for name, clock in results.items()}
    assert steps["ring"] == pytest.approx(1.177, rel=0.03)
    assert steps["complete"] == pytest.approx(1.261, rel=0.03)
    assert steps["barrier"] == pytest.approx(1.859, rel=0.02)


def test_a_straggler_sets_the_pace_of_everybody_it_is_connected_to():
    clock = clock_of(Cluster("1", slow={3: 2.5}), topology.build("ring", 8), "awc", 100)
    assert clock.seconds == 250
    assert clock.next_step_start_times.min() >= 250 - 4 * 2.5  # at most so many steps ahead as it is away


def test_rare_exchanges_may_overlap_several_steps():
    cluster = Cluster("1", link="8mbit")
    rounds = topology.every(3, topology.build("one_peer_exponential", 4))
    assert clock_of(cluster, rounds, "atc", 30).seconds == 10 * (3 + 1)
    slow = Cluster("1", link="8mbit", latency=2.0)  # three seconds a message
    assert clock_of(slow, rounds, "awc", 30).seconds == 10 * (1 + 1 + 3)
    assert clock_of(slow, rounds, "awc", 30, late_by=2).seconds == 30


def test_exchanges_under_way_at_once_share_their_links():
    cluster = Cluster("1", link="8mbit", latency=1.0)  # two seconds a message
    rounds = topology.build("one_peer_exponential", 4)
    assert clock_of(cluster, rounds, "awc", 40, late_by=4).seconds == pytest.approx(80, abs=10)
    assert clock_of(cluster, rounds, "awc", 40).seconds == 80


def test_nobody_waits_in_idle_rounds():
    clock = SimulatedClock(NOISY, 5)
    for _ in range(10):
        go(clock, Round.identity(5))
    alone = [sum(NOISY.draw_worker_seconds(i, step) for step in range(10)) for i in range(5)]
    assert clock.next_step_start_times.tolist() == pytest.approx(alone)


@pytest.mark.parametrize("order", ["awc", "atc", "cta"])
def test_a_restored_clock_continues_exactly(order: str):
    cluster, rounds = Cluster("lognormal(1, 0.5)", link="8mbit"), topology.build("one_peer_exponential", 6)
    late_by = 0 if order == "cta" else 1
    whole, half_clock = (clock_of(cluster, rounds, order, steps, 3, late_by) for steps in (30, 15))
    resumed_clock = SimulatedClock(cluster, 6, order, seed=3, late_by=late_by)
    resumed_clock.load_state_dict(half_clock.state_dict())
    for step in range(15, 30):
        go(resumed_clock, rounds(step - late_by), P)
    assert (
        resumed_clock.step == 30
        and (resumed_clock.next_step_start_times == whole.next_step_start_times).all()
    )


def test_other_seeds_are_other_times():
    rounds = topology.build("ring", 4)
    assert (
        clock_of(NOISY, rounds, "awc", 5, seed=1).seconds != clock_of(NOISY, rounds, "awc", 5, seed=2).seconds
    )


def test_nobody_waits_for_the_absent_and_they_come_back_with_the_slowest():
    cluster, rounds = Cluster("1", slow={3: 10.0}), topology.build("complete", 4)
    clock, without = SimulatedClock(cluster, 4), topology.without([3], rounds)
    for step in range(5):
        go(clock, without(step), absent={3})
    assert clock.next_step_start_times.tolist() == [5.0] * 4
    go(clock, rounds(5))
    assert clock.next_step_start_times.tolist() == [6.0, 6.0, 6.0, 15.0]
    with pytest.raises(TopologyError):
        go(clock, rounds(6), absent=range(4))


def test_hosts_and_shards_enter():
    hosts = (0, 0, 1, 1)
    cluster = Cluster("0.001", link="8mbit", hosts=hosts, inside="none")
    rounds = topology.build("hierarchical", 4, hosts)
    clock = SimulatedClock(cluster, 4, "atc", topology=rounds)
    go(clock, rounds(0), 1.5 * P)  # one copy over the network, which each half of a host sends
    assert clock.seconds == pytest.approx(1.001)
    clock = SimulatedClock(cluster, 4, "atc")
    go(clock, rounds(0), 1.5 * P)  # the same mean by a ring
    assert clock.seconds == pytest.approx(1.501)


def test_sequential_phases_add_up_and_concurrent_transfers_do_not():
    clock = SimulatedClock(Cluster("1", link="8mbit", latency=0.5), 4, "atc")
    pair = RoundTraffic(topology.build("one_peer_exponential", 4)(0), P)
    clock.advance(clock.build_exchange([[pair], [pair]]))
    assert clock.seconds == pytest.approx(1 + 2 * 1.5)
    everybody = RoundTraffic(
        topology.build("complete", 4)(0), 0.0
    )  # only a barrier: six latencies on a ring, four on a tree
    clock.advance(clock.build_exchange([[pair, everybody]]))
    assert clock.seconds == pytest.approx(4 + 1 + 2.0)


def test_a_late_exchange_hides_behind_steps_that_adapt_before_they_combine():
    """Two seconds on the wire: begun with the end of a step, needed at the end of the second one after it."""
    cluster = Cluster("1", link="8mbit", latency=1.0)
    rounds = topology.every(4, topology.build("one_peer_exponential", 4))
    assert clock_of(cluster, rounds, "atc", 40).seconds == 10 * (4 + 2)
    assert clock_of(cluster, rounds, "atc", 41, late_by=1).seconds == 41 + 10 * 1
    assert clock_of(cluster, rounds, "atc", 42, late_by=2).seconds == 42


def test_invalid_arguments_are_refused():
    with pytest.raises(SettingsError, match="'act'"):
        SimulatedClock(Cluster(), 4, "act")
    with pytest.raises(SettingsError, match="workers"):
        go(SimulatedClock(Cluster(), 4), topology.build("ring", 5)(0))
    with pytest.raises(SettingsError, match="late_by"):
        SimulatedClock(Cluster(), 4, late_by=-1)
    with pytest.raises(SettingsError, match="slow"):
        SimulatedClock(Cluster(slow={4: 2.0}), 4)
