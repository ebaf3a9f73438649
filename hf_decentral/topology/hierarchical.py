"""Host-aware topologies: exact means inside a host, and averages between pairs of hosts."""

from __future__ import annotations

from collections.abc import Sequence

from hf_decentral.rounds import Round, Row
from hf_decentral.topology.base import Group, Hosts, Topology, group_by_host
from hf_decentral.topology.base_graph import WeightedEdge, list_base2_edges


def hierarchical(workers: int, hosts: Hosts = None) -> Topology:
    """Return a topology in which each host averages with one other host per round.

    The workers of a host agree after every round. With hosts of one size ``m`` the weights are
    ``kron(M, J_m)``: ``M`` is a round of the Base-2 graph among the hosts
    (:mod:`hf_decentral.topology.base_graph`) and ``J_m`` the mean inside a host. For ``2^r`` hosts, host
    ``j`` pairs with ``j ^ 1``, ``j ^ 2``, ``j ^ 4``, ..., and the mean is exact after ``r`` rounds; for other
    counts, after a period of the Base-2 graph. Each worker sends only its own slice of the parameters to the
    other host (:mod:`hf_decentral.topology.shards`), so a host sends one copy of the parameters over the
    network.

    Hosts of unequal sizes pair up on a ring at distances 1, 2, 4, ..., and each pair takes the mean of its
    workers; an unpaired host takes its own. That keeps the global mean, but only approaches it. A pair of
    unequal hosts cannot swap such slices, and uses one All-Reduce. With one worker per host (``hosts=None``)
    this is the plain Base-2 graph.
    """
    members = group_by_host(workers, hosts)
    count = len(members)
    if count == 1:
        return Topology.from_rounds("hierarchical", [Round.from_averaging_groups(members, workers)])
    if len({len(group) for group in members}) == 1:
        rounds = [
            _build_weighted_host_pair_round(edges, members, workers)
            for edges in list_base2_edges(range(count))
        ]
    else:
        rounds = [
            _build_host_pair_average_round(_pair_hosts_at_distance(1 << k, count), members, workers)
            for k in range((count - 1).bit_length())
        ]
    return Topology.from_rounds("hierarchical", rounds, hosts)


def _build_weighted_host_pair_round(
    edges: Sequence[WeightedEdge], host_groups: list[Group], workers: int
) -> Round:
    """Return the round in which the workers of each host take their host's mean, mixed with a partner host's
    mean by the weight of their edge. All hosts have the same number of workers.
    """
    rows: list[Row] = [((worker, 1.0),) for worker in range(workers)]
    size = len(host_groups[0])
    weights = {host: {host: 1.0} for host in range(len(host_groups))}
    for i, j, weight in edges:
        weights[i] = {i: 1 - weight, j: weight}
        weights[j] = {j: 1 - weight, i: weight}
    for host, peers in weights.items():
        row = tuple(sorted((worker, w / size) for other, w in peers.items() for worker in host_groups[other]))
        for worker in host_groups[host]:
            rows[worker] = row
    return Round(tuple(rows))


def _build_host_pair_average_round(
    pairs: Sequence[tuple[int, int]], host_groups: list[Group], workers: int
) -> Round:
    """Return the round in which all workers of each pair of hosts average together; an unpaired host averages
    internally.
    """
    unions = [host_groups[i] + host_groups[j] for i, j in pairs]
    return Round.from_averaging_groups([*unions, *_find_unpaired_hosts(pairs, host_groups)], workers)


def _find_unpaired_hosts(pairs: Sequence[tuple[int, int]], host_groups: list[Group]) -> list[Group]:
    paired = {host for pair in pairs for host in pair}
    return [group for host, group in enumerate(host_groups) if host not in paired]


