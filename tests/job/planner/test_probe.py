"""Links between real processes, and between those of a network that is known."""

from __future__ import annotations

import os
from unittest.mock import patch

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.measured import LinkProbeResult, MessageTiming, estimate_all_reduce_slowdown
from hf_decentral.job.planner.probe import (
    LARGE_BYTES,
    MAX_MESSAGE_BYTES,
    MIN_RATE_BYTES,
    MIN_REPEATS,
    ExchangePeers,
    LinkProbe,
    get_first_worker_per_host,
    plan_cross_host_exchange,
    plan_intra_host_exchanges,
    plan_one_way_transfers,
    plan_pairwise_exchanges,
    plan_two_peer_exchange,
    probe_links,
    translate_connection_errors,
)
from tests.job.planner.networks import Network
from tests.processes import outcomes, run


@pytest.mark.parametrize("count", range(3, 8))
def test_in_pairs_every_member_meets_two_others(count: int):
    members = list(range(count))
    met: dict[int, set[int]] = {me: set() for me in members}
    for pattern in plan_pairwise_exchanges(members):
        assert len(pattern) == count - count % 2
        for me, part in pattern.items():
            assert part.to == part.sources and pattern[part.to[0]].to == (me,)
            met[me].update(part.to)
    assert all(len(others) >= 2 for others in met.values())


def test_two_members_have_one_exchange_and_one_has_none():
    assert plan_pairwise_exchanges([3, 9]) == [{3: ExchangePeers((9,), (9,)), 9: ExchangePeers((3,), (3,))}]
    assert plan_pairwise_exchanges([3]) == []


def test_hosts_talk_through_their_first_workers_or_all_and_all_workers_inside():
    hosts = (0, 0, 1, 1, 1, 5)
    assert get_first_worker_per_host(hosts) == [0, 2, 5]
    first, second, third = plan_intra_host_exchanges(hosts)
    assert first[0] == ExchangePeers((1,), (1,)) and sorted(first) == [0, 1, 2, 3]
    assert sorted(second) == [3, 4] and sorted(third) == [2, 4]
    assert plan_intra_host_exchanges((0, 1, 2)) == []
    everybody = plan_cross_host_exchange((0, 0, 1, 1, 1))
    assert everybody == {
        0: ExchangePeers((2,), (2,)),
        2: ExchangePeers((0,), (0,)),
        1: ExchangePeers((3,), (3,)),
        3: ExchangePeers((1,), (1,)),
    }
    assert plan_cross_host_exchange((0, 0)) == {}


def test_in_one_direction_an_odd_one_waits():
    assert plan_one_way_transfers([4, 6, 8]) == {4: ExchangePeers((6,), ()), 6: ExchangePeers((), (4,))}


@pytest.mark.parametrize(
    ("hosts", "members"),
    [
        ((0, 1, 2, 3), [0, 1, 2, 3]),
        ((0, 0, 1, 1, 2), [0, 2, 4]),
        ((7, 7, 7), [0, 1, 2]),
        ((0, 0, 1, 1, 1), [2, 3, 4]),
    ],
    ids=["hosts", "first workers", "one host", "two hosts"],
)
def test_each_exchanges_with_two_others_at_once(hosts: tuple[int, ...], members: list[int]):
    pattern = plan_two_peer_exchange(hosts)
    assert sorted(pattern) == members
    for me, part in pattern.items():
        assert part.to == part.sources and len({me, *part.to}) == 3
        assert all(me in pattern[peer].sources for peer in part.to)


@pytest.mark.parametrize("hosts", [(0, 1), (0, 0, 1), (0, 0), (0, 0, 1, 1)])
def test_too_few_workers_crowd_nothing(hosts: tuple[int, ...]):
    assert plan_two_peer_exchange(hosts) == {}


LARGEST = 5_000_000


def probed(rank: int, hosts: tuple[int, ...], seconds: float) -> tuple[LinkProbeResult, list[str]]:
    messages: list[str] = []
    with patch("hf_decentral.job.planner.probe.MAX_REPEATS", 11):  # enough for a median
        result = probe_links(hosts, largest_bytes=LARGEST, seconds=seconds, progress=messages.append)
    return result, messages


