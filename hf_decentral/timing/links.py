"""How long the exchanges of a round take on the links of a cluster.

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

from hf_decentral.rounds import Round
from hf_decentral.timing.cluster import Cluster, Vector
from hf_decentral.timing.units import bits_per_second
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import Shards, find_sharded_rounds
from hf_decentral.topology.spectrum import count_sent

Indices = NDArray[np.int64]
Ways = tuple[tuple[float, float], tuple[float, float]]
"""Latency and seconds per byte of a collective, on a ring and on a tree."""
_REMEMBERED = 64  # rounds whose costs are kept: more than a period has


class Messages(NamedTuple):
    """The messages of a round, those to one worker next to each other."""

    senders: Indices  # of each message, `[E]`
    receivers: Indices  # of each message, `[E]`
    starts: Indices  # the first message to each of `hearers`, `[H]`
    hearers: Indices  # the workers that receive any, `[H]`
    latency: Vector  # seconds of an empty message, `[E]`
    per_byte: Vector  # seconds for each byte, `[E]`


class Groups(NamedTuple):
    """The collectives of a round, in each of which all wait for all."""

    members: Indices  # the workers of all groups, `[M]`
    starts: Indices  # the first worker of each group, `[G]`
    sizes: Indices  # workers of each group, `[G]`
    latency: Vector  # seconds of an empty collective, on a ring and on a tree, `[G, 2]`
    per_byte: Vector  # seconds for each byte of the parameters, `[G, 2]`

    def seconds(self, size: float) -> Vector:
        """Of so many bytes in the faster way, ``[G]``."""
        fastest: Vector = (self.latency + size * self.per_byte).min(axis=1)
        return fastest


@dataclass(frozen=True)
class Costs:
    """The time that a round takes on the links."""

    sent: Vector  # what each worker sends, in multiples of the payload, `[W]`
    messages: Messages  # what travels between pairs
    groups: Groups  # what travels in collectives

    @cached_property
    def copies(self) -> float:
        """Mean of :attr:`sent`."""
        return float(self.sent.mean())

    @cached_property
    def heard(self) -> int:
        """The most messages that a worker adds to its own; the sum of a collective is one."""
        counts = np.diff(np.append(self.messages.starts, len(self.messages.senders)))
        return int(max(counts.max(initial=0), min(1, len(self.groups.starts))))

    def arrivals(self, ready: Vector, payload_bytes: float) -> Vector:
        """When each worker has heard everything, ``[W]``; minus infinity: it hears nobody."""
        arrived = np.full_like(ready, -np.inf)
        m, g = self.messages, self.groups
        if len(m.hearers):
            # Senders wait for a receiver that is late.
            begun = np.maximum(ready[m.senders], ready[m.receivers])
            ends = begun + m.latency + payload_bytes * m.per_byte
            arrived[m.hearers] = np.maximum.reduceat(ends, m.starts)
        if len(g.starts):
            ends = np.maximum.reduceat(ready[g.members], g.starts) + g.seconds(payload_bytes)
            arrived[g.members] = np.repeat(ends, g.sizes)
        return arrived


class Links:
    """The links among the workers of a cluster.

    Args:
        topology: tells which rounds travel by shards.
    """

    def __init__(self, cluster: Cluster, workers: int, topology: Topology | None = None) -> None:
        self._cluster = cluster
        self._shards = {} if topology is None else find_sharded_rounds(topology)
        self._known: dict[tuple[int, bool], tuple[Round, Costs]] = {}
        numbers = range(workers) if cluster.hosts is None else cluster.hosts
        self._host = np.unique(np.asarray(numbers, dtype=np.int64), return_inverse=True)[1]
        both = 2 if cluster.half_duplex else 1  # every exchange goes in both directions at once
        self._between, self._inside = (
            both * 8 / (bits_per_second(rate) or math.inf) for rate in (cluster.link, cluster.inside)
        )

    def pair_seconds(self, i: int, j: int, payload_bytes: float) -> float:
        """Time in which two workers exchange their payloads."""
        if self._host[i] == self._host[j]:
            return self._cluster.inside_latency + payload_bytes * self._inside
        return self._cluster.latency + payload_bytes * self._between / self._cluster.alone

    def of(self, round: Round, coded: bool = False) -> Costs:
        """What a round costs.

        Args:
            coded: payloads are codes, which travel as messages since no collective can sum them.
        """
        # By identity: to hash the weights of a thousand workers takes longer than a step. The round is kept,
        # so that no other gets its identity.
        key = id(round), coded
        if key not in self._known:
            if len(self._known) == _REMEMBERED:
                self._known.clear()
            shards = self._shards.get(round.key, {}) if self._shards and not coded else {}
            self._known[key] = round, self._costs(round, coded, shards)
        return self._known[key][1]

    def together(self) -> Costs:
        """What one all-reduce of all workers costs."""
        everybody = range(len(self._host))
        copies = np.full(len(everybody), 2 * (len(everybody) - 1) / len(everybody))
        messages = self._messages([() for _ in everybody])
        return Costs(copies, messages, _groups([(everybody, self._ways(everybody))]))

    def _costs(self, round: Round, coded: bool, shards: Mapping[int, Shards]) -> Costs:
        whole = [
            group
            for group in (() if coded else round.groups or ())
            if len(group) > 2 and group[0] not in shards
        ]
        together = {worker for group in whole for worker in group} | shards.keys()
        rows = [() if i in together else round.senders(i) for i in range(round.workers)]
        crossing = self._share(whole)
        priced = [(group, self._ways(group, crossing)) for group in whole]
        pairs = {frozenset(part.inside + part.across): part for part in shards.values()}
        priced += [(part.inside + part.across, (self._by_shards(part),) * 2) for part in pairs.values()]
        return Costs(np.array(count_sent(round, coded, shards)), self._messages(rows), _groups(priced))

    def _messages(self, rows: Sequence[Sequence[int]]) -> Messages:
        counts = np.array([len(row) for row in rows], dtype=np.int64)
        hearers = np.flatnonzero(counts)
        senders = np.array([j for row in rows for j in row], dtype=np.int64)
        receivers = np.repeat(np.arange(len(rows)), counts)
        starts = (np.cumsum(counts) - counts)[hearers]
        out_of, into = self._host[senders], self._host[receivers]
        crosses = out_of != into
        own, shared = _sharing(senders, receivers, crosses), _sharing(out_of, into, crosses)
        # A link that several workers share carries what all of them together were seen to reach.
        between = np.maximum(self._contended(own) / self._cluster.alone, np.where(shared > own, shared, 0))
        inside = self._contended(_sharing(senders, receivers, ~crosses))
        latency = np.where(crosses, self._cluster.latency, self._cluster.inside_latency)
        per_byte = np.where(crosses, between * self._between, inside * self._inside)
        return Messages(senders, receivers, starts, hearers, latency, per_byte)

    def _contended(self, sharing: Indices) -> Vector:
        return np.where(sharing > 1, self._cluster.contention, 1.0) * sharing

    def _share(self, groups: Sequence[Sequence[int]]) -> Indices:
        """Groups that pass through the link of each host."""
        passing = np.zeros(int(self._host.max()) + 1, dtype=np.int64)
        for group in groups:
            hosts = np.unique(self._host[list(group)])
            if len(hosts) > 1:
                passing[hosts] += 1
        return passing

    def _ways(self, group: Sequence[int], crossing: Indices | None = None) -> Ways:
        """An all-reduce on a ring, where the slowest link sets the pace, and on a tree.

        The tree is NCCL's double binary tree over the hosts (Sanders, Speck & Traeff 2009), with a chain
        inside each host: every link carries all bytes twice.

        Args:
            crossing: groups that pass through the link of each host; None: this one alone.
        """
        c = self._cluster
        hosts, members = np.unique(self._host[list(group)], return_counts=True)
        chain, levels = int(members.max()) - 1, math.ceil(math.log2(len(hosts)))
        latencies = [c.latency] * (len(hosts) > 1) + [c.inside_latency] * (chain > 0)
        per_byte = self._inside if chain else 0.0
        if len(hosts) > 1:
            # Groups share the link, and pass through one worker a host, which may not reach the whole rate.
            sharing = 1.0 if crossing is None else float(crossing[hosts].max())
            per_byte = max(per_byte, max(sharing, 1 / c.alone) * self._between)
        phases, bytes_alone = 2 * (len(group) - 1), c.collective * per_byte
        ring = phases * max(latencies, default=0.0), phases * bytes_alone / len(group)
        return ring, (2 * (chain * c.inside_latency + levels * c.latency), 2 * bytes_alone)

    def _by_shards(self, shards: Shards) -> tuple[float, float]:
        """Reduce-scatter and all-gather inside; between the hosts one copy, of which each sends a part."""
        size, c = len(shards.inside), self._cluster
        latency, per_byte = 2 * (size - 1) * c.inside_latency, 2 * (size - 1) / size * self._inside
        return (latency + c.latency, per_byte + self._between) if shards.across else (latency, per_byte)


def _sharing(senders: Indices, receivers: Indices, counted: NDArray[np.bool_]) -> Indices:
    """For each message how many of those that count share the fuller one of its two ends, ``[E]``."""
    if not len(senders):
        return senders
    ends = int(max(senders.max(), receivers.max())) + 1
    sends = np.bincount(senders[counted], minlength=ends)
    hears = np.bincount(receivers[counted], minlength=ends)
    return np.maximum(sends[senders], hears[receivers])


def _groups(priced: Sequence[tuple[Sequence[int], Ways]]) -> Groups:
    sizes = np.array([len(group) for group, _ in priced], dtype=np.int64)
    ways = np.array([way for _, way in priced], dtype=np.float64).reshape(len(priced), 2, 2)
    members = np.array([worker for group, _ in priced for worker in group], dtype=np.int64)
    return Groups(members, np.cumsum(sizes) - sizes, sizes, ways[:, :, 0], ways[:, :, 1])
