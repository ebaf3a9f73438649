"""What rounds cost on links, against counting by hand: P = 1 MB, 8 Mbit/s (1 s a message), latency 10 ms."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from hf_decentral import topology
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.links import NetworkCostModel
from hf_decentral.rounds import Round
from tests.topology.known import serves

P, L = 1e6, 0.01
NETWORK = Cluster(link="8mbit", latency=L)
# Inside a host a message takes 0.1 s and 1 ms.
HOSTS = Cluster(link="8mbit", latency=L, hosts=(0, 0, 1, 1), inside="80mbit", inside_latency=0.001)


def arrivals(
    cluster: Cluster,
    round: Round,
    ready: list[float] | None = None,
    coded: bool = False,
    rounds: topology.Topology | None = None,
) -> list[float]:
    begun = np.array(ready if ready is not None else [0.0] * round.workers)
    return (
        NetworkCostModel(cluster, round.workers, rounds)
        .get_round_costs(round, coded)
        .arrival_times(begun, P)
        .tolist()
    )


def test_a_pair_takes_one_message_and_is_ready_with_the_later_one():
    round = Round.from_averaging_groups([(0, 1)], 3)
    assert arrivals(NETWORK, round) == [1 + L, 1 + L, -np.inf]
    assert arrivals(NETWORK, round, [3.0, 5.0, 9.0]) == [6 + L, 6 + L, -np.inf]


def test_two_neighbours_share_the_link():
    assert arrivals(NETWORK, topology.build("ring", 5)(0)) == [2 + L] * 5


def test_a_mean_of_many_is_one_ring_all_reduce():
    expected = 2 * 3 * (L + 0.25)
    assert arrivals(NETWORK, topology.build("complete", 4)(0)) == pytest.approx([expected] * 4)
    ready = [0.0, 7.0, 0.0, 1.0]
    assert arrivals(NETWORK, topology.build("complete", 4)(0), ready) == pytest.approx([7 + expected] * 4)


def test_encoded_payloads_go_to_each_receiver():
    assert arrivals(NETWORK, topology.build("complete", 4)(0), coded=True) == [3 + L] * 4


def test_the_middle_of_a_star_is_what_all_wait_for():
    weights = torch.eye(5, dtype=torch.float64)
    for leaf in range(1, 5):
        weights[0, leaf] = weights[leaf, 0] = 0.2
        weights[leaf, leaf] = 0.8
    weights[0, 0] = 0.2
    assert arrivals(NETWORK, Round.from_matrix(weights)) == [4 + L] * 5


def test_senders_of_a_directed_round_do_not_wait():
    round = Round.from_matrix(torch.tensor([[1.0, 0.0], [0.5, 0.5]]))
    assert arrivals(NETWORK, round, [0.0, 4.0]) == [-np.inf, 5 + L]
    assert arrivals(NETWORK, round, [4.0, 0.0]) == [-np.inf, 5 + L]


def test_workers_of_one_host_share_its_link():
    across = Round.from_averaging_groups([(0, 2), (1, 3)], 4)
    assert arrivals(HOSTS, across) == [2 + L] * 4
    inside = Round.from_averaging_groups([(0, 1), (2, 3)], 4)
    assert arrivals(HOSTS, inside) == pytest.approx([0.101] * 4)
    # Each worker has one neighbour on its own host and one on the other.
    assert arrivals(HOSTS, topology.build("ring", 4, (0, 0, 1, 1))(0)) == [2 + L] * 4


def test_a_ring_over_hosts_passes_each_link_once_and_is_as_fast_as_its_slowest_part():
    assert arrivals(HOSTS, topology.build("complete", 4)(0)) == pytest.approx([6 * (L + 0.25)] * 4)
    cluster = Cluster(link="8mbit", latency=L, hosts=(0, 0, 0, 1, 1, 1), inside="80mbit")
    two = Round.from_averaging_groups([(0, 1, 3), (2, 4, 5)], 6)
    assert arrivals(cluster, two) == pytest.approx([4 * (L + 2 / 3)] * 6)
    alone = Round.from_averaging_groups([(0, 1, 2)], 6)
    assert arrivals(cluster, alone)[:3] == pytest.approx([4 * 0.1 / 3] * 3)


def test_shards_leave_a_host_once():
    hosts = (0, 0, 1, 1)
    rounds = topology.build("hierarchical", 4, hosts)
    expected = 2 * (0.001 + 0.05) + L + 1
    assert arrivals(HOSTS, rounds(0), rounds=rounds) == pytest.approx([expected] * 4)
    assert NetworkCostModel(HOSTS, 4, rounds).get_round_costs(rounds(0)).mean_payload_copies_sent == 1.5


@pytest.mark.parametrize(
    ("name", "workers"),
    [(name, n) for name in topology.TABLE for n in (1, 2, 5, 8) if serves(name, n)],
)
def test_every_receiver_has_a_finite_arrival_time(name: str, workers: int):
    for round in topology.build(name, workers).rounds():
        for cluster in (NETWORK, Cluster()):
            result = arrivals(cluster, round)
            assert [at > -np.inf for at in result] == [
                bool(round.get_in_neighbours(i)) for i in range(workers)
            ]
            assert all(0 <= at < np.inf for at in result if at > -np.inf)


def test_hosts_with_a_card_for_each_worker():
    """32 Mbit/s for four workers, of which each reaches 8."""
    hosts = (0,) * 4 + (1,) * 4
    cluster = Cluster(link="32mbit", latency=L, hosts=hosts, alone=0.25)
    assert NetworkCostModel(cluster, 8).estimate_pair_exchange_seconds(0, 4, P) == pytest.approx(1 + L)
    pairs = [(k, k + 4) for k in range(4)]
    for several in (pairs[:1], pairs[:3], pairs):
        result = arrivals(cluster, Round.from_averaging_groups(several, 8))
        assert max(result) == pytest.approx(1 + L)
    rounds = topology.build("hierarchical", 8, hosts)  # every card carries a quarter
    assert arrivals(cluster, rounds(0), rounds=rounds) == pytest.approx([0.25 + L] * 8)
    # The first two workers of a host hear two of the other: their own cards are what is full.
    two = torch.eye(8, dtype=torch.float64)
    for k, j in ((0, 4), (0, 5), (1, 4), (1, 5)):
        two[k, j] = two[j, k] = 0.25
        two[k, k] = two[j, j] = 0.5
    assert max(arrivals(cluster, Round.from_matrix(two))) == pytest.approx(2 + L)


def test_a_link_on_which_two_workers_reach_less_than_one():
    cluster = Cluster(link="8mbit", latency=L, hosts=(0, 0, 1, 1), alone=1.25)
    assert max(arrivals(cluster, Round.from_averaging_groups([(0, 2)], 4))) == pytest.approx(0.8 + L)
    assert max(arrivals(cluster, Round.from_averaging_groups([(0, 2), (1, 3)], 4))) == pytest.approx(2 + L)


def test_a_pair_outside_of_rounds():
    links = NetworkCostModel(HOSTS, 4)
    assert links.estimate_pair_exchange_seconds(0, 1, P) == pytest.approx(0.101)
    assert links.estimate_pair_exchange_seconds(1, 2, P) == pytest.approx(1 + L)


DELAY, RATE = 1e-3, 1e6  # seconds, and bytes per second of 8mbit


def tree(links: NetworkCostModel) -> tuple[float, float]:
    """Latency and seconds per byte."""
    groups = links.estimate_all_reduce_costs().groups
    return groups.latency[0, 1], groups.per_byte[0, 1]


@pytest.mark.parametrize("workers", [2, 4, 8, 100, 1024])
@pytest.mark.parametrize("size", [0.0, 1e3, 1e5, 1e8])
def test_it_is_the_lesser_of_two_closed_forms(workers, size):
    groups = (
        NetworkCostModel(Cluster(link="8mbit", latency=DELAY), workers).estimate_all_reduce_costs().groups
    )
    ring = 2 * (workers - 1) * (DELAY + size / workers / RATE)
    tree = 2 * math.ceil(math.log2(workers)) * DELAY + 2 * size / RATE
    assert groups.estimate_seconds(size) == pytest.approx([min(ring, tree)])


def test_inside_a_host_a_chain_leads_to_the_tree():
    """Two hosts of four: 3 messages inside and one between, up and down; the network carries bytes twice."""
    cluster = Cluster(
        link="8mbit", latency=DELAY, hosts=(0,) * 4 + (1,) * 4, inside="80mbit", inside_latency=1e-4
    )
    latency, per_byte = tree(NetworkCostModel(cluster, 8))
    assert latency == pytest.approx(2 * (3 * 1e-4 + DELAY))
    assert per_byte == pytest.approx(2 / RATE)


def test_what_a_library_was_measured_to_need_stretches_bytes_only():
    quick = NetworkCostModel(Cluster(link="8mbit", latency=DELAY), 8)
    slow = NetworkCostModel(Cluster(link="8mbit", latency=DELAY, collective=1.5), 8)
    assert tree(slow)[0] == tree(quick)[0]
    assert np.isclose(tree(slow)[1], 1.5 * tree(quick)[1])
