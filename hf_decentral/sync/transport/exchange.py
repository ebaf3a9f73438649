"""Wait for exchanges in flight, with a deadline and with errors that name the lost worker."""

from __future__ import annotations

import math
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, Protocol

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

Waits = Sequence[tuple[tuple[int, ...], Any]]
"""Pairs of the peers of an operation and its torch.distributed work handle."""

_POLL_SECONDS = 0.25
# Joining the reporting thread has a timeout, since it may be stuck writing to a lost host's store.
_JOIN_SECONDS = 10.0


class UnscaledSum(NamedTuple):
    """The result of an exchange, without its last passes over memory: it is ``weight * received``, or with
    ``adds_payload`` it is ``weight * (received + payload)``.
    """

    # This is a receive buffer, which the caller may overwrite.
    received: Tensor
    weight: float
    adds_payload: bool = False
    # An All-Reduce sets this, since it sums in place: `received` held this worker's payload beforehand.
    is_summed_in_place: bool = False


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
        self._wait_for_messages = arrive
        self._compute_result = answer
        self._get_unscaled_sum = unscaled

    def wait_for_transfer(self) -> None:
        """Wait until everything is sent and received; the payload may be written afterwards.

        Raises:
            PeerLost: a worker sent nothing within the deadline, or its connection broke.
        """
        self._wait_for_messages()

    def result(self) -> Tensor:
        """Wait for the messages, and return each local worker's weighted sum of its own and its neighbours'
        payloads, ``[local workers, elements]``.
        """
        self._wait_for_messages()
        return self._compute_result()

    def wait_for_unscaled_sum(self) -> UnscaledSum | None:
        """Wait for the messages, and return the parts of :meth:`result`, which must not be called then; None
        if the result has no such parts.
        """
        self._wait_for_messages()
        return self._get_unscaled_sum()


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

    def wait_for_background_job[T](self, get_result: Callable[..., T], other_workers: tuple[int, ...]) -> T:
        """Wait for a background job."""

    def time_cuda_stream_wait[T](self, wait: Callable[[], T]) -> T:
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
        self._enforces_deadline = timed
        self._waited_seconds = 0.0
        # Two CUDA events surround each wait of a stream. Their distance is read once the GPU has passed both.
        self._stream_wait_events: deque[tuple[Any, Any]] = deque()
        self._training_thread_id = threading.get_ident()
        self._pid = os.getpid()
        self._shortened_deadline = math.inf
        # Each thread that is waiting has an entry under its ID, with the start time, the round and the peers.
        self._active_waits: dict[int, tuple[float, int, tuple[int, ...]]] = {}
        self._job_wait_began: float | None = None  # while the training thread waits for a background job
        self._open_stream_wait: Any = None  # the first event of a stream's wait that has no second yet
        self._long_wait_seconds = min(NOTE_SECONDS, deadline_seconds / 4)

        # A queue tells the thread to stop. A threading.Event could deadlock, if garbage collection sets it in
        # the thread that already holds its lock.
        self._close_requests: SimpleQueue[None] = SimpleQueue()
        weakref.finalize(self, self._close_requests.put, None).atexit = False
        self._watcher = threading.Thread(
            target=_report_long_waits_until_closed,
            args=(weakref.ref(self), self._long_wait_seconds, self._close_requests),
            name="hf_decentral waits",
            daemon=True,
        )
        self._watcher.start()

    @property
    def seconds(self) -> float:
        """Total seconds spent waiting for communication; a CUDA stream's wait counts once it has finished."""
        self._add_seconds_of_finished_cuda_waits()
        return self._waited_seconds

    def close(self) -> None:
        """Stop the thread that reports long waits, as garbage collection also does."""
        self._close_requests.put(None)
        self._watcher.join(_JOIN_SECONDS)

    def report_long_wait(self) -> None:
        """Tell the other workers whom this one is waiting for, if a wait has lasted long, so that they do not
        take it for lost.
        """
        start_time, round, peers = min(list(self._active_waits.values()), default=(math.inf, -1, ()))
        if time.perf_counter() - start_time > self._long_wait_seconds:
            self._notes.post_waiting_status(round, peers)

    def find_awaited_round_and_peers(self) -> tuple[int, tuple[int, ...]]:
        """Return the round and the peers for which the training thread now waits, itself or through a
        background job. The round is -1 if it waits for none. Any thread may call it.
        """
        for thread, (_, round, peers) in self._active_waits.copy().items():
            if thread == self._training_thread_id or self._job_wait_began is not None:
                return round, peers
        return -1, ()

    def find_blocking_wait(self) -> object:
        """Return what identifies the wait in which training stands still, or None. Any thread may call it.

        On a GPU, that is a wait which the GPU itself has reached.
        """
        for before, after in self._stream_wait_events.copy():
            if not after.query():
                return before if before.query() else None
        before = self._open_stream_wait
        if before is not None and not before.query():
            return None
        return self._job_wait_began or self._active_waits.get(self._training_thread_id)

    def wait(self, waits: Waits, round: int, nccl: bool = False) -> None:
        """Wait for torch.distributed work handles in order, and raise :class:`PeerLost` if one fails.

        Set ``nccl`` for NCCL handles. They are waited for without a timeout, since one would block the CPU.
        """
        for peers, work in waits:
            with record_function("hf_decentral: wait"), self.translate_errors(peers, round):
                if self._enforces_deadline and not nccl:
                    work.wait(
                        timedelta(
                            seconds=min(self._deadline_seconds, self._get_seconds_to_shortened_deadline())
                        )
                    )
                else:
                    work.wait()

    def wait_for_background_job[T](self, get_result: Callable[..., T], other_workers: tuple[int, ...]) -> T:
        """Wait for a background job and return its result.

        The job's own communication times out by itself, so this wait has no timeout unless
        :meth:`shorten_deadline` has set one.
        """
        self._check_not_forked()
        start_time = time.perf_counter()
        if threading.get_ident() == self._training_thread_id:
            self._job_wait_began = start_time
        try:
            # The wait polls, since another thread may shorten the deadline meanwhile.
            while self._get_seconds_to_shortened_deadline() > _POLL_SECONDS:
                with suppress(TimeoutError):
                    return get_result(_POLL_SECONDS)
            return get_result(self._get_seconds_to_shortened_deadline())
        except TimeoutError as error:
            _, round, peers = min(list(self._active_waits.values()), default=(start_time, -1, other_workers))
            raise self._notes.make_peer_lost_error(peers, round, "this process ends") from error
        finally:
            self._job_wait_began = None
            self._add_wait_time(start_time)

    def time_cuda_stream_wait[T](self, wait: Callable[[], T]) -> T:
        """Call a function that makes the current CUDA stream wait, and time that wait on the GPU."""
        before = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        after = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        before.record()
        self._open_stream_wait = before
        seconds_before = self._waited_seconds
        result = wait()
        # The CPU's waiting time is discarded, since the GPU may have computed while this thread was blocked.
        self._waited_seconds = seconds_before
        after.record()
        self._stream_wait_events.append((before, after))
        self._add_seconds_of_finished_cuda_waits()
        return result

    def _add_seconds_of_finished_cuda_waits(self) -> None:
        while self._stream_wait_events and self._stream_wait_events[0][1].query():
            before, after = self._stream_wait_events.popleft()
            self._waited_seconds += before.elapsed_time(after) / 1000

    def shorten_deadline(self, seconds: float) -> None:
        """Make current and future waits for other workers time out ``seconds`` from now."""
        self._shortened_deadline = time.perf_counter() + seconds

    def _get_seconds_to_shortened_deadline(self) -> float:
        # The result stays positive, since gloo reads a timeout of 0 as no timeout.
        return max(0.001, self._shortened_deadline - time.perf_counter())

    def _check_not_forked(self) -> None:
        # A forked child cannot communicate: it lacks the sending threads, and the connections are its
        # parent's.
        if os.getpid() != self._pid:
            raise LaunchError(
                f"this process is a fork of process {self._pid} and asked for an exchange between workers",
                "only the process that joined the run exchanges anything",
                "train, evaluate and save in the parent, and end the child by os._exit()",
            )

    @contextmanager
    def translate_errors(self, peers: tuple[int, ...], round: int) -> Iterator[None]:
        """Return a context that times a wait for ``peers`` and turns a connection error into a
        :class:`PeerLost`; ``round`` is the gossip round's number, or -1 for a collective call.
        """
        self._check_not_forked()
        start_time = time.perf_counter()
        self._active_waits[threading.get_ident()] = start_time, round, peers
        try:
            yield
        except RuntimeError as error:
            if not is_connection_error(error):
                raise
            waited = time.perf_counter() - start_time
            cause = (
                f"waited {waited:.1f} s of {self._deadline_seconds:g} s; {summarize_distributed_error(error)}"
            )
            self._notes.post_waiting_status(round, peers)
            raise self._notes.make_peer_lost_error(peers, round, cause) from error
        finally:
            self._active_waits.pop(threading.get_ident(), None)
            self._add_wait_time(start_time)

    def _add_wait_time(self, start_time: float) -> None:
        """Count the time since ``start_time`` as waiting, unless this is a background thread."""
        if threading.get_ident() == self._training_thread_id:
            self._waited_seconds += time.perf_counter() - start_time


def _report_long_waits_until_closed(
    waiter_ref: weakref.ref[DeadlineWaiter], every_seconds: float, closed: SimpleQueue[None]
) -> None:
    while True:
        with suppress(Empty):
            return closed.get(timeout=every_seconds)
        waiter = waiter_ref()
        if waiter is None:
            return None
        waiter.report_long_wait()
        # A strong reference would keep the waiter alive as long as this thread.
        del waiter
