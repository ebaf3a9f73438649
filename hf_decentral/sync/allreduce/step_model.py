"""Predict how long a step would take in each gradient format, from steps that were timed in one of them."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

import torch
from torch import Tensor

from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, Shapes, TileFormat
from hf_decentral.sync.transport.collectives import CollectiveKind, Steps, WorkerPosition
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.utils.kernel_check import has_triton

_MARKS = 16  # clock readings in a backward pass, each of which waits for the device
_CPU_SAMPLE = 1 << 22  # elements
_GPU_SAMPLE = 1 << 24  # a smaller one stays in the cache, and takes hardly longer than its launch
_BYTES_OF_SUM = 12  # two reads and a write in float32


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
        self, get_waited_seconds: Callable[[], float], get_other_waits: Callable[[], float] = float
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
        """Return the least disturbed step, scaled to an average one by relative costs, the latest first."""
        steps = [step.scaled(1 / cost) for step, cost in zip(reversed(self.steps), costs, strict=False)]
        return min(steps or self.steps, key=lambda step: step.seconds)

    def _mark(self, device: torch.device) -> float:
        now = read_clock_after_device_sync(device) - self._get_waited_seconds() - self._began
        self._ready |= dict.fromkeys(self._unmarked, now)
        self._numel += self._unmarked.total()
        self._unmarked.clear()
        return now


def predict_step_seconds(
    step: TimedStep,
    chunks: Iterable[GradientChunk],
    timed_work: float,
    work: float,
    transfer: float,
    busy: float = 0.0,
) -> float:
    """Return the time of a step whose chunks queue for the link once they are complete, while the device that
    computes them also encodes and decodes them.

    Args:
        timed_work: the seconds of encoding and decoding in the format of ``step``.
        work: the same in the predicted format.
        transfer: the seconds for which that format occupies the link.
        busy: the seconds for which an earlier message occupies it from the step's start.
    """
    sent = ready = device_free = last = 0.0
    link_free = busy
    for last, share in step.list_arrivals(chunks):
        ready = max(ready, max(0.0, last - sent * timed_work) + sent * work)
        link_free = max(link_free, ready) + share * transfer
        device_free = ready + share * work
        sent += share
    return max(link_free, device_free) + step.seconds - last


def build_wire_format(averaging: str) -> tuple[TileFormat | None, torch.dtype]:
    """Return how a format quantizes matrices, if at all, and the dtype in which it sends the rest."""
    fmt = formats.build_format(averaging) if formats.is_quantized(averaging) else None
    return fmt, torch.bfloat16 if averaging == "bf16" else torch.float32


def plan_chunks(reducers: Sequence[QuantizedReducer], averaging: str) -> list[GradientChunk]:
    """Return the chunks in which a format would send these reducers' gradients."""
    return [chunk for reducer in reducers for chunk in reducer.plan_chunks(build_wire_format(averaging)[0])]


def count_message_bytes(chunks: Sequence[GradientChunk], averaging: str) -> float:
    """Return the size of a format's chunks."""
    _, dtype = build_wire_format(averaging)
    bits = sum(chunk.message_bits for chunk in chunks)
    return bits / 8 * dtype.itemsize / torch.float32.itemsize


def count_residual_bytes(chunks: Sequence[GradientChunk], averaging: str) -> float:
    """Return the size of the message that a format sends from the start of a step, or 0."""
    return sum(chunk.residual_bits for chunk in chunks) / 8 if formats.count_messages(averaging) > 1 else 0.0


@torch.no_grad()
def measure_work_seconds(
    reducers: Sequence[QuantizedReducer], shapes: Shapes, averaging: str, position: WorkerPosition
) -> float:
    """Return the device's time to average these reducers' gradients in a format, without torch.compile and
    with no wire. Only random gradients of these shapes are timed.
    """
    device = reducers[0].checksum.device
    numel = sum(sum(own.sizes.values()) for own in reducers)
    (fmt, dtype) = build_wire_format(averaging)
    draw = torch.Generator(device).manual_seed(0)
    options = reducers[0].options._replace(splits_last_chunks=False)
    sample = QuantizedReducer(shapes, fmt, position, device, numel, dtype, options)
    gradients = {
        name: torch.randn(size, generator=draw, dtype=torch.float32, device=device)
        for name, size in sample.sizes.items()
    }
    times = []
    with torch.autocast(device.type, enabled=False):
        for _ in range(4):
            began = read_clock_after_device_sync(device)
            if formats.count_messages(averaging) > 1:
                for chunk in sample.list_residual_chunks():
                    _echo_collectives(sample.iter_residual_collectives(chunk), position)
            for chunk in sample.chunks:
                _echo_collectives(sample.iter_all_reduce_collectives(chunk, gradients), position)
            times.append(read_clock_after_device_sync(device) - began)
    return min(times) * numel / sum(sample.sizes.values())


def measure_look_ahead_seconds(numel: int, device: torch.device) -> float:
    """Return the device's time to look ahead in a step of so many weights, from the time of one sum."""
    size = min(numel, _CPU_SAMPLE if device.type == "cpu" else _GPU_SAMPLE)
    weights, offsets = torch.zeros(2, size, dtype=torch.float32, device=device).unbind()
    times = []
    for _ in range(3):
        began = read_clock_after_device_sync(device)
        weights.add_(offsets)
        times.append(read_clock_after_device_sync(device) - began)
    nbytes = formats.FUSED_LOOK_AHEAD_BYTES if has_triton(device) else formats.LOOK_AHEAD_BYTES
    return min(times) * numel / size * nbytes / _BYTES_OF_SUM


def sample_shapes(chunks: Sequence[GradientChunk], is_adapter: bool) -> Shapes:
    """Return the shapes in the largest chunk. An adapter is known by its wide and its tall matrices, so it
    takes the largest chunk of each.
    """
    by_size = sorted(chunks, key=lambda chunk: -math.prod(chunk.shape))
    largest = {is_adapter and own.parts[0].height < own.parts[0].width: own for own in reversed(by_size)}
    parts = [part for chunk in largest.values() for part in chunk.parts]
    return {f"{part.name}.{k}": (part.height, part.width) for k, part in enumerate(parts)}


def _echo_collectives(steps: Steps, position: WorkerPosition) -> None:
    """Run a reduction as if all workers sent what this one sends."""
    senders = {CollectiveKind.GATHER: position.hosts, CollectiveKind.GATHER_INSIDE: position.workers_per_host}
    with suppress(StopIteration):
        request = next(steps)
        while True:
            request = steps.send(torch.cat([request.tensor] * senders.get(request.hop, 1)))
