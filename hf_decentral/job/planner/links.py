"""Calculate how long the exchanges of a round take on the links of a cluster.

With latency ``L`` and ``B`` bytes per second, each of ``k`` messages of ``P`` bytes that share a link takes
``L + k P / B``, and an all-reduce among ``q`` workers ``2 (q - 1) (L + P / (q B))`` on a ring, or the time
on a tree where that is less, as libraries choose: for small messages among many. A link carries both
directions at once, unless the cluster is half duplex.

This is the textbook's alpha-beta model (Thakur, Rabenseifner & Gropp 2005 for the collectives).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hf_decentral.job.planner.cluster import Cluster, Vector
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.rounds import Round
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import ShardAssignment, find_sharded_rounds
from hf_decentral.topology.traffic import count_model_copies_sent

Indices = NDArray[np.int64]
RingAndTree = tuple[tuple[float, float], tuple[float, float]]
"""Latency and seconds per byte of a collective, on a ring and on a tree."""
_CACHE_SIZE = 64  # rounds; more than a topology's period


class MessageCosts(NamedTuple):
    """The latency and per-byte time of each point-to-point message in a round, grouped by receiver."""

    senders: Indices  # of each message, `[E]`
    receivers: Indices  # of each message, `[E]`
    starts: Indices  # the first message to each of `targets`, `[H]`
    targets: Indices  # the workers that receive any, `[H]`
    latency: Vector  # seconds of an empty message, `[E]`
    per_byte: Vector  # seconds for each byte, `[E]`


class CollectiveCosts(NamedTuple):
    """The members, latency and per-byte time of each collective in a round; members wait for each other."""

    members: Indices  # the workers of all groups, `[M]`
    starts: Indices  # the first worker of each group, `[G]`
    sizes: Indices  # workers of each group, `[G]`
    latency: Vector  # seconds of an empty collective, on a ring and on a tree, `[G, 2]`
    per_byte: Vector  # seconds for each byte of the parameters, `[G, 2]`

    def estimate_seconds(self, num_bytes: float) -> Vector:
        """Return the seconds that each collective takes for ``num_bytes`` bytes, by the faster of the ring
        and tree algorithms.
        """
        fastest: Vector = (self.latency + num_bytes * self.per_byte).min(axis=1)
        return fastest


@dataclass(frozen=True)
class RoundCosts:
    """The traffic of one round of communication, and the latency and per-byte time of its transfers."""

    sent: Vector  # what each worker sends, in multiples of the payload, `[W]`
    messages: MessageCosts  # point-to-point transfers
    groups: CollectiveCosts  # transfers by collectives

    @cached_property
    def mean_payload_copies_sent(self) -> float:
        """The bytes that a worker sends on average, as a multiple of the size of one full message."""
        return float(self.sent.mean())

    @cached_property
    def max_messages_received(self) -> int:
        """The most messages that any worker receives; the result of a collective counts as one."""
        counts = np.diff(np.append(self.messages.starts, len(self.messages.senders)))
        return int(max(counts.max(initial=0), min(1, len(self.groups.starts))))

    def arrival_times(self, ready_times: Vector, payload_bytes: float) -> Vector:
        """Return the time at which each worker has received all its messages of this round, ``[W]`` in
        seconds.

        ``ready_times`` holds the time at which each worker can start communicating. The result is minus
        infinity for a worker that receives no message.
        """
        m = self.messages
        g = self.groups
        message_seconds, group_seconds = self._get_transfer_seconds(payload_bytes)
        arrived: Vector = np.empty(len(ready_times))
        arrived.fill(-np.inf)
        if len(m.targets):
            # Senders wait for a receiver that is late.
            ends = np.maximum(ready_times[m.senders], ready_times[m.receivers]) + m.latency + message_seconds
            arrived[m.targets] = ends if len(ends) == len(m.targets) else np.maximum.reduceat(ends, m.starts)
        if len(g.starts):
            ends = np.maximum.reduceat(ready_times[g.members], g.starts) + group_seconds
            arrived[g.members] = ends.repeat(g.sizes)
        return arrived

    def _get_transfer_seconds(self, size: float) -> tuple[Vector, Vector]:
        """Return the seconds for ``size`` bytes of each message, without latency, and of each collective."""
        known = self._transfer_seconds_cache
        if size not in known:
            if len(known) == _CACHE_SIZE:
                known.clear()
            known[size] = size * self.messages.per_byte, self.groups.estimate_seconds(size)
        return known[size]

    @cached_property
    def _transfer_seconds_cache(self) -> dict[float, tuple[Vector, Vector]]:
        return {}


class NetworkCostModel:
    """Calculates transfer times between the workers of a cluster.

    Args:
        topology: the gossip topology; it tells in which rounds the workers of a host each send only one
            shard of the parameters.
    """

    def __init__(self, cluster: Cluster, workers: int, topology: Topology | None = None) -> None:
        self._cluster = cluster
        self._shards = {} if topology is None else find_sharded_rounds(topology)
        self._known: dict[tuple[int, bool], tuple[Round, RoundCosts]] = {}
        numbers = range(workers) if cluster.hosts is None else cluster.hosts
        self._host = np.unique(np.asarray(numbers, dtype=np.int64), return_inverse=True)[1]
        both = 2 if cluster.half_duplex else 1  # every exchange goes in both directions at once
        self._between, self._inside = (
            both * 8 / (parse_bit_rate(rate) or math.inf) for rate in (cluster.link, cluster.inside)
        )

    def estimate_pair_exchange_seconds(self, i: int, j: int, payload_bytes: float) -> float:
        """Return the seconds in which workers ``i`` and ``j`` exchange their payloads."""
        if self._host[i] == self._host[j]:
            return self._cluster.inside_latency + payload_bytes * self._inside
        return self._cluster.latency + payload_bytes * self._between / self._cluster.alone

    def get_round_costs(self, round: Round, coded: bool = False) -> RoundCosts:
        """Return the traffic, latencies and per-byte times of the transfers in one round of a topology.

        Args:
            coded: the payloads are encoded, so they go as messages: a collective cannot sum them.
        """
        # Cache by id: hashing the weights of a thousand workers takes longer than simulating a step. The
        # cache keeps the round alive, so that its id is not reused.
        key = id(round), coded
        if key not in self._known:
            if len(self._known) == _CACHE_SIZE:
                self._known.clear()
            shards = self._shards.get(round.fingerprint, {}) if self._shards and not coded else {}
            self._known[key] = round, self._compute_round_costs(round, coded, shards)
        return self._known[key][1]

    def estimate_all_reduce_costs(self) -> RoundCosts:
        """Return the traffic, latency and per-byte time of one all-reduce over all workers."""
        ranks = range(len(self._host))
        copies = np.full(len(ranks), 2 * (len(ranks) - 1) / len(ranks))
        messages = self._build_message_costs([() for _ in ranks])
        return RoundCosts(
            copies, messages, _build_collective_costs([(ranks, self._estimate_ring_and_tree_costs(ranks))])
        )

    def _compute_round_costs(
        self, round: Round, compressed: bool, shards: Mapping[int, ShardAssignment]
    ) -> RoundCosts:
        whole = []
        if not compressed and round.groups:
            whole = [group for group in round.groups if len(group) > 2 and group[0] not in shards]
        together = {worker for group in whole for worker in group} | shards.keys()
        rows = [() if i in together else round.get_in_neighbours(i) for i in range(round.workers)]
        crossing = self._count_cross_host_groups(whole)
        collectives = [(group, self._estimate_ring_and_tree_costs(group, crossing)) for group in whole]
        pairs = {frozenset(part.inside + part.across): part for part in shards.values()}
        collectives += [
            (part.inside + part.across, (self._estimate_sharded_exchange_costs(part),) * 2)
            for part in pairs.values()
        ]
        return RoundCosts(
            np.array(count_model_copies_sent(round, compressed, shards)),
            self._build_message_costs(rows),
            _build_collective_costs(collectives),
        )

    def _build_message_costs(self, senders_by_worker: Sequence[Sequence[int]]) -> MessageCosts:
        counts = np.array([len(row) for row in senders_by_worker], dtype=np.int64)
        targets = np.flatnonzero(counts)
        senders = np.array([j for row in senders_by_worker for j in row], dtype=np.int64)
        receivers = np.repeat(np.arange(len(senders_by_worker)), counts)
        starts = (np.cumsum(counts) - counts)[targets]
        out_of = self._host[senders]
        into = self._host[receivers]
        crosses = out_of != into
        own = _count_messages_sharing_link(senders, receivers, crosses)
        shared = _count_messages_sharing_link(out_of, into, crosses)
        # A link that several workers share runs at the rate measured for all of them together.
        between = np.maximum(
            self._compute_contention_slowdown(own) / self._cluster.alone, np.where(shared > own, shared, 0)
        )
        inside = self._compute_contention_slowdown(_count_messages_sharing_link(senders, receivers, ~crosses))
        latency = np.where(crosses, self._cluster.latency, self._cluster.inside_latency)
        per_byte = np.where(crosses, between * self._between, inside * self._inside)
        return MessageCosts(senders, receivers, starts, targets, latency, per_byte)

    def _compute_contention_slowdown(self, messages_per_link: Indices) -> Vector:
        return np.where(messages_per_link > 1, self._cluster.contention, 1.0) * messages_per_link

    def _count_cross_host_groups(self, groups: Sequence[Sequence[int]]) -> Indices:
        """Return, for each host, how many of the worker groups have members both on it and on other hosts."""
        passing = np.zeros(int(self._host.max()) + 1, dtype=np.int64)
        for group in groups:
            hosts = np.unique(self._host[list(group)])
            if len(hosts) > 1:
                passing[hosts] += 1
        return passing

    def _estimate_ring_and_tree_costs(
        self, group: Sequence[int], groups_per_host: Indices | None = None
    ) -> RingAndTree:
        """Return the latency and seconds per byte of a group's all-reduce, for the ring and the tree
        algorithm.

        The slowest link sets the pace of the ring. The tree is NCCL's double binary tree over the hosts
        (Sanders, Speck & Traeff 2009) with a chain inside each host: every link carries all bytes twice.

        Args:
            groups_per_host: the number of groups sharing each host's link; None if there is only this one.
        """
        c = self._cluster
        hosts, members = np.unique(self._host[list(group)], return_counts=True)
        chain = int(members.max()) - 1
        levels = math.ceil(math.log2(len(hosts)))
        latencies = []
        if len(hosts) > 1:
            latencies.append(c.latency)
        if chain > 0:
            latencies.append(c.inside_latency)
        per_byte = self._inside if chain else 0.0
        if len(hosts) > 1:
            # Groups share the link, and pass through one worker a host, which may not reach the whole rate.
            sharing = 1.0 if groups_per_host is None else float(groups_per_host[hosts].max())
            per_byte = max(per_byte, max(sharing, 1 / c.alone) * self._between)
        phases = 2 * (len(group) - 1)
        bytes_alone = c.collective * per_byte
        ring = phases * max(latencies, default=0.0), phases * bytes_alone / len(group)
        return ring, (2 * (chain * c.inside_latency + levels * c.latency), 2 * bytes_alone)

    def _estimate_sharded_exchange_costs(self, shards: ShardAssignment) -> tuple[float, float]:
        """Return the latency and seconds per byte of averaging the parameters of two multi-worker hosts.

        Each host reduce-scatters its parameters among its workers. Each worker exchanges its shard with the
        other host, and the host then all-gathers the result.
        """
        size = len(shards.inside)
        c = self._cluster
        latency = 2 * (size - 1) * c.inside_latency
        per_byte = 2 * (size - 1) / size * self._inside
        return (latency + c.latency, per_byte + self._between) if shards.across else (latency, per_byte)


def _count_messages_sharing_link(senders: Indices, receivers: Indices, mask: NDArray[np.bool_]) -> Indices:
    """Return, for each message, how many messages share the busier of its sender's and receiver's links.

    Only the messages selected by the boolean mask are counted.
    """
    if not len(senders):
        return senders
    ends = int(max(senders.max(), receivers.max())) + 1
    sends = np.bincount(senders[mask], minlength=ends)
    receives = np.bincount(receivers[mask], minlength=ends)
    return np.maximum(sends[senders], receives[receivers])


def _build_collective_costs(collectives: Sequence[tuple[Sequence[int], RingAndTree]]) -> CollectiveCosts:
    sizes = np.array([len(group) for group, _ in collectives], dtype=np.int64)
    ways = np.array([way for _, way in collectives], dtype=np.float64).reshape(len(collectives), 2, 2)
    members = np.array([worker for group, _ in collectives for worker in group], dtype=np.int64)
    return CollectiveCosts(members, np.cumsum(sizes) - sizes, sizes, ways[:, :, 0], ways[:, :, 1])
