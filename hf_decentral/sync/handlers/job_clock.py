"""Split one worker's time into the parts of a job, and estimate how long its machine would take alone.

Alone, the machine would compute the same global batch by more gradient accumulation. So the passes and their
data loading grow with the rows, waits and exchanges fall away, and all else takes as long as it does here.
"""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from operator import sub
from statistics import median
from typing import NamedTuple

import torch

from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync

OUTSIDE_STEPS = ("evaluation", "checkpoints", "start")
_RECENT_STEPS = 8
# A sampled step waits for the GPU. The period is a prime, so that it does not coincide with the script's.
_FIRST_SAMPLES = 20
_SAMPLE_EVERY = 17
_PAUSE = 4  # passes that take this many times as long as usual have done something else, such as compile


class JobTimes(NamedTuple):
    """The seconds of some steps or of a whole job by part, in this run and on this machine alone."""

    spent: defaultdict[str, float]
    alone: defaultdict[str, float]

    @property
    def speedup(self) -> float:
        """How many times as fast as this machine alone the run is."""
        return sum(self.alone.values()) / sum(self.spent.values())

    @classmethod
    def add_up(cls, *summands: JobTimes) -> JobTimes:
        """Return the sum of any number of times."""
        total = cls(defaultdict(float), defaultdict(float))
        for times in summands:
            for part, seconds in times.spent.items():
                total.spent[part] += seconds
                total.alone[part] += times.alone[part]
        return total

    def scaled(self, factor: float) -> JobTimes:
        """Return these times multiplied by a factor."""
        spent, alone = ({part: factor * seconds for part, seconds in own.items()} for own in self)
        return JobTimes(defaultdict(float, spent), defaultdict(float, alone))


class Lap(NamedTuple):
    """A stretch of computing. For ``preempted`` of its seconds, other threads had the processor."""

    part: str
    seconds: float
    preempted: float = 0.0


class JobClock:
    """Times the parts of a job, from the moment ``began`` on. It never communicates.

    Args:
        read_waits: returns the seconds so far in this package's collectives, and in the script's.

    Attributes:
        recent: the last steps since the run has chosen how to synchronize, without what is outside steps.
        latest: the last step, even if it warmed up or chose.
        first_passes: for recent sampled steps, the seconds before their first backward pass, and in it.
    """

    def __init__(self, began: float, device: torch.device, read_waits: Callable[[], Sequence[float]]) -> None:
        self._device = device
        self._read_waits = read_waits
        self._last = (began, 0.0, *read_waits())
        self._part = "forward"
        self._laps = list[Lap]()
        self._job = JobTimes.add_up()  # until the end of the last step, and without the first
        self._first_step = JobTimes.add_up()
        self._outside = JobTimes.add_up()  # since the last step
        self._step = JobTimes.add_up()
        self._passes: deque[float] = deque(maxlen=_RECENT_STEPS)
        self._unit_seconds = 0.0  # of this machine's passes alone, for one unit of a step's size
        self._first_taken_over = self._last_share = 0.0  # in those units
        self._has_tokens = False
        self._slowed_seconds = 0.0  # by which the exchange prolongs a step's passes
        self.steps = 0
        self.latest = self._step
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
        now = (clock, _read_preempted_seconds() if self._device.type == "cpu" else 0.0, *self._read_waits())
        seconds, preempted, waited, collectives = map(sub, now, self._last)
        self._last = now
        part = part or self._part
        busy = seconds - waited - collectives
        if part in OUTSIDE_STEPS:
            self._outside.spent[part] += seconds
            self._outside.alone[part] += 0.0 if part == "start" else max(0.0, busy)
            return
        self._step.spent["waiting"] += waited
        self._step.spent["collectives"] += collectives
        self._step.spent["exchange" if part == "exchange" else "computing"] += busy
        self._laps.append(Lap(part, max(0.0, busy), preempted))

    def end_evaluation_lap(self, alone_seconds: float) -> None:
        """End a lap of evaluation whose time on this machine alone is known."""
        before = self._outside.alone["evaluation"]
        self.end_lap("evaluation")
        self._outside.alone["evaluation"] = before + alone_seconds

    def end_step(self, scale: float, sizes: Sequence[float], has_chosen: bool, tokens: int = 0) -> None:
        """End a step, after its last lap.

        Args:
            scale: how many times its passes this worker would compute if its machine were alone.
            sizes: the relative costs of those passes; empty if they are equal.
            has_chosen: whether the run chose its format or topology in this step.
            tokens: the padded tokens of the script's micro-batches; 0 if all steps have one size.
        """
        (spent, alone) = self._step
        size = tokens or 1
        if bool(tokens) != self._has_tokens:  # the unit changes
            self._has_tokens = bool(tokens)
            self._unit_seconds = self._unit_seconds / size
            self._first_taken_over = size * self._first_taken_over
            self._last_share = size * self._last_share
            self._passes.clear()
        share = size / scale
        if has_chosen and self.recent:  # it has measured, and perhaps compiled a quantizer
            longer = self._unit_seconds * (share - self._last_share)
            usual = max(0.0, self.recent[-1].spent["computing"] + longer) + self._slowed_seconds
            spent["start"] = max(0.0, spent["computing"] - usual)
            spent["computing"] -= spent["start"]
        elif self.steps and self._is_sampling:
            measured, undisturbed = estimate_pass_seconds(self._laps, sizes)
            self._passes.append(undisturbed / share)
            self._record_first_pass()
            if self._passes[-1] <= _PAUSE * median(self._passes):
                self._unit_seconds = self._passes[-1]
                self._slowed_seconds = measured - undisturbed
        spent["computing"] -= self._slowed_seconds
        spent["exchange"] += self._slowed_seconds
        if self.steps == 0:  # it warms up, and so is no sample
            self._first_taken_over = size - share
        elif self.steps == 1:
            self._first_step.alone["computing"] += self._unit_seconds * self._first_taken_over
        alone["computing"] = spent["computing"] + self._unit_seconds * (size - share)
        self._last_share = share
        self.latest = self._step
        self.recent.append(self._step)
        if has_chosen:
            self.recent.clear()
        if self.steps:
            self._job = JobTimes.add_up(self._job, self._outside, self._step)
        else:
            self._first_step = JobTimes.add_up(self._outside, self._step)
        self._outside = JobTimes.add_up()
        self._step = JobTimes.add_up()
        self._laps = []
        self.steps += 1
        self.end_lap("optimizer")  # a sampled step begins with an idle GPU

    def _record_first_pass(self) -> None:
        before = 0.0
        for lap in self._laps:
            if lap.part.endswith("backward"):
                self.first_passes.append((before, lap.seconds))
                return
            before += lap.seconds

    def read_job_times(self) -> JobTimes:
        """Return the times of the whole job until now."""
        self.end_lap()
        self._step.alone["computing"] = self._step.spent["computing"]
        times = JobTimes.add_up(self._first_step, self._job, self._outside, self._step)
        # After the last step, gossip brings the workers' weights together. No step has that cost.
        times.spent["last_wait"] = self._step.spent["waiting"]
        times.spent["waiting"] = self._first_step.spent["waiting"] + self._job.spent["waiting"]
        return times

    def read_mean_step(self) -> JobTimes:
        """Return the mean of the steps after the first, with the evaluations and checkpoints between them."""
        return self._job.scaled(1 / max(1, self.steps - 1))


