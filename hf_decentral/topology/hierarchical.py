"""Topologies that know the hosts: exact means inside, averages between pairs of them."""

from __future__ import annotations

from collections.abc import Sequence

from hf_decentral.rounds import Round, Row
from hf_decentral.topology.base import Group, Hosts, Topology, group_by_host
from hf_decentral.topology.base_graph import Trade, trades_of


def hierarchical(workers: int, hosts: Hosts = None) -> Topology:
    """Each host averages with one other host a round; the workers of a host always agree.

    With hosts of one size ``m`` the weights are ``kron(M, J_m)``: ``M`` is a round of the Base-2 graph among
    the hosts (:mod:`hf_decentral.topology.base_graph`) and ``J_m`` the mean inside. For ``2^r`` hosts those
    are means over pairs of hosts, ``j`` and ``j ^ 1``, ``j ^ 2``, ``j ^ 4``, ..., exact after ``r`` rounds;
    other numbers of hosts are exact after a period of the Base-2 graph. Such a round travels by shards, as
    :mod:`hf_decentral.topology.shards` explains, and costs a host one copy of the parameters on the network.

    Hosts of unequal sizes pair up on a ring at distances 1, 2, 4, ..., and each pair takes the mean of its
    workers; a host without a partner takes its own. The mean is kept, and approached; a pair of unequal hosts
    has no shards to swap, and takes its mean by one collective. One worker a host (``hosts=None``) is the
    plain Base-2 graph.
    """
    members = group_by_host(workers, hosts)
    count = len(members)
    if count == 1:
        return Topology.cycle("hierarchical", [Round.average(members, workers)])
    if len({len(group) for group in members}) == 1:
        rounds = [_hosts_trade(trades, members, workers) for trades in trades_of(range(count))]
    else:
        rounds = [_means(pairs_at(1 << k, count), members, workers) for k in range((count - 1).bit_length())]
    return Topology.cycle("hierarchical", rounds, hosts)


def _hosts_trade(trades: Sequence[Trade], members: list[Group], workers: int) -> Round:
    """``kron(M, J_m)`` for the trades ``M`` between hosts of ``m`` workers."""
    rows: list[Row] = [((worker, 1.0),) for worker in range(workers)]
    size = len(members[0])
    weights = {host: {host: 1.0} for host in range(len(members))}
    for i, j, weight in trades:
        weights[i], weights[j] = {i: 1 - weight, j: weight}, {j: 1 - weight, i: weight}
    for host, heard in weights.items():
        row = tuple(sorted((worker, w / size) for other, w in heard.items() for worker in members[other]))
        for worker in members[host]:
            rows[worker] = row
    return Round(tuple(rows))


def _means(pairs: Sequence[tuple[int, int]], members: list[Group], workers: int) -> Round:
    """Each pair of hosts takes the mean of its workers, and each other host its own."""
    unions = [members[i] + members[j] for i, j in pairs]
    return Round.average([*unions, *_alone(pairs, members)], workers)


def _alone(pairs: Sequence[tuple[int, int]], members: list[Group]) -> list[Group]:
    paired = {host for pair in pairs for host in pair}
    return [group for host, group in enumerate(members) if host not in paired]


def aer(workers: int, hosts: Hosts = None) -> Topology:
    """The alternating exponential ring (From Promise to Practice, arXiv 2410.11998).

    Hosts are paired at distances 1, 2, 4, ... Each distance takes two rounds: in one of them a pair averages
    over both hosts, in the other each host for itself, and every second pair does it the other way round, so
    that with four hosts and more every round has half of the pairs on the network.

    With ``2^r`` hosts of one size the mean is exact after a period, ``2 r`` rounds. Other numbers of hosts of
    one size follow a Base-2 graph, whose period ends in the exact mean too. Hosts of unequal sizes are paired
    as above, and approach the mean.
    """
    members = group_by_host(workers, hosts)
    count = len(members)
    if count == 1:
        return Topology.cycle("aer", [Round.average(members, workers)])
    even = len({len(group) for group in members}) == 1
    if even and count & (count - 1):
        rounds = [_workers_trade(trades, members, workers) for trades in trades_of(range(count))]
    else:
        rounds = [Round.average(groups, workers) for groups in _alternating(members)]
    return Topology.cycle("aer", rounds)


def _alternating(members: list[Group]) -> list[list[Group]]:
    """The groups of each round. A host that finds no partner averages for itself in both rounds."""
    rounds: list[list[Group]] = []
    number = 0  # pairs are counted on from distance to distance
    for bit in range((len(members) - 1).bit_length()):
        pairs = pairs_at(1 << bit, len(members))
        first = _alone(pairs, members)
        second = list(first)
        for i, j in pairs:
            alone, union = [members[i], members[j]], [members[i] + members[j]]
            first += alone if number % 2 == 0 else union
            second += union if number % 2 == 0 else alone
            number += 1
        rounds += [first, second]
    return rounds


def pairs_at(distance: int, count: int) -> list[tuple[int, int]]:
    """As many disjoint pairs ``(j, j + distance)`` as a ring of ``count`` hosts has, in order of ``j``.

    Steps of one distance close to cycles. Each is walked from its smallest host; a cycle of odd length leaves
    its last host alone. For ``2^r`` hosts these are the pairs of the paper, ``j`` and ``j ^ distance``.
    """
    pairs: list[tuple[int, int]] = []
    seen: set[int] = set()
    for start in range(count):
        cycle, host = [], start
        while host not in seen:
            seen.add(host)
            cycle.append(host)
            host = (host + distance) % count
        pairs += zip(cycle[::2], cycle[1::2], strict=False)
    return sorted(pairs)


def _workers_trade(trades: Sequence[Trade], members: list[Group], workers: int) -> Round:
    """A round of a Base-2 graph whose nodes are hosts of ``m`` workers.

    Equal trades are a mean over both hosts, as always. In an unequal one worker ``k`` of a host trades with
    worker ``k`` of the other, so that each sends its parameters once and not to all ``m`` workers there. The
    period stays exact, since its first round has only equal trades: from there on the workers of a
    host agree, up to what they learn meanwhile.
    """
    if all(weight == 0.5 for _, _, weight in trades):
        return _means([(i, j) for i, j, _ in trades], members, workers)
    rows: list[Row] = [((worker, 1.0),) for worker in range(workers)]
    for i, j, weight in trades:
        for a, b in zip(members[i], members[j], strict=True):
            rows[a] = tuple(sorted(((a, 1 - weight), (b, weight))))
            rows[b] = tuple(sorted(((b, 1 - weight), (a, weight))))
    return Round(tuple(rows))
