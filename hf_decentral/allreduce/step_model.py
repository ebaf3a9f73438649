"""Predict how long a step would take in each gradient format, from steps that were timed in one of them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import torch
from torch import Tensor

from hf_decentral.allreduce.reduction import QuantizedReducer
from hf_decentral.codecs import formats
from hf_decentral.codecs.tiles import Shapes, TileFormat
from hf_decentral.transport.collectives import CollectiveKind, Steps, WorkerPosition
from hf_decentral.transport.stopwatch import read_clock_after_device_sync

_MARKS = 16  # clock readings in a backward pass, each of which waits for the device


class TimedStep(NamedTuple):
    """A step's computing, in seconds since the last mean and without the waits for this one.

    Attributes:
        seconds: the time until its mean.
        arrivals: the times at which gradients were ready, each with their share of all elements.
    """

    seconds: float
    arrivals: Sequence[tuple[float, float]]

    def scaled(self, factor: float) -> TimedStep:
        """Return a step that takes ``factor`` times as long."""
        return TimedStep(factor * self.seconds, [(factor * at, share) for at, share in self.arrivals])


class StepTimer:
    """Times the steps after the first, which warms up.

    Attributes:
        dtypes: those of the gradients.
    """

    def __init__(self, get_waited_seconds: Callable[[], float]) -> None:
        self.steps: list[TimedStep] = []
        self.dtypes: set[torch.dtype] = set()
        self._get_waited_seconds = get_waited_seconds
        self._began, self._numel, self._unmarked = 0.0, 0, 0
        self._marks: list[tuple[float, int]] = []

    def record_gradients(self, gradients: Sequence[Tensor]) -> None:
        """Note that these gradients are ready."""
        self.dtypes.update(gradient.dtype for gradient in gradients)
        self._unmarked += sum(gradient.numel() for gradient in gradients)
        if self._numel and self._unmarked * _MARKS >= self._numel:
            self._mark(gradients[0].device)

    def finish_step(self, device: torch.device) -> None:
        """End a step, and begin the next."""
        self._mark(device)
        seconds, numel = self._marks[-1][0], max(1, sum(count for _, count in self._marks))
        if self._numel:
            self.steps.append(TimedStep(seconds, [(at, count / numel) for at, count in self._marks if count]))
        self._began, self._numel, self._marks = self._began + seconds, numel, []

    def _mark(self, device: torch.device) -> None:
        now = read_clock_after_device_sync(device) - self._get_waited_seconds()
        self._marks.append((now - self._began, self._unmarked))
        self._unmarked = 0


def predict_step_seconds(step: TimedStep, timed_work: float, work: float, transfer: float) -> float:
    """Return the time of a step whose gradients queue for the link as they get ready, while the device that
    computes them also encodes and decodes them.

    Args:
        timed_work: the seconds of encoding and decoding in the format of ``step``.
        work: the same in the predicted format.
        transfer: the seconds for which that format occupies the link.
    """
    sent = ready = link_free = device_free = last = 0.0
    for last, share in step.arrivals:
        ready = max(ready, max(0.0, last - sent * timed_work) + sent * work)
        link_free, device_free = max(link_free, ready) + share * transfer, ready + share * work
        sent += share
    return max(link_free, device_free) + step.seconds - last


def build_wire_format(averaging: str) -> tuple[TileFormat | None, torch.dtype]:
    """Return how a format quantizes matrices, if at all, and the dtype in which it sends the rest."""
    fmt = formats.build_format(averaging) if formats.is_quantized(averaging) else None
    return fmt, torch.bfloat16 if averaging == "bf16" else torch.float32


def count_message_bytes(reducers: Sequence[QuantizedReducer], averaging: str) -> float:
    """Return the size of these reducers' gradients in a format."""
    fmt, dtype = build_wire_format(averaging)
    bits = sum(chunk.message_bits for reducer in reducers for chunk in reducer.plan_chunks(fmt))
    return bits / 8 * dtype.itemsize / torch.float32.itemsize


@torch.no_grad()
def measure_work_seconds(
    reducers: Sequence[QuantizedReducer], averaging: str, position: WorkerPosition
) -> float:
    """Return the device's time to average these reducers' gradients in a format, with eager kernels and no
    wire. Only random gradients of the largest chunk's shapes are timed.
    """
    device, numel = reducers[0].checksum.device, sum(sum(own.sizes.values()) for own in reducers)
    largest = max((chunk for own in reducers for chunk in own.chunks), key=lambda c: math.prod(c.shape))
    shapes: Shapes = {str(k): (part.height, part.width) for k, part in enumerate(largest.parts)}
    (fmt, dtype), draw = build_wire_format(averaging), torch.Generator(device).manual_seed(0)
    sample = QuantizedReducer(shapes, fmt, position, device, numel, dtype)
    gradients = {
        name: torch.randn(size, generator=draw, dtype=torch.float32, device=device)
        for name, size in sample.sizes.items()
    }
    times = []
    with torch.autocast(device.type, enabled=False):
        for _ in range(4):
            began = read_clock_after_device_sync(device)
            for chunk in sample.chunks:
                _echo_collectives(sample.iter_all_reduce_collectives(chunk, gradients), position)
            times.append(read_clock_after_device_sync(device) - began)
    return min(times) * numel / sum(sample.sizes.values())


def _echo_collectives(steps: Steps, position: WorkerPosition) -> None:
    """Run a reduction as if all workers sent what this one sends."""
    senders = {CollectiveKind.GATHER: position.hosts, CollectiveKind.GATHER_INSIDE: position.workers_per_host}
    with suppress(StopIteration):
        request = next(steps)
        while True:
            request = steps.send(torch.cat([request.tensor] * senders.get(request.hop, 1)))
