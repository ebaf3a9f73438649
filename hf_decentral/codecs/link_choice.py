"""Choose the most exact gradient format that the link can send during backward, from a run's first steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from time import perf_counter

import torch
from torch import Tensor

from hf_decentral.codecs.tiles import FinishedStep, TileFormat

_TIMED_STEPS = 4  # the fastest counts, since others may compile, evaluate or save
_HIDING_SHARE = 0.5  # of a step's computing: backward, from the first finished chunk on
_LARGEST_PROBE = 4 << 20  # bytes


class LinkChooser:
    """Times a few steps and the link, and then names the same format on all workers.

    Args:
        formats: the candidates by name, the most exact first. The last is taken if none fits.
        clock: returns the time in seconds.
    """

    def __init__(self, formats: Mapping[str, TileFormat], clock: Callable[[], float] = perf_counter) -> None:
        self._formats, self._clock = formats, clock
        self._last_end: float | None = None
        self._computing: list[float] = []

    def __call__(self, step: FinishedStep) -> str | None:
        """Record a step, and return the choice once enough are known. Collective."""
        torch.zeros(1, device=step.device).item()  # waits for the device's queue
        began, self._last_end = self._last_end, self._clock()
        if began is not None:
            self._computing.append(self._last_end - began - step.waited_seconds)
        if len(self._computing) < _TIMED_STEPS:
            return None
        copies = 2 * (step.hosts - 1) / step.hosts
        sent = [copies * step.count_bits(fmt) / 8 for fmt in self._formats.values()]
        by_worker = _gather_numbers(step, [min(self._computing), *sent])
        computing, *sent = by_worker.amax(0).tolist()
        per_byte = self._measure_seconds_per_byte(step, min(sent[0], _LARGEST_PROBE), len(by_worker))
        sizes = dict(zip(self._formats, sent, strict=True))
        fitting = (name for name, size in sizes.items() if size * per_byte <= _HIDING_SHARE * computing)
        return next(fitting, list(sizes)[-1])

    def _measure_seconds_per_byte(self, step: FinishedStep, size: float, workers: int) -> float:
        """Send about ``size`` bytes twice, and return the slowest worker's time without the latency."""
        peers, draw = max(1, workers - 1), torch.Generator().manual_seed(0)
        # Random, since a tunnel may compress.
        probe = torch.rand(1, 1 + int(size / 4 / peers), generator=draw, dtype=torch.float32, device="cpu")
        probe = probe.to(step.device)
        empty, full = (min(self._time_gather(step, x) for _ in range(2)) for x in (probe[:, :1], probe))
        return float(_gather_numbers(step, [full - empty]).max()) / (peers * probe.nbytes)

    def _time_gather(self, step: FinishedStep, tensor: Tensor) -> float:
        began = self._clock()
        step.gather(tensor)[-1, -1].item()
        return self._clock() - began


def _gather_numbers(step: FinishedStep, numbers: list[float]) -> Tensor:
    return step.gather(torch.tensor([numbers], dtype=torch.float32, device=step.device))