@pytest.mark.ci_cells("hosts1")
@pytest.mark.processes
@pytest.mark.parametrize("hosts", [(0, 1, 2), (0, 0, 1, 1)])
def test_all_workers_find_the_same(hosts: tuple[int, ...]):
    # Ample time: the repeats have a limit, and a slow first transfer would shrink the largest message.
    every = run(len(hosts), probed, hosts, 100.0)
    result, output = every[0]
    assert all(item == (result, output) for item in every)
    assert result.hosts == hosts and result.backend == "gloo"
    assert result.between is not None and len(result.between.rates) == len(set(hosts))
    assert result.between.rows[-1].bytes == LARGEST
    assert result.between.rows[-1].seconds > result.between.rows[0].seconds
    assert (result.inside is None) == (len(set(hosts)) == len(hosts))
    assert LARGEST // 4 <= result.reduced[-1].bytes <= LARGEST  # smaller where the time would not do
    assert all(item.repeats >= MIN_REPEATS for item in (*result.between.rows, *result.reduced))
    assert result.cluster.hosts == hosts and result.cluster.link.endswith("mbit")
    assert {"links between hosts", "one way", "all-reduce"} <= set(output)


@pytest.mark.processes
def test_one_host_has_links_inside_even_with_little_time():
    result, _ = run(2, probed, (3, 3), 0.01)[0]
    assert result.between is None and result.inside is not None and not result.half_duplex
    assert result.inside.rows[-1].bytes >= MIN_RATE_BYTES
    assert result.cluster.link == "none" and result.cluster.inside != "none"


def test_one_worker_has_no_links_and_needs_no_group():
    assert probe_links([0], largest_bytes=LARGEST, seconds=1.0) == LinkProbeResult((0,))


def leave(rank: int) -> str:
    messages: list[str] = []

    def progress(what: str) -> None:
        messages.append(what)
        if rank == 1 and len(messages) == 2:
            os._exit(3)

    try:
        probe_links((0, 1, 2), largest_bytes=LARGEST, seconds=2.0, progress=progress)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return ""


@pytest.mark.processes
def test_a_killed_worker_is_named():
    first, _, last = outcomes(3, leave)
    for item in (first, last):
        assert item.value.startswith("PeerLost: Worker 1 did not answer"), item


def wrong_hosts(rank: int) -> str:
    with pytest.raises(SettingsError) as caught:
        probe_links((0, 1, 2), largest_bytes=LARGEST, seconds=1.0)
    with pytest.raises(RuntimeError, match="of the user"), translate_connection_errors():
        raise RuntimeError("of the user")
    return str(caught.value)


@pytest.mark.processes
def test_hosts_of_other_workers_are_refused():
    assert all("[0, 1, 2]" in output for output in run(2, wrong_hosts))


def test_the_factor_of_an_all_reduce():
    cluster = Cluster(link="80mbit", latency=1e-3, hosts=(0, 1, 2, 3))
    # 6 phases of a millisecond and of a quarter of the bytes at 10 MB/s, twice as long as that.
    rows = [MessageTiming(size, 6 * (1e-3 + 2 * size / 4 / 1e7), 0, 0, 3) for size in (1000, 10**6, 10**7)]
    assert estimate_all_reduce_slowdown(cluster, 4, rows) == pytest.approx(2.0)
    assert (
        estimate_all_reduce_slowdown(cluster, 4, [MessageTiming(1000, 1e-4, 0, 0, 3)]) > 0
    )  # faster than its latency, by luck
    assert estimate_all_reduce_slowdown(cluster, 4, []) == 1.0


FOUR, EIGHT = (0, 1, 2, 3), (0, 0, 0, 0, 1, 1, 1, 1)


