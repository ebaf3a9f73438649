"""Measure how long a worker on a CPU sleeps, and how long other processes keep it from its core."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

IDLE = "idle_seconds"
DISTURBED = "disturbed_seconds"
# Linux counts a thread's nanoseconds on a core, and then those in which it was ready but had none.
_SCHEDULER_COUNTERS = Path("/proc/thread-self/schedstat")


class _Clocks(NamedTuple):
    """The seconds that this thread has slept, and that it has waited for other processes to leave a core."""

    idle: float
    disturbed: float


def _read_clocks() -> _Clocks | None:
    """Return this thread's clocks, which start at any value; None if the system does not count the waits."""
    try:
        queued = int(_SCHEDULER_COUNTERS.read_bytes().split()[1]) / 1e9
    except (OSError, ValueError, IndexError):
        return None
    running = time.thread_time()
    # This worker's other threads, such as gloo's, may share its core. Waiting for them is no disturbance.
    other_threads = time.process_time() - running
    return _Clocks(time.perf_counter() - running - queued, queued - other_threads)


class CoreUsage:
    """Adds up the training thread's clocks over the timed steps.

    On a CPU that thread sleeps only while it waits for communication or data, so its idle time shows the
    wait of torch's DDP too, which DDP does not measure. Beside a GPU it says nothing, and is not measured.

    Attributes:
        disturbed: this worker's disturbed seconds since its start or resume.
    """

    def __init__(self, is_on_cpu: bool) -> None:
        self._began = _read_clocks() if is_on_cpu else None
        self.restore({})

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Continue counting from a checkpoint's totals. If it lacks ours, no share of its time is known."""
        self._is_known = IDLE in saved or not saved.get("seconds")
        self._idle = saved.get(IDLE, 0.0)
        self._restored = saved.get(DISTURBED, 0.0)
        self.disturbed = self._most_disturbed = 0.0

    def start(self) -> None:
        """Start the clocks."""
        if self._began is not None:
            self._began = _read_clocks()

    def update(self) -> None:
        """Add the time since the start or the last update to the totals."""
        began = self._began
        self.start()
        if began is not None and self._began is not None:
            self._idle += self._began.idle - began.idle
            self.disturbed += self._began.disturbed - began.disturbed

    def take_maximum(self, disturbed: Sequence[float]) -> None:
        """Note the disturbed seconds of all workers. One slow worker delays the others."""
        self._most_disturbed = max(0.0, *disturbed)

    def get_totals(self) -> dict[str, float]:
        """Return this worker's idle seconds and the most disturbed worker's; nothing if they are unknown."""
        if self._began is None or not self._is_known:
            return {}
        disturbed = self._restored + max(self.disturbed, self._most_disturbed)
        return {IDLE: max(0.0, self._idle), DISTURBED: disturbed}
