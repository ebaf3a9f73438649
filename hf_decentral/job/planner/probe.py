"""Measure the links of a run, over the backend and network that training will use."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import zip_longest
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.links import NetworkCostModel
from hf_decentral.job.planner.measured import (
    LinkEstimate,
    LinkProbeResult,
    MessageTiming,
    estimate_all_reduce_slowdown,
    fit_link_estimate,
    summarize_message_timings,
)
from hf_decentral.sync.transport.lost import (
    WorkerStatusStore,
    is_connection_error,
    summarize_distributed_error,
)
from hf_decentral.sync.transport.processes import get_backend, get_comm_device
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.topology.base import group_by_host

LARGE_BYTES = 4 * 2**20
MAX_MESSAGE_BYTES = 64 * 2**20
"""The lower and upper bounds on the largest message, whatever the size of the model."""

MIN_RATE_BYTES = 2**20
"""Smaller messages show no rate: networks let the first tens of kilobytes pass in a burst."""

MIN_REPEATS = 3
MAX_REPEATS = 25
_TARGET_REPEATS = 5  # of the largest size within the time budget, and of a single-size measurement
_HALF_DUPLEX_RATIO = 1.7  # half duplex if both directions take at least this much longer than one
_SMALLEST_BYTES = 1024
_SIZES = 9
_DEADLINE = timedelta(seconds=120)  # of one message
_CPU = torch.device("cpu")

Times = NDArray[np.float64]
"""Seconds of each worker in each repeat, ``[W, R]``; 0: it took no part."""

Progress = Callable[[str], object]
"""Called after each measurement with a description of it."""

Transfer = Callable[[int], bool]
"""Transfers the given number of bytes, and returns whether this worker's time is meaningful."""


class ExchangePeers(NamedTuple):
    """The workers that one worker sends to and receives from in an exchange."""

    to: tuple[int, ...]
    sources: tuple[int, ...]


Pattern = dict[int, ExchangePeers]
"""The peers of each worker that takes part in an exchange."""


def plan_pairwise_exchanges(members: Sequence[int]) -> list[Pattern]:
    """Pair up workers for a link speed test; return, for each round, a mapping from worker to peers.

    Each worker is paired with two different partners, so that a slow worker can be told from its partner.
    """
    count = len(members)
    turns = 0 if count < 2 else 1 if count == 2 else 2 + count % 2
    rotated = [[*members[k:], *members[:k]] for k in range(turns)]
    return [
        _merge_worker_to_peers_maps(
            ({a: ExchangePeers((b,), (b,)), b: ExchangePeers((a,), (a,))})
            for a, b in _pair_adjacent_workers(turn)
        )
        for turn in rotated
    ]


def plan_one_way_transfers(members: Sequence[int]) -> Pattern:
    """Return each worker's peers for a test transfer in which one worker of each pair only sends."""
    return _merge_worker_to_peers_maps(
        {a: ExchangePeers((b,), ()), b: ExchangePeers((), (a,))} for a, b in _pair_adjacent_workers(members)
    )


def get_first_worker_per_host(hosts: Sequence[int]) -> list[int]:
    """Return the first worker of each host."""
    return [group[0] for group in group_by_host(len(hosts), hosts)]


def plan_intra_host_exchanges(hosts: Sequence[int]) -> list[Pattern]:
    """Return rounds of test transfers between pairs of workers on the same host, on all hosts at once."""
    turns = zip_longest(
        *(plan_pairwise_exchanges(group) for group in group_by_host(len(hosts), hosts)), fillvalue={}
    )
    return [_merge_worker_to_peers_maps(patterns) for patterns in turns]


def plan_cross_host_exchange(hosts: Sequence[int]) -> Pattern:
    """Return each worker's peer for a test transfer in which all exchange with a worker of another host."""
    groups = group_by_host(len(hosts), hosts)
    ranks = [[group[k] for group in groups if k < len(group)] for k in range(max(map(len, groups)))]
    return _merge_worker_to_peers_maps(
        plan_pairwise_exchanges(members)[0] for members in ranks if len(members) > 1
    )


