"""Exchanges under way between processes: what is waited for, and what is done when it has arrived."""

from __future__ import annotations

import math
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import contextmanager, suppress
from datetime import timedelta
from queue import Empty, SimpleQueue
from typing import Any

import torch
from torch import Tensor
from torch.autograd.profiler import record_function

from hf_decentral.errors import LaunchError
from hf_decentral.transport.combine import Combiner, decoded_sum
from hf_decentral.transport.lost import Notes, describe_cause, is_connection_error
from hf_decentral.transport.wire import Send, T

Waits = Sequence[tuple[tuple[int, ...], Any]]
"""What to wait for: the workers on the other side, and the handle of torch.distributed."""

_SLICE_SECONDS = 0.25
_LONG_SECONDS = 10.0  # a wait of which the others shall know


class Waiter:
    """Waits with a deadline, counts the seconds, and names the worker that did not come.

    A thread looks on, and leaves a note of a wait that lasts long; a healthy step sends none.
    """

    def __init__(self, notes: Notes, deadline_seconds: float, timed: bool) -> None:
        self._notes = notes
        self._deadline_seconds = deadline_seconds
        self._timed = timed
        self._seconds = 0.0
        self._stalls: deque[tuple[Any, Any]] = deque()  # CUDA events before and after a wait
        self._owner = threading.get_ident()
        self._process = os.getpid()
        self._until = math.inf
        self._present: dict[int, tuple[float, int, tuple[int, ...]]] = {}  # by thread: since when, for what
        self._long_seconds = min(_LONG_SECONDS, deadline_seconds / 4)
        every = min(1.0, self._long_seconds)
        # Not an Event: garbage collection could set it in the thread that holds its lock, and deadlock.
        self._closed: SimpleQueue[None] = SimpleQueue()
        weakref.finalize(self, self._closed.put, None).atexit = False
        self._watcher = threading.Thread(
            target=_look_on,
            args=(weakref.ref(self), every, self._closed),
            name="hf_decentral waits",
            daemon=True,
        )
        self._watcher.start()

    @property
    def seconds(self) -> float:
        """Time spent waiting; a stream's wait counts once the GPU has passed it."""
        self._count_stalls()
        return self._seconds

    def close(self) -> None:
        """End the thread, as garbage collection does."""
        self._closed.put(None)
        self._watcher.join(self._long_seconds)

    def tell(self) -> None:
        """Leave a note of the longest present wait, if it is long."""
        began, round, peers = min(list(self._present.values()), default=(math.inf, -1, ()))
        if time.perf_counter() - began > self._long_seconds:
            self._notes.waits(round, peers)

    def wait(self, waits: Waits, round: int, nccl: bool = False) -> None:
        """Wait for all handles, in order. NCCL's get no timeout, which would block the host."""
        for peers, work in waits:
            with record_function("hf_decentral: wait"), self.translate_errors(peers, round):
                if self._timed and not nccl:
                    work.wait(timedelta(seconds=min(self._deadline_seconds, self._left())))
                else:
                    work.wait()

    def join(self, result: Callable[..., T], others: tuple[int, ...]) -> T:
        """The result of work behind the computing, which has deadlines of its own: only a hurry counts."""
        self._refuse_fork()
        began = time.perf_counter()
        try:
            while self._left() > _SLICE_SECONDS:  # another thread may call hurry()
                with suppress(FutureTimeout):
                    return result(_SLICE_SECONDS)
            return result(self._left())
        except FutureTimeout as error:
            _, round, peers = min(list(self._present.values()), default=(began, -1, others))
            raise self._notes.explain(peers, round, "this process ends") from error
        finally:
            self.stood(began)

    def join_stream(self, wait: Callable[[], T]) -> T:
        """Call a function that makes the current CUDA stream wait, and time that wait on the GPU."""
        before, after = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
        before.record()
        result = wait()
        after.record()
        self._stalls.append((before, after))
        self._count_stalls()
        return result

    def _count_stalls(self) -> None:
        while self._stalls and self._stalls[0][1].query():
            before, after = self._stalls.popleft()
            self._seconds += before.elapsed_time(after) / 1000

    def shorten_deadline(self, seconds: float) -> None:
        """See :meth:`Transport.shorten_deadline`."""
        self._until = time.perf_counter() + seconds

    def _left(self) -> float:
        return max(0.001, self._until - time.perf_counter())  # gloo takes 0 for no deadline at all

    def _refuse_fork(self) -> None:
        # The threads that carry the messages are not in the child, and the connections are the parent's.
        if os.getpid() != self._process:
            raise LaunchError(
                f"this process is a fork of process {self._process} and asked for an exchange between "
                "workers",
                "only the process that joined the run exchanges anything",
                "train, evaluate and save in the parent, and end the child by os._exit()",
            )

    @contextmanager
    def translate_errors(self, peers: tuple[int, ...], round: int) -> Iterator[None]:
        """Turn an error of the wire into one that says who was lost; -1 is a collective call."""
        self._refuse_fork()
        began = time.perf_counter()
        self._present[threading.get_ident()] = began, round, peers
        try:
            yield
        except RuntimeError as error:
            if not is_connection_error(error):
                raise
            waited = time.perf_counter() - began
            cause = f"waited {waited:.1f} s of {self._deadline_seconds:g} s; {describe_cause(error)}"
            self._notes.waits(round, peers)
            raise self._notes.explain(peers, round, cause) from error
        finally:
            self._present.pop(threading.get_ident(), None)
            self.stood(began)

    def stood(self, began: float) -> None:
        """Count the time since ``began``, unless this is the thread that waits behind the computing."""
        if threading.get_ident() == self._owner:
            self._seconds += time.perf_counter() - began


def _look_on(waiter: weakref.ref[Waiter], every_seconds: float, closed: SimpleQueue[None]) -> None:
    while True:
        with suppress(Empty):
            return closed.get(timeout=every_seconds)
        if (watched := waiter()) is None:
            return None
        watched.tell()
        del watched  # or it would live as long as this thread


def own_payload(request: Send) -> Tensor:
    """The answer for a worker that talks to nobody: its own payload."""
    payload, into, codec = request.payload, request.into, request.codec
    if codec is not None and into is not None:
        decoded_sum([payload[0]], [1.0], codec.against(payload[0], 0), into[0])
        return into
    return payload if into is None or into is payload else into.copy_(payload)


def mean_from_sum(request: Send, total: Tensor, workers: int) -> Tensor:
    """The answer for a group of workers, out of the sum that one collective has taken."""
    return torch.mul(total, 1.0 / workers, out=total if request.into is None else request.into)


def weighted(request: Send, terms: Sequence[tuple[Tensor, float]], combine: Combiner) -> Tensor:
    """The answer out of ``terms``: the received vectors and the own one, with their weights."""
    payload, into, codec = request.payload, request.into, request.codec
    vectors, weights = [vector for vector, _ in terms], [weight for _, weight in terms]
    if codec is not None and into is not None:
        decoded_sum(vectors, weights, codec.against(payload[0], 0), into[0])
        return into
    if into is payload:
        own = next((v for v in vectors if v.data_ptr() == payload.data_ptr()), payload[0])
        combine(vectors, weights, own)
        return payload
    # The payload must survive: its part of the sum is taken from a copy.
    copies = [v.clone() if v.data_ptr() == payload.data_ptr() else v for v in vectors]
    out = torch.empty_like(payload) if into is None else into
    combine(copies, weights, out[0])
    return out
