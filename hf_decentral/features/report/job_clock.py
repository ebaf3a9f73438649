"""Split one worker's time into the parts of a job, such as computing, waiting and evaluations."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from operator import sub

import torch

from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync

OUTSIDE_STEPS = ("evaluation", "checkpoints", "start")
_RECENT_STEPS = 8
# A sampled step waits for the GPU. The period is a prime, so that it does not coincide with the script's.
_FIRST_SAMPLES = 20
_SAMPLE_EVERY = 17


class JobTimes(dict[str, float]):
    """The seconds of some steps or of a whole job, by part."""

    def __missing__(self, part: str) -> float:
        return 0.0

    @property
    def total(self) -> float:
        """The seconds of all parts."""
        return sum(self.values())

    @classmethod
    def add_up(cls, summands: Iterable[JobTimes]) -> JobTimes:
        """Return the sum of any number of times."""
        total = cls()
        for times in summands:
            for part, seconds in times.items():
                total[part] += seconds
        return total


class JobClock:
    """Times the parts of a job, from the moment ``began`` on. It never communicates.

    Args:
        read_waits: returns the seconds so far in this package's collectives, and in the script's.

    Attributes:
        recent: the last steps since the run has chosen how to synchronize, without what is outside steps.
        first_passes: for recent sampled steps, the seconds before their first backward pass, and in it.
    """

    def __init__(self, began: float, device: torch.device, read_waits: Callable[[], Sequence[float]]) -> None:
        self._device = device
        self._read_waits = read_waits
        self._last = (began, *read_waits())
        self._part = "forward"
        self._job = JobTimes()  # all but the step in progress
        self._step = JobTimes()
        self._has_seen_backward = False  # in that step
        self.steps = 0
        self.first_passes: deque[tuple[float, float]] = deque(maxlen=_RECENT_STEPS)
        self.recent: deque[JobTimes] = deque(maxlen=_RECENT_STEPS)

    @property
    def _is_sampling(self) -> bool:
        return self._device.type == "cpu" or self.steps < _FIRST_SAMPLES or self.steps % _SAMPLE_EVERY == 0

    @contextmanager
    def time_part(self, part: str) -> Iterator[None]:
        """Count the time inside the context as ``part``."""
        self.end_lap()
        outer = self._part
        self._part = self._part if self._part in OUTSIDE_STEPS else part
        try:
            yield
            self.end_lap()  # not after an error, when a GPU may never finish
        finally:
            self._part = outer

    def end_lap(self, part: str = "") -> None:
        """Count the time since the last lap as ``part``, by default that of the surrounding context."""
        clock = read_clock_after_device_sync(self._device) if self._is_sampling else time.perf_counter()
        now = (clock, *self._read_waits())
        seconds, waited, collectives = map(sub, now, self._last)
        self._last = now
        part = part or self._part
        if part in OUTSIDE_STEPS:
            self._job[part] += seconds
            return

        busy = seconds - waited - collectives
        if part == "backward" and not self._has_seen_backward:
            self._has_seen_backward = True
            if self.steps and self._is_sampling:
                self.first_passes.append((self._step["computing"] + self._step["exchange"], busy))
        self._step["waiting"] += waited
        self._step["collectives"] += collectives
        self._step["exchange" if part == "exchange" else "computing"] += busy

    def end_step(self, has_new_method: bool) -> float:
        """End a step after its last lap, and return its seconds.

        Args:
            has_new_method: whether the run chose its format or topology in this step.
        """
        step = self._step
        self._job = JobTimes.add_up((self._job, step))
        self.recent.append(step)
        if has_new_method:
            self.recent.clear()
        self._step = JobTimes()
        self._has_seen_backward = False
        self.steps += 1
        self.end_lap("optimizer")  # a sampled step begins with an idle GPU
        return step.total

    def read_job_times(self) -> JobTimes:
        """Return the times of the whole job until now."""
        self.end_lap()
        times = JobTimes.add_up((self._job, self._step))
        # After the last step, gossip brings the workers' weights together. No step has that cost.
        times["last_wait"] = self._step["waiting"]
        times["waiting"] = self._job["waiting"]
        return times
