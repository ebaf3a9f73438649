"""Predict how long a step would take in each gradient format, from steps that were timed in one of them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress

import torch

from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.chooser.step_timer import TimedStep
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, Shapes, TileFormat
from hf_decentral.sync.transport.collectives import CollectiveKind, Steps, WorkerPosition
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.utils.kernel_check import has_triton

_CPU_SAMPLE = 1 << 22  # elements
_GPU_SAMPLE = 1 << 24  # a smaller one stays in the cache, and takes hardly longer than its launch
_BYTES_OF_SUM = 12  # two reads and a write in float32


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
