"""Measure the rate of the links between hosts with a few All-Reduces, as DDP would use them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.utils.launched import read_launch_info

# Links pass the first tens of kB in a burst, so smaller messages would overstate the rate.
_MIN_BYTES = 2**17
_SMALL_MODEL_BYTES = 2**20
_MAX_BYTES = 2**25
_TARGET_SECONDS = 0.25
_SLOW_SECONDS = 0.5
_RELIABLE_SECONDS = 0.05  # a shorter transfer shows the overheads of the hosts more than the link


class LinkBandwidth(NamedTuple):
    """The measured bandwidth of the network between hosts, per direction; ``is_lower_bound`` is set if the
    transfer was too short to show the full rate.
    """

    bits_per_second: float
    is_lower_bound: bool


def ring_all_reduce_mean_(values: Tensor) -> None:
    """Replace a tensor by its mean over all processes. Collective."""
    dist.all_reduce(values, async_op=True).wait()  # torch's ring at any size; see small_collectives.py
    values.div_(dist.get_world_size())


def measure_link_bandwidth(
    all_reduce_mean_: Callable[[Tensor], object], group_size: int, model_bytes: int, device: torch.device
) -> LinkBandwidth:
    """Measure the bandwidth between hosts with All-Reduces of growing size, which take about a second in all.
    Collective.

    Args:
        all_reduce_mean_: replaces a tensor by its mean over the members, bitwise equal on all.
        model_bytes: the same on all members; larger messages than a model's gradients are not tried.
    """
    if measured := read_launch_info().link:  # where the test below would take dozens of long round trips
        return LinkBandwidth(measured, False)

    def time_all_reduce(size: int) -> float:
        # Zeros would be compressed to nothing. A generator of its own leaves the script's random state.
        values = torch.randn(size // 4, generator=torch.Generator(), device="cpu")
        times = []
        values = values.to(device, torch.float32)
        for _ in range(2):
            began = time.perf_counter()
            all_reduce_mean_(values)
            values[0].item()  # waits for an accelerator
            times.append(time.perf_counter() - began)
        # A burst shortens the first transfer, and on a slow link by more than any jitter lengthens one.
        seconds = values.new_tensor([times[-1] if min(times) > _SLOW_SECONDS else min(times)])
        all_reduce_mean_(seconds)  # all members must choose the same next size
        return float(seconds)

    latency = time_all_reduce(64 * group_size)
    size = _MIN_BYTES
    largest = min(max(model_bytes, _SMALL_MODEL_BYTES), _MAX_BYTES)
    while (total := time_all_reduce(size)) - latency < _TARGET_SECONDS * 0.6 and size < largest:
        size = min(largest, int(size * min(16, _TARGET_SECONDS / max(total - latency, 1e-6))))
    reliable = total - latency >= max(_RELIABLE_SECONDS, latency)
    return LinkBandwidth(
        8 * compute_ring_traffic_factor(group_size) * size / (total - latency if reliable else total),
        not reliable,
    )
