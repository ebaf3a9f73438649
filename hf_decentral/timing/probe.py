"""Measures the links of a run, with the library and the network that training will use."""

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

from hf_decentral.errors import out_of_range
from hf_decentral.timing.cluster import Cluster
from hf_decentral.timing.links import Links
from hf_decentral.timing.measured import Line, Probed, Row, collective, line, row
from hf_decentral.topology.base import group_by_host
from hf_decentral.transport.lost import Notes, describe_cause, is_connection_error
from hf_decentral.transport.processes import get_backend, get_comm_device
from hf_decentral.transport.stopwatch import read_clock

LARGE_BYTES, MOST_BYTES = 4 * 2**20, 64 * 2**20
"""Limits of the largest message, whatever the size of the model."""

LEAST_BYTES = 2**20
"""Smaller messages show no rate: networks let the first tens of kilobytes pass in a burst."""

FEWEST_REPEATS, MOST_REPEATS = 3, 25
_FEW = 5  # repeats of the largest messages that should fit into the time, and of a single size
_HALF_DUPLEX = 1.7  # least ratio of the times of both directions and of one where they take turns
_SMALLEST_BYTES, _SIZES = 1024, 9
_DEADLINE = timedelta(seconds=120)  # of one message
_CPU = torch.device("cpu")

Times = NDArray[np.float64]
"""Seconds of each worker in each repeat, ``[W, R]``; 0: it took no part."""

Progress = Callable[[str], object]
"""Called after each measurement with what is measured."""

Act = Callable[[int], bool]
"""Sends so many bytes, and says whether its time counts."""


class Part(NamedTuple):
    """The peers of one worker in an exchange."""

    to: tuple[int, ...]
    hears: tuple[int, ...]


Pattern = dict[int, Part]
"""The workers that take part, and how."""


def exchanges(members: Sequence[int]) -> list[Pattern]:
    """Exchanges in pairs, in which each member meets two others, so that a slow one shows."""
    count = len(members)
    turns = 0 if count < 2 else 1 if count == 2 else 2 + count % 2
    rotated = [[*members[k:], *members[:k]] for k in range(turns)]
    return [
        _merged(({a: Part((b,), (b,)), b: Part((a,), (a,))}) for a, b in _pairs(turn)) for turn in rotated
    ]


def one_way(members: Sequence[int]) -> Pattern:
    """The first pairs of :func:`exchanges`, of which only the first worker sends."""
    return _merged({a: Part((b,), ()), b: Part((), (a,))} for a, b in _pairs(members))


def first_workers(hosts: Sequence[int]) -> list[int]:
    """One worker of each host."""
    return [group[0] for group in group_by_host(len(hosts), hosts)]


def inside(hosts: Sequence[int]) -> list[Pattern]:
    """Exchanges between neighbours inside all hosts at once."""
    turns = zip_longest(*(exchanges(group) for group in group_by_host(len(hosts), hosts)), fillvalue={})
    return [_merged(patterns) for patterns in turns]


def crossing(hosts: Sequence[int]) -> Pattern:
    """All workers exchange with one of another host at once."""
    groups = group_by_host(len(hosts), hosts)
    ranks = [[group[k] for group in groups if k < len(group)] for k in range(max(map(len, groups)))]
    return _merged(exchanges(members)[0] for members in ranks if len(members) > 1)


def fanout(hosts: Sequence[int]) -> Pattern:
    """Workers that each exchange with two others at once; empty where there are too few for that.

    Of three hosts and more it is the first worker of each, otherwise all workers inside their hosts.
    """
    groups = group_by_host(len(hosts), hosts)
    pattern: Pattern = {}
    for ring in [first_workers(hosts)] if len(groups) > 2 else groups:
        for k, worker in enumerate(ring if len(ring) > 2 else ()):
            both = ring[k - 1], ring[(k + 1) % len(ring)]
            pattern[worker] = Part(both, both)
    return pattern