def plan_two_peer_exchange(hosts: Sequence[int]) -> Pattern:
    """Choose two peers per worker, to test how simultaneous messages slow each other down.

    With three or more hosts, the first worker of each host takes part; otherwise the test runs inside each
    host. The mapping is empty if there are too few workers.
    """
    groups = group_by_host(len(hosts), hosts)
    pattern: Pattern = {}
    rings = [get_first_worker_per_host(hosts)] if len(groups) > 2 else groups
    for ring in rings:
        if len(ring) <= 2:
            continue
        for k, worker in enumerate(ring):
            both = ring[k - 1], ring[(k + 1) % len(ring)]
            pattern[worker] = ExchangePeers(both, both)
    return pattern


def _pair_adjacent_workers(members: Sequence[int]) -> Iterable[tuple[int, int]]:
    return zip(members[::2], members[1::2], strict=False)


def _merge_worker_to_peers_maps(assignments: Iterable[Pattern]) -> Pattern:
    """Merge several mappings from worker to peers into one; no worker may appear in two."""
    return {worker: part for pattern in assignments for worker, part in pattern.items()}


class TransferTimer:
    """Times transfers on the default process group, with preallocated buffers. All methods are collective.

    Attributes:
        backend: the library that carries the messages.
        elapsed: seconds from construction to the end of the last measurement; equal on all workers.
    """

    def __init__(self, largest_bytes: int, device: torch.device) -> None:
        self.workers = dist.get_world_size()
        self.me = dist.get_rank()
        self.device = get_comm_device(device)
        self.backend = get_backend(self.device)
        self._outbox = torch.zeros(largest_bytes, dtype=torch.uint8, device=self.device)
        self._inbox = [torch.empty_like(self._outbox)]
        self._began = time.perf_counter()
        self.elapsed = 0.0

    def time_transfer(self, action: Callable[[], bool], repeats: int, use_barrier: bool = False) -> Times:
        """Time the transfer ``action`` on all workers, and return the seconds as ``[workers, repeats]``.
        Collective.

        Args:
            action: does the transfer, and returns whether this worker's time is meaningful.
            use_barrier: whether to wait at a barrier before each repeat.
        """
        own = torch.zeros(repeats + 1, dtype=torch.float64)
        for k in range(repeats):
            if use_barrier:
                self.barrier()
            began = read_clock_after_device_sync(self.device)
            counts = action()
            own[k] = read_clock_after_device_sync(self.device) - began if counts else 0.0
        own[repeats] = time.perf_counter() - self._began
        own = own.to(self.device)
        every = [torch.empty_like(own) for _ in range(self.workers)]
        dist.all_gather(every, own)
        times: Times = torch.stack(every).cpu().numpy()
        self.elapsed = float(times[0, -1])
        return times[:, :-1]

    def exchange(self, pattern: Pattern, size: int) -> bool:
        """Send ``size`` bytes to this worker's peers in ``pattern``, and receive as many from them.

        Receives are posted first, so both directions overlap.

        Returns:
            Whether this worker received anything: a sender cannot tell when its message arrived.
        """
        part = pattern.get(self.me)
        if part is None:
            return False
        while len(self._inbox) < len(part.sources):
            self._inbox.append(torch.empty_like(self._outbox))
        calls: list[tuple[Callable[..., dist.Work | None], Tensor, int]] = [
            (dist.irecv, box[:size], peer) for box, peer in zip(self._inbox, part.sources, strict=False)
        ]
        calls += [(dist.isend, self._outbox[:size], peer) for peer in part.to]
        if self.device.type != "cpu":  # unbatched, a receive and a send could deadlock
            for work in dist.batch_isend_irecv([dist.P2POp(*call) for call in calls]):
                work.wait()
        else:
            begun = [call(box, peer) for call, box, peer in calls]
            for work in filter(None, begun):
                work.wait(_DEADLINE)
        return bool(part.sources)

    def all_reduce(self, size: int) -> bool:
        """Sum ``size`` bytes of float32 over all workers."""
        # Asynchronous, so that small sizes take the way of gradients too.
        dist.all_reduce(self._outbox[: size - size % 4].view(torch.float32), async_op=True).wait()
        return True

    def barrier(self) -> None:
        """Wait for all workers and for the device."""
        dist.all_reduce(torch.zeros(1, device=self.device))
        read_clock_after_device_sync(self.device)