@pytest.mark.parametrize(
    ("network", "expected"),
    [
        (Network(FOUR), {"link": 1000}),
        (Network(FOUR, half=True), {"link": 1000, "half_duplex": True}),
        (Network(FOUR, collective=1.5), {"link": 1000, "collective": 1.5}),
        (Network((0, 1, 2), 5e7), {"link": 50}),
        (Network((0, 0, 1, 1, 2, 2)), {"link": 1000, "inside": 100_000}),
        (Network(EIGHT), {"link": 1000, "inside": 100_000}),
        # One worker alone reaches a quarter, whatever the link could carry.
        (Network(EIGHT, card=2.5e8), {"link": 1000, "inside": 100_000, "alone": 0.25}),
        (Network(EIGHT, link=1e11, card=2.5e8), {"link": 1000, "inside": 100_000, "alone": 0.25}),
        (Network((0, 0, 0)), {"inside": 100_000}),
    ],
    ids=lambda each: f"{each.hosts}, {each.card}" if isinstance(each, Network) else None,
)
def test_what_is_known_of_a_network_is_found(network: Network, expected: dict[str, float]):
    result = LinkProbe(network.hosts, network, 8_000_000, lambda what: None).run(5.0).cluster
    rates = {
        name: f"{expected.pop(name):.6f}mbit" if name in expected else "none" for name in ("link", "inside")
    }
    assert (result.link, result.inside) == (rates["link"], rates["inside"])
    usual = {"half_duplex": False, "alone": 1.0, "contention": 1.0}
    for name, value in {**usual, **expected}.items():
        assert getattr(result, name) == pytest.approx(value, rel=1e-3), name
    assert max(result.latency, result.inside_latency) == pytest.approx(network.latency)


@pytest.mark.parametrize("megabits", [100, 1000, 25_000])
@pytest.mark.parametrize("seconds", [5.0, 15.0])
def test_no_model_is_so_large_that_it_takes_longer_than_it_may(megabits: int, seconds: float):
    network = Network((0, 0, 1, 1, 2, 2, 3, 3), megabits * 1e6)
    results = LinkProbe(network.hosts, network, MAX_MESSAGE_BYTES, lambda what: None).run(seconds)
    assert network.elapsed < 1.15 * seconds
    assert float(results.cluster.link.removesuffix("mbit")) == pytest.approx(megabits, rel=0.01)


def test_a_burst_that_passes_unshaped_is_no_rate():
    network = Network((0, 1), 2e8, burst=128 * 1024, noise=0.02)
    results = LinkProbe(network.hosts, network, LARGE_BYTES, lambda what: None).run(2.0)
    assert float(results.cluster.link.removesuffix("mbit")) == pytest.approx(200, rel=0.05)


@pytest.mark.parametrize("began", [0.0, 0.1, 0.3, 0.5, 0.7, 0.9])
def test_what_disturbs_the_links_for_a_moment_changes_no_rate(began: float):
    network = Network((0, 1), 2e8, disturbed=(began, began + 0.25))
    result = LinkProbe(network.hosts, network, LARGE_BYTES, lambda what: None).run(2.0).cluster
    assert float(result.link.removesuffix("mbit")) == pytest.approx(200, rel=0.02) and not result.half_duplex


def test_a_busy_machines_waits_change_a_slow_links_rate_little():
    network = Network((0, 1), 2e7, burst=64 * 1024, waits=0.02)
    result = LinkProbe(network.hosts, network, LARGE_BYTES, lambda what: None).run(2.0).cluster
    assert float(result.link.removesuffix("mbit")) == pytest.approx(20, rel=0.05) and not result.half_duplex


def test_the_time_in_which_workers_first_connect_is_not_taken_from_the_messages():
    network = Network(FOUR, 1e11, joining=0.5)
    results = LinkProbe(network.hosts, network, MAX_MESSAGE_BYTES, lambda what: None).run(0.5)
    assert results.between is not None and results.between.rows[-1].bytes == MAX_MESSAGE_BYTES
    assert float(results.cluster.link.removesuffix("mbit")) == pytest.approx(1e5, rel=0.01)