def estimate_pass_seconds(laps: Sequence[Lap], sizes: Sequence[float] = ()) -> tuple[float, float]:
    """Return how long a step's passes took, and how long they would take beside no exchange.

    The quantizer and ssh take the processor from the passes that they overlap.
    """
    backward = [lap for lap in laps if lap.part.endswith("backward")]
    # Callbacks and the scheduler precede the log, and clipping follows the last backward pass.
    first = max((k for k, lap in enumerate(laps) if lap.part == "logging"), default=0)
    last = max((k for k, lap in enumerate(laps) if lap.part.endswith("backward")), default=len(laps))
    forward = [lap for lap in laps[first:last] if lap.part == "forward"]
    measured = sum(lap.seconds for lap in forward + backward)
    if {lap.part for lap in backward[:-1]} == {"local backward"}:
        sizes = sizes if len(sizes) == len(backward) else [1.0] * len(backward)
        usual = sum(lap.seconds for lap in backward[:-1]) / sum(sizes[:-1])
        return measured, measured - max(0.0, backward[-1].seconds - usual * sizes[-1])
    # No backward pass is undisturbed. Other programs, which would also run alone, slow both halves alike.
    halves = [(sum(x.seconds for x in half), sum(x.preempted for x in half)) for half in (forward, backward)]
    slowdown = min(whole / (whole - lost) if whole > lost else 1.0 for whole, lost in halves)
    return measured, slowdown * sum(max(0.0, whole - lost) for whole, lost in halves)


def _read_preempted_seconds() -> float:
    """Return how long this thread has waited for a processor so far; 0 outside Linux."""
    with suppress(OSError, ValueError, IndexError, AttributeError):
        statistics = os.pread(_open_scheduler_statistics(threading.get_native_id()), 128, 0)
        return int(statistics.split()[1]) / 1e9
    return 0.0


@cache
def _open_scheduler_statistics(thread_id: int) -> int:
    """Return a descriptor that stays open, since a step reads it nine times and opening is the slow part."""
    return os.open("/proc/thread-self/schedstat", os.O_RDONLY)