def probe_links(
    hosts: Sequence[int],
    *,
    largest_bytes: int,
    seconds: float,
    device: torch.device = _CPU,
    progress: Progress = lambda what: None,
) -> LinkProbeResult:
    """Measure the links between and inside hosts under full two-way load, and an all-reduce. Collective.

    Nothing else may use the links meanwhile.

    Args:
        hosts: the host of each worker, ``[W]``.
        largest_bytes: the largest message in training; clamped to 4 to 64 MiB.
        seconds: the time budget once all are connected; the same on all workers. It is exceeded on links
            where a few messages of 1 MiB take longer.

    Raises:
        SettingsError: ``hosts`` does not have one entry per worker.
        PeerLost: a worker did not answer.
    """
    if len(hosts) == 1:
        return LinkProbeResult(tuple(hosts))
    if len(hosts) != dist.get_world_size():
        expected = f"{dist.get_world_size()} entries, one per worker"
        raise out_of_range_error("hosts", list(hosts), expected, "give the host of each worker")
    largest = min(max(largest_bytes, LARGE_BYTES), MAX_MESSAGE_BYTES)
    with translate_connection_errors():
        return LinkProbe(hosts, TransferTimer(largest, device), largest, progress).run(seconds)


class LinkProbe:
    """Measures the rate and latency of a cluster's network links by test transfers, within a time budget."""

    def __init__(self, hosts: Sequence[int], timer: TransferTimer, largest: int, progress: Progress) -> None:
        self._hosts = tuple(hosts)
        self._timer = timer
        self._largest = largest
        self._progress = progress
        self._firsts = get_first_worker_per_host(hosts)
        self._between = plan_pairwise_exchanges(self._firsts)
        self._inside = plan_intra_host_exchanges(hosts)

    def run(self, seconds: float) -> LinkProbeResult:
        """Measure all links in about ``seconds``. Collective."""
        self._timer.barrier()
        # Open all connections: the first message between two workers may take seconds.
        for pattern in (
            *self._between,
            *self._inside,
            plan_cross_host_exchange(self._hosts),
            plan_two_peer_exchange(self._hosts),
        ):
            self._timer.time_transfer(partial(self._timer.exchange, pattern, _SMALLEST_BYTES), 1)
        several = bool(self._between and self._inside)
        across = self._measure_link(self._between, seconds * (0.3 if several else 0.5), "links between hosts")
        within = self._measure_link(self._inside, seconds * (0.1 if several else 0.5), "links inside hosts")
        half = across is not None and self._is_half_duplex(across, seconds * 0.1)
        contention = self._measure_link_contention(across if len(self._firsts) > 2 else within, seconds * 0.1)
        alone = 1.0 if across is None else self._measure_one_worker_bandwidth_share(across, seconds * 0.1)
        if half:  # a direction that has the link for itself is twice as fast
            across = _scale_link_rate(across, 2)
            within = _scale_link_rate(within, 2)
        across = _scale_link_rate(across, 1 / alone)
        backend = self._timer.backend
        links = LinkProbeResult(
            self._hosts, across, within, half, contention=contention, alone=alone, backend=backend
        )
        rows = self._time_all_reduces(links.cluster, seconds * 0.3)
        return replace(
            links,
            collective=estimate_all_reduce_slowdown(links.cluster, len(self._hosts), rows),
            reduced=rows,
        )

    def _measure_link(
        self, patterns: Sequence[Pattern], budget_seconds: float, label: str
    ) -> LinkEstimate | None:
        """Time test transfers of several sizes between the given peers, and return the link's rate and
        latency.

        Return None if ``patterns`` is empty.
        """
        if not patterns:
            return None
        actions = [partial(self._timer.exchange, pattern) for pattern in patterns]
        once = float(self._timer.time_transfer(partial(actions[0], MIN_RATE_BYTES), 1).max())
        fits = MIN_RATE_BYTES * budget_seconds / once / _TARGET_REPEATS / len(actions)
        # All sizes sum to about twice the largest.
        ascending = choose_message_sizes(self._clamp_message_size(fits / 2))
        rows, latest = self._time_message_sizes(actions, ascending, budget_seconds, label)
        return fit_link_estimate(rows, self._compute_host_rates(latest, ascending[-1]))

    def _clamp_message_size(self, size: float) -> int:
        """Clamp a test message's size: large enough to show a link's rate, and no larger than the buffer."""
        return int(min(max(size, MIN_RATE_BYTES), self._largest))

    def _time_message_sizes(
        self, actions: Sequence[Transfer], sizes: Sequence[int], budget_seconds: float, label: str
    ) -> tuple[list[MessageTiming], list[Times]]:
        """Time test transfers of each message size repeatedly, for about ``budget_seconds``.

        The sizes are interleaved, so that a brief network disturbance cannot spoil all repeats of one size.

        Returns:
            The slowest worker's timing for each size, and each action's raw times for the last size.
        """
        repeats: list[list[list[Times]]] = [[[] for _ in actions] for _ in sizes]
        began = self._timer.elapsed
        for repeat in range(1, MAX_REPEATS + 1):
            for parts, size in zip(repeats, sizes, strict=True):
                for times, action in zip(parts, actions, strict=True):
                    times.append(self._timer.time_transfer(partial(action, size), 1))
                self._progress(label)
            took = self._timer.elapsed - began
            if repeat >= MIN_REPEATS and took + took / repeat > budget_seconds:
                break
        whole = [[np.concatenate(times, axis=1) for times in parts] for parts in repeats]
        rows = [
            summarize_message_timings(size, np.concatenate([times.max(axis=0) for times in parts]).tolist())
            for parts, size in zip(whole, sizes, strict=True)
        ]
        return rows, whole[-1]

    def _is_half_duplex(self, two_way_link: LinkEstimate, budget_seconds: float) -> bool:
        """Return whether the links between hosts are half duplex: a one-way transfer takes about half as long
        as a two-way one.
        """
        at = _pick_largest_affordable_message(two_way_link, budget_seconds)
        alone = self._time_exchange(plan_one_way_transfers(self._firsts), at, budget_seconds, "one way")
        return (
            two_way_link.latency + _compute_transmission_seconds(two_way_link, at)
            >= _HALF_DUPLEX_RATIO * alone
        )

    def _measure_link_contention(self, link: LinkEstimate | None, budget_seconds: float) -> float:
        """Measure how much concurrent messages slow each other down: 1 if two take twice as long as one."""
        pattern = plan_two_peer_exchange(self._hosts)
        if link is None or not pattern:
            return 1.0
        at = _pick_largest_affordable_message(link, budget_seconds / 2)
        both = self._time_exchange(pattern, at, budget_seconds / 2, "two at once")
        # Two are never faster than one.
        return max(0.5, (both - link.latency) / (2 * _compute_transmission_seconds(link, at)))

    def _measure_one_worker_bandwidth_share(self, link: LinkEstimate, budget_seconds: float) -> float:
        """Measure the fraction of a host's network rate that one of its workers reaches on its own."""
        pattern = plan_cross_host_exchange(self._hosts)
        most = max(len(pattern.keys() & group) for group in group_by_host(len(self._hosts), self._hosts))
        if most == 1:
            return 1.0
        at = _pick_largest_affordable_message(link, budget_seconds / most)
        took = self._time_exchange(pattern, at, budget_seconds / most, "all workers between hosts")
        return max(1 / most, (took - link.latency) / (most * _compute_transmission_seconds(link, at)))

    def _time_exchange(
        self, pattern: Pattern, timing: MessageTiming, budget_seconds: float, label: str
    ) -> float:
        """Return the median seconds of a few test transfers between the given peers, each started at a
        barrier.
        """
        repeats = int(min(max(budget_seconds / timing.seconds, 1), _TARGET_REPEATS))
        times = self._timer.time_transfer(
            partial(self._timer.exchange, pattern, timing.bytes), repeats, use_barrier=True
        )
        self._progress(label)
        return float(np.median(times.max(axis=0)))

    def _time_all_reduces(self, cluster: Cluster, budget_seconds: float) -> tuple[MessageTiming, ...]:
        """Time all-reduces of three sizes, as large as the time budget allows."""
        took = NetworkCostModel(cluster, len(self._hosts)).estimate_all_reduce_costs().groups
        fits = (
            MIN_RATE_BYTES
            * budget_seconds
            / float(took.estimate_seconds(MIN_RATE_BYTES)[0])
            / _TARGET_REPEATS
        )
        largest = self._clamp_message_size(fits / 2)
        ascending = [largest // 16, largest // 4, largest]
        return tuple(
            self._time_message_sizes([self._timer.all_reduce], ascending, budget_seconds, "all-reduce")[0]
        )

    def _compute_host_rates(self, times: Sequence[Times], size: int) -> tuple[float, ...]:
        """Return each host's link rate in bits per second, from the times of messages of ``size`` bytes.

        A worker's rate is taken from its fastest transfer, so that a slow partner does not lower it. A host's
        rate is that of its slowest worker.
        """
        middles = np.stack([np.median(own, axis=1) for own in times])
        fastest = np.where(middles > 0, middles, np.inf).min(axis=0)  # 0: it took no part
        rates = [8 * size / own for own in fastest]
        return tuple(
            float(min((rates[i] for i in group if rates[i] > 0), default=0.0))
            for group in group_by_host(len(rates), self._hosts)
        )


def choose_message_sizes(max_bytes: int) -> list[int]:
    """Return the ascending message sizes at which a link is timed, up to ``max_bytes`` bytes.

    Each of the last four is twice the one before; the link's rate is fitted to them.
    """
    last = [max_bytes // 8, max_bytes // 4, max_bytes // 2, max_bytes]
    first = [_SMALLEST_BYTES * 4**k for k in range(_SIZES)]
    return [size for size in first if size < last[0] / 2] + last


def _pick_largest_affordable_message(link: LinkEstimate, budget_seconds: float) -> MessageTiming:
    """Pick a message size for a follow-up link test, and return its earlier timing.

    It is the largest measured size that can be sent several times within ``budget_seconds``. The fallback is
    the smallest size that is large enough to show the link's rate.
    """
    large = [row for row in link.rows if row.bytes >= MIN_RATE_BYTES]
    return next((row for row in reversed(large) if row.seconds * _TARGET_REPEATS < budget_seconds), large[0])


def _compute_transmission_seconds(link: LinkEstimate, timing: MessageTiming) -> float:
    """Return the seconds that a message takes at a link's rate, without the latency."""
    return timing.bytes * 8 / link.bits_per_second


def _scale_link_rate(link: LinkEstimate | None, factor: float) -> LinkEstimate | None:
    """Return the link estimate with its rates multiplied by ``factor``."""
    if link is None:
        return None
    rates = tuple(factor * rate for rate in link.rates)
    return replace(link, bits_per_second=factor * link.bits_per_second, rates=rates)


@contextmanager
def translate_connection_errors() -> Iterator[None]:
    """Turn torch.distributed's connection errors inside the block into :class:`PeerLost`.

    Raises:
        PeerLost: names the worker that was lost.
    """
    try:
        yield
    except RuntimeError as error:
        if not is_connection_error(error):
            raise
        me = dist.get_rank()
        others = [worker for worker in range(dist.get_world_size()) if worker != me]
        raise WorkerStatusStore(me, "probe").make_peer_lost_error(
            others, -1, summarize_distributed_error(error)
        ) from error
