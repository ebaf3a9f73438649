"""Find the averages over two hosts that can be sent in shards.

Suppose all workers of two hosts, ``m`` on each, take the same weighted sum of the two hosts' means. Then no
worker needs to send all its parameters over the network. A reduce-scatter inside the host leaves worker ``k``
with shard ``k`` of the host's mean, it swaps that ``1/m`` with worker ``k`` of the other host, and an
all-gather inside the host joins the shards. A host sends one copy of the parameters instead of ``m``.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from hf_decentral.rounds import Round
from hf_decentral.topology.base import Group, Topology, group_by_host


@dataclass(frozen=True)
class ShardAssignment:
    """One worker's role in an average over two hosts, in which each worker sends only its own slice (shard)
    of the parameters across the network: its peers within and across hosts, and the mixing weight.
    """

    inside: Group  # the workers of its host, ascending; the `k`-th has the `k`-th shard
    # The workers of the other host. Empty if this host takes only its own mean, in a round that does not
    # consist of group means and so has no All-Reduce for it.
    across: Group
    weight: float  # weight of the other host's mean; the own host's mean has the rest


def assign_shards(round: Round, hosts: Iterable[int]) -> dict[int, ShardAssignment]:
    """Return, by worker, the plan for running this round as a reduce-scatter within the host, a swap of
    shards with a partner host, and an all-gather. Hosts whose workers have differing mixing weights cannot do
    that, and are left out.
    """
    members = group_by_host(round.workers, tuple(hosts))
    host = {worker: number for number, group in enumerate(members) for worker in group}
    shards: dict[int, ShardAssignment] = {}
    for i, inside in enumerate(members):
        others = {host[sender] for sender, _ in round.rows[inside[0]]} - {i}
        if len(inside) < 2 or len(others) > 1:
            continue
        across: Group = members[others.pop()] if others else ()
        if not across and round.groups is None and _mixes_only_host_means(round, inside, ()):
            shards.update((worker, ShardAssignment(inside, (), 0.0)) for worker in inside)
        if (
            len(across) == len(inside)
            and _mixes_only_host_means(round, inside, across)
            and _mixes_only_host_means(round, across, inside)
        ):
            weight = dict(round.rows[inside[0]])[across[0]] * len(across)
            shards.update((worker, ShardAssignment(inside, across, weight)) for worker in inside)
    return shards


def _mixes_only_host_means(round: Round, own_workers: Group, partner_workers: Group) -> bool:
    """Return whether every worker of a host computes the same thing in this round: a weighted sum of its own
    host's mean and the partner host's mean.
    """
    row = round.rows[own_workers[0]]
    weights = dict(row)
    return (
        all(round.rows[worker] == row for worker in own_workers)
        and weights.keys() == {*own_workers, *partner_workers}
        and all(len({weights[worker] for worker in group}) <= 1 for group in (own_workers, partner_workers))
    )


def find_sharded_rounds(topology: Topology) -> dict[str, dict[int, ShardAssignment]]:
    """Find the rounds of a topology in which each worker need send only its shard of the parameters to
    another host, and return the workers' shard assignments by round key and worker.
    """
    by_round: dict[str, dict[int, ShardAssignment]] = {}
    for phase in topology.phases:
        by_round.update(find_sharded_rounds(phase))
    if topology.hosts is not None and topology.period is not None:
        for round in dict.fromkeys(topology.rounds()):
            shards = assign_shards(round, topology.hosts)
            if shards:
                by_round[round.fingerprint] = shards
    return by_round
