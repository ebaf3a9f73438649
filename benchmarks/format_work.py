"""Time a gradient format's arithmetic in one process, whose peers are its mirror images."""

from __future__ import annotations

from contextlib import suppress

import torch

from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.tiles import Shapes
from hf_decentral.sync.transport.collectives import CollectiveKind, Steps, WorkerPosition
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync


@torch.no_grad()
def measure_work_seconds(
    shapes: Shapes, averaging: str, position: WorkerPosition, device: torch.device
) -> float:
    """Return the device's time to average random gradients in a format, without torch.compile or a wire."""
    fmt = formats.build_format(averaging) if formats.is_quantized(averaging) else None
    dtype = torch.bfloat16 if averaging == "bf16" else torch.float32
    reducer = QuantizedReducer(shapes, fmt, position, device, dtype=dtype)
    gradients = {name: torch.randn(size, device=device) for name, size in reducer.sizes.items()}
    times = []
    for _ in range(4):
        began = read_clock_after_device_sync(device)
        if formats.count_messages(averaging) > 1:
            for chunk in reducer.list_residual_chunks():
                echo_collectives(reducer.iter_residual_collectives(chunk), position)
        for chunk in reducer.chunks:
            echo_collectives(reducer.iter_all_reduce_collectives(chunk, gradients), position)
        times.append(read_clock_after_device_sync(device) - began)
    return min(times)


def echo_collectives(steps: Steps, position: WorkerPosition) -> None:
    """Run a reduction as if all workers sent what this one sends."""
    senders = {CollectiveKind.GATHER: position.hosts, CollectiveKind.GATHER_INSIDE: position.workers_per_host}
    with suppress(StopIteration):
        request = next(steps)
        while True:
            request = steps.send(torch.cat([request.tensor] * senders.get(request.hop, 1)))
