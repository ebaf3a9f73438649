"""Run work overlapped with compute: on a thread for CPU tensors, on a side stream for CUDA tensors."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import cache
from itertools import cycle
from queue import SimpleQueue
from typing import Any

import torch
import torch.distributed as dist

_Jobs = SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]
_CLOSE_SECONDS = 1.0
# Side streams that wait in get_future(). With two, a hook prepares a bucket while the last one is in flight.
_future_lanes = cycle((-6, -7))
_COPY_LANE = -1
_IDLE_LANE = -8  # -2 to -5 copy offloaded residuals, and so may wait for NCCL
# torch deals out 32 streams of each priority in rotation, so a "new" one may be NCCL's. NCCL takes priority 0
# or the highest, and FSDP2 takes -1.
_STREAM_PRIORITY = -2


class BackgroundThread:
    """A thread that runs jobs in order.

    It is a daemon thread, so that a job that is blocked on the network cannot keep a failed process from
    exiting.
    """

    def __init__(self) -> None:
        self._queue: _Jobs = SimpleQueue()
        self._thread: threading.Thread | None = None

    def submit[T](self, work: Callable[[], T]) -> Callable[..., T]:
        """Queue a job, and return a function that waits for it like :meth:`Future.result`.

        A job that this thread itself submits runs at once, since waiting for it in the queue would deadlock.
        """
        if threading.current_thread() is self._thread:
            result = work()
            return lambda timeout=None: result
        if self._thread is None:
            self._thread = threading.Thread(
                target=_run_jobs, args=(self._queue,), name="hf_decentral exchange", daemon=True
            )
            # Garbage collection stops the thread, but the exit does not, since the last exchanges still need
            # it.
            weakref.finalize(self, self._queue.put, None).atexit = False
            self._thread.start()
        future: Future[T] = Future()
        self._queue.put((future, work))
        return future.result

    def submit_for[T](
        self, like: torch.Tensor | None, work: Callable[[], T], lane: int | None = None
    ) -> Callable[..., T]:
        """Queue a job that computes on the device of ``like``, and may block.

        On a GPU it runs on the side stream ``lane``, once the current stream's kernels are done. It ends when
        its own are, so any stream may use its results.
        """
        if like is None or not like.is_cuda:
            return self.submit(work)
        device = like.device
        inputs_ready = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
        done = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
        inputs_ready.record(torch.cuda.current_stream(device))

        def run() -> T:
            torch.cuda.set_device(device)
            # The thread waits rather than the stream, since wait_event() would hold back other threads' jobs
            # on it.
            inputs_ready.synchronize()
            with torch.cuda.stream(_get_stream(device.index, lane)):
                try:
                    return work()
                finally:
                    done.record()
                    done.synchronize()

        return self.submit(run)

    def close(self) -> None:
        """Stop the thread once its queued jobs are done, as garbage collection also does. A later job starts
        a new thread.
        """
        self._queue.put(None)
        thread = self._thread
        self._thread = None
        self._queue = SimpleQueue()
        if thread is not None and thread is not threading.current_thread():
            # The join has a timeout, since the thread may be waiting for a lost worker.
            thread.join(_CLOSE_SECONDS)


def _run_jobs(queue: _Jobs) -> None:
    while (job := queue.get()) is not None:
        future, work = job
        try:
            with torch.no_grad():
                future.set_result(work())
        except BaseException as error:
            future.set_exception(error)
        del job, future, work  # an idle thread must keep nothing alive


def has_one_core() -> bool:
    """Return whether this thread may use only one core, which a background thread would have to share."""
    return hasattr(os, "sched_getaffinity") and len(os.sched_getaffinity(0)) == 1


def run_in_this_thread[T](work: Callable[[], T]) -> Callable[..., T]:
    """Run a CPU job now, but as a background thread would: without autocast, and keeping an error for the
    returned function.
    """
    future: Future[T] = Future()
    try:
        with torch.no_grad(), torch.autocast("cpu", enabled=False):
            future.set_result(work())
    except Exception as error:
        future.set_exception(error)
    return future.result


@cache
def _get_stream(device: int, lane: int | None) -> torch.cuda.Stream:
    return torch.cuda.Stream(device, _STREAM_PRIORITY)  # type: ignore[no-untyped-call]


def get_side_stream(device: torch.device, lane: int = 0) -> torch.cuda.Stream:
    """Return a CUDA side stream; by default that on which fault-tolerant training communicates."""
    return _get_stream(device.index or 0, lane)


def get_copy_stream(device: torch.device) -> torch.cuda.Stream:
    """Return the CUDA side stream that only copies what gloo has received to the GPU."""
    return _get_stream(device.index or 0, _COPY_LANE)


def use_idle_stream(device: torch.device) -> AbstractContextManager[object]:
    """Return a context whose work does not queue behind NCCL, which may be waiting for a lost or busy worker.

    CUDA loads a kernel at its first launch, and that waits for NCCL too. So launch only known kernels here.
    """
    return torch.cuda.stream(_get_stream(device.index or 0, _IDLE_LANE))


def is_on_gossip_stream() -> bool:
    """Return whether the current CUDA stream is the side stream on which gossip communicates."""
    return bool(torch.cuda.current_stream() == _get_stream(torch.cuda.current_device(), None))


def run_on_side_stream[T](work: Callable[[], T], lane: int | None = None) -> Callable[[], T]:
    """Queue a function's kernels and NCCL calls on a side stream, after those of the current stream.

    Args:
        lane: the index of the side stream to use; None selects the stream on which gossip communicates.

    Returns:
        A function that makes its caller's stream wait for the work and returns the result.
    """
    stream = _get_stream(torch.cuda.current_device(), lane)
    origin = torch.cuda.current_stream()
    stream.wait_stream(origin)
    done = torch.cuda.Event()  # type: ignore[no-untyped-call]
    with torch.cuda.stream(stream):
        result = work()
        done.record(stream)

    def wait() -> T:
        torch.cuda.current_stream().wait_event(done)  # not for work that was queued later
        if_dropped.detach()
        return result

    # Otherwise the tensors of an optimizer that is dropped would be reused while the work still runs.
    if_dropped = weakref.finalize(wait, origin.wait_event, done)
    if_dropped.atexit = False
    return wait


def start_without_stalling[T](start: Callable[[], T], tensor: torch.Tensor) -> T:
    """Call a function that starts collectives on ``tensor`` and returns their future, on a side stream.

    In torch 2.15, NCCL's ``get_future()`` makes the calling stream wait for the collective, so the backward
    pass would overlap with nothing. In every release, waiting for the future orders the waiter's stream.
    """
    if not tensor.is_cuda:
        return start()
    stream = get_side_stream(tensor.device, next(_future_lanes))
    stream.wait_stream(torch.cuda.current_stream(tensor.device))
    tensor.record_stream(stream)
    with torch.cuda.stream(stream):
        return start()


def start_all_reduce(tensor: torch.Tensor, group: Any) -> torch.futures.Future[list[torch.Tensor]]:
    """Start summing a tensor over a group in place, overlapped with compute, and return its future."""
    return start_without_stalling(
        lambda: dist.all_reduce(tensor, group=group, async_op=True).get_future(), tensor
    )