def _pairs(members: Sequence[int]) -> Iterable[tuple[int, int]]:
    return zip(members[::2], members[1::2], strict=False)


def _merged(patterns: Iterable[Pattern]) -> Pattern:
    """Patterns of different workers as one."""
    return {worker: part for pattern in patterns for worker, part in pattern.items()}


class Wire:
    """The default group of torch.distributed, with memory for messages. All methods are collective.

    Attributes:
        backend: the library that carries the messages.
        elapsed: seconds from its making to the end of the last :meth:`times`; the same on every worker.
    """

    def __init__(self, largest_bytes: int, device: torch.device) -> None:
        self.workers, self.me = dist.get_world_size(), dist.get_rank()
        self.device = get_comm_device(device)
        self.backend = get_backend(self.device)
        self._outbox = torch.zeros(largest_bytes, dtype=torch.uint8, device=self.device)
        self._inbox = [torch.empty_like(self._outbox)]
        self._began = time.perf_counter()
        self.elapsed = 0.0

    def times(self, act: Callable[[], bool], repeats: int, together: bool = False) -> Times:
        """Time something on all workers.

        Args:
            act: does it, and says whether its time counts.
            together: whether all workers begin each repeat at once.
        """
        own = torch.zeros(repeats + 1, dtype=torch.float64)
        for k in range(repeats):
            if together:
                self.together()
            began = read_clock(self.device)
            counts = act()
            own[k] = read_clock(self.device) - began if counts else 0.0
        own[repeats] = time.perf_counter() - self._began
        own = own.to(self.device)
        every = [torch.empty_like(own) for _ in range(self.workers)]
        dist.all_gather(every, own)
        times: Times = torch.stack(every).cpu().numpy()
        self.elapsed = float(times[0, -1])
        return times[:, :-1]

    def exchange(self, pattern: Pattern, size: int) -> bool:
        """One exchange; every receive is posted before the sends, or the directions would take turns.

        Returns:
            Whether this worker heard anything: a sender does not know when its message arrived.
        """
        part = pattern.get(self.me)
        if part is None:
            return False
        while len(self._inbox) < len(part.hears):
            self._inbox.append(torch.empty_like(self._outbox))
        calls: list[tuple[Callable[..., dist.Work | None], Tensor, int]] = [
            (dist.irecv, box[:size], peer) for box, peer in zip(self._inbox, part.hears, strict=False)
        ]
        calls += [(dist.isend, self._outbox[:size], peer) for peer in part.to]
        if self.device.type != "cpu":  # or a receive and a send could wait for each other
            for work in dist.batch_isend_irecv([dist.P2POp(*call) for call in calls]):
                work.wait()
        else:
            begun = [call(box, peer) for call, box, peer in calls]
            for work in filter(None, begun):
                work.wait(_DEADLINE)
        return bool(part.hears)

    def all_reduce(self, size: int) -> bool:
        """The sum of so many bytes of float32 over all workers."""
        dist.all_reduce(self._outbox[: size - size % 4].view(torch.float32))
        return True

    def together(self) -> None:
        """Wait for all."""
        dist.all_reduce(torch.zeros(1, device=self.device))
        read_clock(self.device)


def probe(
    hosts: Sequence[int],
    *,
    largest_bytes: int,
    seconds: float,
    device: torch.device = _CPU,
    progress: Progress = lambda what: None,
) -> Probed:
    """Measure the links between and inside hosts, all at once and both ways, and an all-reduce. Collective.

    Nothing else may use the links meanwhile.

    Args:
        hosts: the host of each worker, ``[W]``.
        largest_bytes: of a message in training; taken between 4 and 64 MiB.
        seconds: how long it may take once all are connected; the same on all workers. Links on which a few
            messages of 1 MiB take longer get more time.

    Raises:
        SettingsError: hosts for another number of workers.
        PeerLost: a worker did not answer.
    """
    if len(hosts) == 1:
        return Probed(tuple(hosts))
    if len(hosts) != dist.get_world_size():
        expected = f"{dist.get_world_size()} numbers, one a worker"
        raise out_of_range("hosts", list(hosts), expected, "give the host of each worker")
    largest = min(max(largest_bytes, LARGE_BYTES), MOST_BYTES)
    with naming():
        return Probe(hosts, Wire(largest, device), largest, progress).run(seconds)


