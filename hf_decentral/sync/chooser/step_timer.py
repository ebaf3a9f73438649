"""Time a run's first steps, for ``method="auto"`` and ``topology="auto"``."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.tiles import GradientChunk
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync

_MARKS = 16  # clock readings in a backward pass, each of which waits for the device


class TimedStep(NamedTuple):
    """A step's computing, in seconds since the last mean and without the waits for this one.

    Attributes:
        seconds: the time until its mean.
        ready: the time at which each gradient was ready, by name.
        other_waits: the part of ``seconds`` in other collectives, as for token counts and DDP's buffers.
        script_waits: the part of ``other_waits`` in the script's own collectives, which every method keeps.
    """

    seconds: float
    ready: Mapping[str, float]
    other_waits: float = 0.0
    script_waits: float = 0.0

    def scaled(self, factor: float) -> TimedStep:
        """Return a step that takes ``factor`` times as long."""
        ready = {name: factor * at for name, at in self.ready.items()}
        return TimedStep(factor * self.seconds, ready, factor * self.other_waits, factor * self.script_waits)

    def list_arrivals(self, chunks: Iterable[GradientChunk]) -> list[tuple[float, float]]:
        """Return the times at which chunks are complete, each with their share of all elements."""
        counts: Counter[float] = Counter()
        for chunk in chunks:
            at = max(self.ready.get(part.name, self.seconds) for part in chunk.parts)
            counts[at] += math.prod(chunk.shape)
        return [(at, counts[at] / counts.total()) for at in sorted(counts)]


class StepTimer:
    """Times the steps after the first, which warms up.

    Args:
        get_waited_seconds: returns the waits so far for the gradients' mean.
        get_other_waits: returns those for all other collectives.

    Attributes:
        count: the number of timed steps, including forgotten ones.
        dtypes: those of the gradients.
    """

    def __init__(
        self, get_waited_seconds: Callable[[], float] = float, get_other_waits: Callable[[], float] = float
    ) -> None:
        self.steps: list[TimedStep] = []
        self.count = 0
        self.dtypes: set[torch.dtype] = set()
        self._get_waited_seconds = get_waited_seconds
        self._get_other_waits = get_other_waits
        self._waits_at_update: float | None = None
        self._other_waits = 0.0
        self._script_waits_at_update = 0.0
        self._script_waits = 0.0
        self._began = 0.0
        self._numel = 0
        self._last_numel = 0
        self._unmarked: Counter[str] = Counter()  # elements by gradient
        self._ready: dict[str, float] = {}

    def record_optimizer_step(self) -> None:
        """Note that the waits for the last mean are over."""
        self._waits_at_update = self._get_other_waits()
        self._script_waits_at_update = script_collectives.seconds

    def record_gradients(self, gradients: Mapping[str, Tensor]) -> None:
        """Note that these gradients are ready."""
        if self._waits_at_update is not None:
            self._other_waits = self._get_other_waits() - self._waits_at_update
            self._script_waits = script_collectives.seconds - self._script_waits_at_update
            self._waits_at_update = None
        self.dtypes.update(gradient.dtype for gradient in gradients.values())
        self._unmarked.update({name: gradient.numel() for name, gradient in gradients.items()})
        if self._last_numel and self._unmarked.total() * _MARKS >= self._last_numel:
            self._mark(next(iter(gradients.values())).device)

    @contextmanager
    def pause(self, device: torch.device) -> Iterator[None]:
        """Return the context of a wait at the end of a step that ``get_waited_seconds`` does not count."""
        before = self._mark(device)
        yield
        self._began += self._mark(device) - before

    def finish_step(self, device: torch.device) -> None:
        """End a step, and begin the next."""
        seconds = self._mark(device)
        if self._last_numel:
            self.steps.append(TimedStep(seconds, self._ready, self._other_waits, self._script_waits))
            self.count += 1
        self._began += seconds
        self._last_numel = max(1, self._numel)
        self._numel = 0
        self._ready = {}
        self._other_waits = 0.0
        self._script_waits = 0.0

    def estimate_average_step(self, costs: Sequence[float]) -> TimedStep:
        """Return the step at the lower quartile, since others may compile, evaluate or save.

        Args:
            costs: the relative cost of each step, the latest first, to scale it to an average one.
        """
        steps = [step.scaled(1 / cost) for step, cost in zip(reversed(self.steps), costs, strict=False)]
        steps = sorted(steps or self.steps, key=lambda step: step.seconds)
        return steps[(len(steps) - 1) // 4]

    def _mark(self, device: torch.device) -> float:
        now = read_clock_after_device_sync(device) - self._get_waited_seconds() - self._began
        self._ready |= dict.fromkeys(self._unmarked, now)
        self._numel += self._unmarked.total()
        self._unmarked.clear()
        return now