def aer(workers: int, hosts: Hosts = None) -> Topology:
    """Return the alternating exponential ring topology (From Promise to Practice, arXiv 2410.11998), which
    alternates between averaging within hosts and across pairs of hosts.

    Hosts are paired at distances 1, 2, 4, ... Each distance takes two rounds: in one a pair averages over
    both hosts, in the other each host averages internally. Every second pair reverses that order, so that
    with four or more hosts half of the pairs use the network in every round.

    With ``2^r`` hosts of one size the mean is exact after a period of ``2 r`` rounds. Other numbers of equal
    hosts follow a Base-2 graph, whose period also ends in the exact mean. Hosts of unequal sizes are paired
    as above, and only approach the mean.
    """
    members = group_by_host(workers, hosts)
    count = len(members)
    if count == 1:
        return Topology.from_rounds("aer", [Round.from_averaging_groups(members, workers)])
    even = len({len(group) for group in members}) == 1
    if even and count & (count - 1):
        rounds = [
            _build_cross_host_round(edges, members, workers) for edges in list_base2_edges(range(count))
        ]
    else:
        rounds = _build_alternating_rounds(members, workers)
    return Topology.from_rounds("aer", rounds)


def _build_alternating_rounds(host_groups: list[Group], workers: int) -> list[Round]:
    """Return the rounds of the alternating exponential ring, in which hosts or pairs of hosts average."""
    rounds = []
    number = 0  # the count of pairs continues across distances
    for bit in range((len(host_groups) - 1).bit_length()):
        pairs = _pair_hosts_at_distance(1 << bit, len(host_groups))
        first = _find_unpaired_hosts(pairs, host_groups)
        second = list(first)
        for i, j in pairs:
            alone = [host_groups[i], host_groups[j]]
            union = [host_groups[i] + host_groups[j]]
            first += alone if number % 2 == 0 else union
            second += union if number % 2 == 0 else alone
            number += 1
        rounds += [Round.from_averaging_groups(groups, workers) for groups in (first, second)]
    return rounds


def _pair_hosts_at_distance(distance: int, count: int) -> list[tuple[int, int]]:
    """Return the most disjoint pairs of hosts ``(j, j + distance)`` that fit on a ring of ``count`` hosts,
    sorted.

    Repeatedly stepping by ``distance`` splits the ring into cycles. Each cycle is paired up from its smallest
    host, and one of odd length leaves its last host unpaired. For ``2^r`` hosts these are the paper's pairs,
    ``j`` and ``j ^ distance``.
    """
    pairs: list[tuple[int, int]] = []
    seen: set[int] = set()
    for start in range(count):
        cycle = []
        host = start
        while host not in seen:
            seen.add(host)
            cycle.append(host)
            host = (host + distance) % count
        pairs += zip(cycle[::2], cycle[1::2], strict=False)
    return sorted(pairs)


def _build_cross_host_round(edges: Sequence[WeightedEdge], host_groups: list[Group], workers: int) -> Round:
    """Return a round in which pairs of hosts, of ``m`` workers each, mix their parameters. ``edges`` lists
    the pairs with their mixing weights, from one round of a Base-2 graph.

    If all weights are 1/2, all workers of a pair of hosts average together. Otherwise worker ``k`` of a host
    mixes only with worker ``k`` of the other, and sends its parameters once instead of ``m`` times.

    That shortcut is exact if a host's workers hold equal parameters. They do, up to their local steps, since
    the Base-2 graph's first round has only weights of 1/2.
    """
    if all(weight == 0.5 for _, _, weight in edges):
        return _build_host_pair_average_round([(i, j) for i, j, _ in edges], host_groups, workers)
    rows: list[Row] = [((worker, 1.0),) for worker in range(workers)]
    for i, j, weight in edges:
        for a, b in zip(host_groups[i], host_groups[j], strict=True):
            rows[a] = tuple(sorted(((a, 1 - weight), (b, weight))))
            rows[b] = tuple(sorted(((b, 1 - weight), (a, weight))))
    return Round(tuple(rows))