class Probe:
    """One measurement."""

    def __init__(self, hosts: Sequence[int], wire: Wire, largest: int, progress: Progress) -> None:
        self._hosts, self._wire, self._largest, self._progress = tuple(hosts), wire, largest, progress
        self._firsts = first_workers(hosts)
        self._between, self._inside = exchanges(self._firsts), inside(hosts)

    def run(self, seconds: float) -> Probed:
        """Measure in about so many seconds. Collective."""
        self._wire.together()
        # Open all connections: the first message between two workers may take seconds.
        for pattern in (*self._between, *self._inside, crossing(self._hosts), fanout(self._hosts)):
            self._wire.times(partial(self._wire.exchange, pattern, _SMALLEST_BYTES), 1)
        several = bool(self._between and self._inside)
        across = self._line(self._between, seconds * (0.3 if several else 0.5), "links between hosts")
        within = self._line(self._inside, seconds * (0.1 if several else 0.5), "links inside hosts")
        half = across is not None and self._takes_turns(across, seconds * 0.1)
        contention = self._contention(across if len(self._firsts) > 2 else within, seconds * 0.1)
        alone = 1.0 if across is None else self._alone(across, seconds * 0.1)
        if half:  # a direction that has the link for itself is twice as fast
            across, within = _faster(across, 2), _faster(within, 2)
        across, backend = _faster(across, 1 / alone), self._wire.backend
        links = Probed(self._hosts, across, within, half, contention=contention, alone=alone, backend=backend)
        rows = self._all_reduces(links.cluster, seconds * 0.3)
        return replace(links, collective=collective(links.cluster, len(self._hosts), rows), reduced=rows)

    def _line(self, patterns: Sequence[Pattern], seconds: float, what: str) -> Line | None:
        """The links of one kind; all patterns are measured at each size."""
        if not patterns:
            return None
        acts = [partial(self._wire.exchange, pattern) for pattern in patterns]
        once = float(self._wire.times(partial(acts[0], LEAST_BYTES), 1).max())
        fits = LEAST_BYTES * seconds / once / _FEW / len(acts)
        ascending = sizes(self._allowed(fits / 2))  # together they have twice the bytes of the largest
        rows, latest = self._rows(acts, ascending, seconds, what)
        return line(rows, self._rates(latest, ascending[-1]))

    def _allowed(self, size: float) -> int:
        """The largest size near this one that a largest message may have."""
        return int(min(max(size, LEAST_BYTES), self._largest))

    def _rows(
        self, acts: Sequence[Act], sizes: Sequence[int], seconds: float, what: str
    ) -> tuple[list[Row], list[Times]]:
        """Time all sizes, in turns, so that a disturbance does not spoil all repeats of one size.

        Returns:
            The rows, in which the slowest worker counts, and the times of the last size, by act.
        """
        repeats: list[list[list[Times]]] = [[[] for _ in acts] for _ in sizes]
        began = self._wire.elapsed
        for repeat in range(1, MOST_REPEATS + 1):
            for parts, size in zip(repeats, sizes, strict=True):
                for times, act in zip(parts, acts, strict=True):
                    times.append(self._wire.times(partial(act, size), 1))
                self._progress(what)
            took = self._wire.elapsed - began
            if repeat >= FEWEST_REPEATS and took + took / repeat > seconds:
                break
        whole = [[np.concatenate(times, axis=1) for times in parts] for parts in repeats]
        rows = [
            row(size, np.concatenate([times.max(axis=0) for times in parts]).tolist())
            for parts, size in zip(whole, sizes, strict=True)
        ]
        return rows, whole[-1]

    def _takes_turns(self, both: Line, seconds: float) -> bool:
        """Whether one direction between hosts takes about half as long as both."""
        at = _heaviest(both, seconds)
        alone = self._once(one_way(self._firsts), at, seconds, "one way")
        return both.latency + _carried(both, at) >= _HALF_DUPLEX * alone

    def _contention(self, one: Line | None, seconds: float) -> float:
        """The time of two messages of each worker at once, over twice that of one."""
        pattern = fanout(self._hosts)
        if one is None or not pattern:
            return 1.0
        at = _heaviest(one, seconds / 2)
        both = self._once(pattern, at, seconds / 2, "two at once")
        return max(0.5, (both - one.latency) / (2 * _carried(one, at)))  # never faster than one of them

    def _alone(self, one: Line, seconds: float) -> float:
        """The rate of one worker between hosts, as a share of that of all workers of its host together."""
        pattern = crossing(self._hosts)
        most = max(len(pattern.keys() & group) for group in group_by_host(len(self._hosts), self._hosts))
        if most == 1:
            return 1.0
        at = _heaviest(one, seconds / most)
        took = self._once(pattern, at, seconds / most, "all workers between hosts")
        return max(1 / most, (took - one.latency) / (most * _carried(one, at)))

    def _once(self, pattern: Pattern, at: Row, seconds: float, what: str) -> float:
        """The median of a few exchanges, each of which all workers begin at once."""
        repeats = int(min(max(seconds / at.seconds, 1), _FEW))
        times = self._wire.times(partial(self._wire.exchange, pattern, at.bytes), repeats, together=True)
        self._progress(what)
        return float(np.median(times.max(axis=0)))

    def _all_reduces(self, links: Cluster, seconds: float) -> tuple[Row, ...]:
        """All-reduces of all workers, as large as the links let them be."""
        took = Links(links, len(self._hosts)).together().groups
        fits = LEAST_BYTES * seconds / float(took.seconds(LEAST_BYTES)[0]) / _FEW
        largest = self._allowed(fits / 2)
        ascending = [largest // 16, largest // 4, largest]
        return tuple(self._rows([self._wire.all_reduce], ascending, seconds, "all-reduce")[0])

    def _rates(self, times: Sequence[Times], size: int) -> tuple[float, ...]:
        """The rate of each host, by its slowest worker with its better partner, in bits per second."""
        middles = np.stack([np.median(own, axis=1) for own in times])
        fastest = np.where(middles > 0, middles, np.inf).min(axis=0)  # 0: it took no part
        rates = [8 * size / own for own in fastest]
        return tuple(
            float(min((rates[i] for i in group if rates[i] > 0), default=0.0))
            for group in group_by_host(len(rates), self._hosts)
        )


def sizes(largest: int) -> list[int]:
    """Sizes of messages, ascending; the last four, which show the rate, double."""
    last = [largest // 8, largest // 4, largest // 2, largest]
    first = [_SMALLEST_BYTES * 4**k for k in range(_SIZES)]
    return [size for size in first if size < last[0] / 2] + last


def _heaviest(one: Line, seconds: float) -> Row:
    """The largest messages of which a few fit into the time, or the smallest that show a rate."""
    large = [row for row in one.rows if row.bytes >= LEAST_BYTES]
    return next((row for row in reversed(large) if row.seconds * _FEW < seconds), large[0])


def _carried(one: Line, at: Row) -> float:
    """Seconds that the bytes of a message take, without its latency."""
    return at.bytes * 8 / one.bits_per_second


def _faster(one: Line | None, factor: float) -> Line | None:
    """The same links with ``factor`` times the rate."""
    if one is None:
        return None
    rates = tuple(factor * rate for rate in one.rates)
    return replace(one, bits_per_second=factor * one.bits_per_second, rates=rates)


@contextmanager
def naming() -> Iterator[None]:
    """A context that replaces errors of torch.distributed.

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
        raise Notes(me, "probe").explain(others, -1, describe_cause(error)) from error
