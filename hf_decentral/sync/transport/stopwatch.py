"""Add up waits without making the host wait for a GPU."""

from __future__ import annotations

import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Protocol

import torch

DEVICES_WITH_STREAMS = ("cuda", "xpu", "npu")
wait_wrappers: list[Callable[[Callable[[], object]], Callable[[], object]]] = []
"""Wrap each wait for the link in the middle of backward, for timers that must leave it out."""


class StepTimer(Protocol):
    """Times a run's steps."""

    def pause(self) -> AbstractContextManager[None]:
        """Return a context that counts towards no step."""


step_timers: weakref.WeakSet[StepTimer] = weakref.WeakSet()


@contextmanager
def pause_step_timers() -> Iterator[None]:
    """Return the context of what is no part of a step, such as an evaluation."""
    with ExitStack() as pauses:
        for timer in list(step_timers):
            pauses.enter_context(timer.pause())
        yield


class Stopwatch:
    """Adds up measured durations, by the host's clock or, if ``on_gpu`` is set, by CUDA events on the current
    stream.
    """

    def __init__(self) -> None:
        self.on_gpu = False
        self._seconds = 0.0
        self._gpu_intervals: deque[tuple[Any, Any]] = deque()

    @property
    def seconds(self) -> float:
        """Total seconds measured; an interval on the GPU counts once it has finished."""
        self._add_finished_gpu_intervals()
        return self._seconds

    @property
    def is_complete(self) -> bool:
        """Whether :attr:`seconds` includes every interval so far."""
        self._add_finished_gpu_intervals()
        return not self._gpu_intervals

    def _add_finished_gpu_intervals(self) -> None:
        while self._gpu_intervals and self._gpu_intervals[0][1].query():
            began, ended = self._gpu_intervals.popleft()
            self._seconds += began.elapsed_time(ended) / 1000

    def record_timestamp(self) -> Any:
        """Return a timestamp for :meth:`add_time_since`: the host's clock, or a recorded CUDA event."""
        if not self.on_gpu:
            return time.perf_counter()
        event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record()
        return event

    def add_time_since(self, began: Any) -> None:
        """Add the time since ``began``, a timestamp from :meth:`record_timestamp`, to the total."""
        if self.on_gpu:
            self._gpu_intervals.append((began, self.record_timestamp()))
            self._add_finished_gpu_intervals()
        else:
            self._seconds += self.record_timestamp() - began

    @contextmanager
    def time_block(self) -> Iterator[None]:
        """Return a context whose duration is added to the total."""
        began = self.record_timestamp()
        yield
        self.add_time_since(began)


def read_clock_after_device_sync(device: torch.device) -> float:
    """Return the host's clock in seconds, once the device's current stream has finished its work.

    Other streams are not synchronized, so background communication keeps running as it does in training.
    """
    if device.type in DEVICES_WITH_STREAMS:
        torch.get_device_module(device).current_stream(device).synchronize()
    elif device.type != "cpu":
        torch.accelerator.synchronize(device)
    return time.perf_counter()
