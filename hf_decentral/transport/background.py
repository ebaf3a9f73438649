"""Where work runs behind the computing: one thread for a process, or one stream for an accelerator."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache
from queue import SimpleQueue
from typing import Any, TypeVar

import torch

T = TypeVar("T")
_Jobs = SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]
_CLOSE_SECONDS = 1.0


class Background:
    """One thread that does what it is given in order. It is a daemon: a process that ends on an error must
    not stay until the deadline of a wait."""

    def __init__(self) -> None:
        self._queue: _Jobs = SimpleQueue()
        self._thread: threading.Thread | None = None

    def begin(self, work: Callable[[], T]) -> Callable[..., T]:
        """Queue some work; the returned function waits for its result or raises its error, and takes the
        seconds of the longest wait, as :meth:`Future.result` does.

        Work that is begun by work of this thread is done at once, since nothing queued after it could be.
        """
        if threading.current_thread() is self._thread:
            result = work()
            return lambda timeout=None: result
        if self._thread is None:
            self._thread = threading.Thread(
                target=_run, args=(self._queue,), name="hf_decentral exchange", daemon=True
            )
            # Not at exit, where the last exchanges still need the thread.
            weakref.finalize(self, self._queue.put, None).atexit = False
            self._thread.start()
        future: Future[T] = Future()
        self._queue.put((future, work))
        return future.result

    def close(self) -> None:
        """End the thread after the queued work, as garbage collection does. Later work starts a new one."""
        self._queue.put(None)
        thread, self._thread, self._queue = self._thread, None, SimpleQueue()
        if thread is not None and thread is not threading.current_thread():
            thread.join(_CLOSE_SECONDS)  # it may be waiting for a lost worker


def _run(queue: _Jobs) -> None:
    while (job := queue.get()) is not None:
        future, work = job
        try:
            with torch.no_grad():
                future.set_result(work())
        except BaseException as error:
            future.set_exception(error)
        del job, future, work  # an idle thread must keep nothing alive


@cache
def _stream(device: int, lane: int | None) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


def side_stream(device: torch.device) -> torch.cuda.Stream:
    """Return the stream on which a GPU exchanges with the hosts of a lighthouse."""
    return _stream(device.index or 0, 0)


def on_gossip_stream() -> bool:
    """Return whether the current CUDA stream is gossip's side stream."""
    return bool(torch.cuda.current_stream() == _stream(torch.cuda.current_device(), None))


def on_stream(work: Callable[[], T], lane: int | None = None) -> Callable[[], T]:
    """Queue the kernels and NCCL calls of some work on a side stream, after those of the current stream.

    Args:
        lane: each number has its own stream; None is gossip's.

    Returns:
        A function that makes its caller's stream wait for the work and returns the result. The host goes on.
    """
    stream = _stream(torch.cuda.current_device(), lane)
    stream.wait_stream(torch.cuda.current_stream())
    done = torch.cuda.Event()  # type: ignore[no-untyped-call]
    with torch.cuda.stream(stream):
        result = work()
        done.record(stream)

    def wait() -> T:
        torch.cuda.current_stream().wait_event(done)  # not for what was queued behind it since
        return result

    return wait
