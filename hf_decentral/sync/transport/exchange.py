"""Wait for exchanges in flight, with a deadline and with errors that name the lost worker."""

from __future__ import annotations

import math
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, Protocol, TypeVar

import torch
from torch import Tensor
from torch.autograd.profiler import record_function

from hf_decentral.errors import LaunchError, PeerLost
from hf_decentral.rounds import Round
from hf_decentral.sync.transport.lost import (
    NOTE_SECONDS,
    WorkerStatusStore,
    is_connection_error,
    summarize_distributed_error,
)

T = TypeVar("T")
Waits = Sequence[tuple[tuple[int, ...], Any]]
"""Pairs of the peers of an operation and its torch.distributed work handle."""

_POLL_SECONDS = 0.25
_JOIN_SECONDS = 10.0  # the store of a lost host may block the thread that writes to it


class UnscaledSum(NamedTuple):
    """The result of an exchange, without its last passes over memory: it is ``weight * received``, or with
    ``adds_payload`` it is ``weight * (received + payload)``.
    """

    received: Tensor  # a receive buffer, which may be overwritten
    weight: float
    adds_payload: bool = False
    is_summed_in_place: bool = False  # an All-Reduce: `received` held the payload when it began


class PendingExchange:
    """A handle to a gossip exchange that has started, used like a future.

    Args:
        round: the gossip round that the exchange belongs to.
        arrive: a function that waits until all messages have arrived.
        answer: a function that returns the weighted sums of the received payloads, called after ``arrive``.
        unscaled: a function to call instead of ``answer``, which leaves the payload as it is.
    """

    def __init__(
        self,
        round: Round,
        arrive: Callable[[], None],
        answer: Callable[[], Tensor],
        unscaled: Callable[[], UnscaledSum | None] = lambda: None,
    ) -> None:
        self.round = round
        self._arrive = arrive
        self._answer = answer
        self._unscaled = unscaled

    def wait_for_transfer(self) -> None:
        """Wait until everything is sent and received; the payload may be written afterwards.

        Raises:
            PeerLost: a worker sent nothing within the deadline, or its connection broke.
        """
        self._arrive()

    def result(self) -> Tensor:
        """Wait for the messages, and return each local worker's weighted sum of its own and its neighbours'
        payloads, ``[local workers, elements]``.
        """
        self._arrive()
        return self._answer()

    def wait_for_unscaled_sum(self) -> UnscaledSum | None:
        """Wait for the messages, and return the parts of :meth:`result`, which must not be called then; None
        if the result has no such parts.
        """
        self._arrive()
        return self._unscaled()


class Waiter(Protocol):
    """How a pipeline of collectives waits. See :class:`DeadlineWaiter` for the methods.

    Attributes:
        loss_error: what it raises if a peer does not answer.
        stop_errors: what it raises if a stop signal ends the wait for a silent peer.
    """

    loss_error: type[Exception]
    stop_errors: tuple[type[BaseException], ...]

    @property
    def seconds(self) -> float:
        """Total seconds spent waiting."""

    def translate_errors(self, peers: tuple[int, ...], round: int) -> AbstractContextManager[None]:
        """Return a context that turns a connection error into :attr:`loss_error`."""

    def wait(self, waits: Waits, round: int) -> None:
        """Wait for work handles."""

    def wait_for_job(self, get_result: Callable[..., T], other_workers: tuple[int, ...]) -> T:
        """Wait for a background job."""

    def time_stream_wait(self, wait: Callable[[], T]) -> T:
        """Call a function that makes the current CUDA stream wait."""

    def close(self) -> None:
        """Stop the waiter's threads."""


class DeadlineWaiter:
    """Waits for torch.distributed operations with a deadline, measures the time waited, and raises an error
    that names the worker that did not answer.

    During a long wait, a background thread tells the other workers that this one is alive and whom it waits
    for.
    """

    loss_error: type[Exception] = PeerLost
    stop_errors: tuple[type[BaseException], ...] = ()

    def __init__(self, notes: WorkerStatusStore, deadline_seconds: float, timed: bool) -> None:
        self._notes = notes
        self._deadline_seconds = deadline_seconds
        self._timed = timed
        self._seconds = 0.0
        self._stalls: deque[tuple[Any, Any]] = deque()  # CUDA events before and after a wait
        self._owner = threading.get_ident()
        self._process = os.getpid()
        self._end_time = math.inf
        self._active_waits: dict[
            int, tuple[float, int, tuple[int, ...]]
        ] = {}  # by thread: start, round, peers
        self._is_waiting_for_job = False
        self._long_seconds = min(NOTE_SECONDS, deadline_seconds / 4)
        # Not an Event: garbage collection could set it in the thread that holds its lock, and deadlock.
        self._closed: SimpleQueue[None] = SimpleQueue()
        weakref.finalize(self, self._closed.put, None).atexit = False
        self._watcher = threading.Thread(
            target=_report_long_waits_until_closed,
            args=(weakref.ref(self), self._long_seconds, self._closed),
            name="hf_decentral waits",
            daemon=True,
        )
        self._watcher.start()

    @property
    def seconds(self) -> float:
        """Total seconds spent waiting for communication; a CUDA stream's wait counts once it has finished."""
        self._add_finished_stream_waits()
        return self._seconds

    def close(self) -> None:
        """Stop the thread that reports long waits, as garbage collection also does."""
        self._closed.put(None)
        self._watcher.join(_JOIN_SECONDS)

    def report_long_wait(self) -> None:
        """Tell the other workers whom this one is waiting for, if a wait has lasted long, so that they do not
        take it for lost.
        """
        began, round, peers = min(list(self._active_waits.values()), default=(math.inf, -1, ()))
        if time.perf_counter() - began > self._long_seconds:
            self._notes.post_waiting_status(round, peers)

    def find_blocking_wait(self) -> tuple[int, tuple[int, ...]]:
        """Return the round and the peers for which the training thread now waits, itself or through a
        background job. The round is -1 if it waits for none. Any thread may call it.
        """
        for thread, (_, round, peers) in self._active_waits.copy().items():
            if thread == self._owner or self._is_waiting_for_job:
                return round, peers
        return -1, ()

    def wait(self, waits: Waits, round: int, nccl: bool = False) -> None:
        """Wait for torch.distributed work handles in order, and raise :class:`PeerLost` if one fails.

        Set ``nccl`` for NCCL handles. They are waited for without a timeout, since one would block the CPU.
        """
        for peers, work in waits:
            with record_function("hf_decentral: wait"), self.translate_errors(peers, round):
                if self._timed and not nccl:
                    work.wait(timedelta(seconds=min(self._deadline_seconds, self._get_seconds_left())))
                else:
                    work.wait()

    def wait_for_job(self, get_result: Callable[..., T], other_workers: tuple[int, ...]) -> T:
        """Wait for a background job and return its result.

        The job's own communication times out by itself, so this wait has no timeout unless
        :meth:`shorten_deadline` has set one.
        """
        self._check_not_forked()
        began = time.perf_counter()
        self._is_waiting_for_job = threading.get_ident() == self._owner
        try:
            while self._get_seconds_left() > _POLL_SECONDS:  # another thread may shorten the deadline
                with suppress(FutureTimeout):
                    return get_result(_POLL_SECONDS)
            return get_result(self._get_seconds_left())
        except FutureTimeout as error:
            _, round, peers = min(list(self._active_waits.values()), default=(began, -1, other_workers))
            raise self._notes.make_peer_lost_error(peers, round, "this process ends") from error
        finally:
            self._is_waiting_for_job = False
            self._add_wait_time(began)

    def time_stream_wait(self, wait: Callable[[], T]) -> T:
        """Call a function that makes the current CUDA stream wait, and time that wait on the GPU."""
        before, after = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
        before.record()
        counted = self._seconds
        result = wait()
        self._seconds = counted  # the GPU may have computed while this thread was blocked
        after.record()
        self._stalls.append((before, after))
        self._add_finished_stream_waits()
        return result

    def _add_finished_stream_waits(self) -> None:
        while self._stalls and self._stalls[0][1].query():
            before, after = self._stalls.popleft()
            self._seconds += before.elapsed_time(after) / 1000

    def shorten_deadline(self, seconds: float) -> None:
        """Make current and future waits for other workers time out ``seconds`` from now."""
        self._end_time = time.perf_counter() + seconds

    def _get_seconds_left(self) -> float:
        return max(0.001, self._end_time - time.perf_counter())  # gloo takes 0 for no deadline at all

    def _check_not_forked(self) -> None:
        # The threads that send the messages are not in the child, and the connections are the parent's.
        if os.getpid() != self._process:
            raise LaunchError(
                f"this process is a fork of process {self._process} and asked for an exchange between "
                "workers",
                "only the process that joined the run exchanges anything",
                "train, evaluate and save in the parent, and end the child by os._exit()",
            )

    @contextmanager
    def translate_errors(self, peers: tuple[int, ...], round: int) -> Iterator[None]:
        """Return a context that times a wait for ``peers`` and turns a connection error into a
        :class:`PeerLost`; ``round`` is the gossip round's number, or -1 for a collective call.
        """
        self._check_not_forked()
        began = time.perf_counter()
        self._active_waits[threading.get_ident()] = began, round, peers
        try:
            yield
        except RuntimeError as error:
            if not is_connection_error(error):
                raise
            waited = time.perf_counter() - began
            cause = (
                f"waited {waited:.1f} s of {self._deadline_seconds:g} s; {summarize_distributed_error(error)}"
            )
            self._notes.post_waiting_status(round, peers)
            raise self._notes.make_peer_lost_error(peers, round, cause) from error
        finally:
            self._active_waits.pop(threading.get_ident(), None)
            self._add_wait_time(began)

    def _add_wait_time(self, began: float) -> None:
        """Count the time since ``began`` as waiting, unless this is a background thread."""
        if threading.get_ident() == self._owner:
            self._seconds += time.perf_counter() - began


def _report_long_waits_until_closed(
    waiter: weakref.ref[DeadlineWaiter], every_seconds: float, closed: SimpleQueue[None]
) -> None:
    while True:
        with suppress(Empty):
            return closed.get(timeout=every_seconds)
        if (watched := waiter()) is None:
            return None
        watched.report_long_wait()
        del watched  # or it would live as long as this thread
