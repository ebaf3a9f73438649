"""Measure the rate of the links between hosts with a few All-Reduces, as DDP would use them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

_SMALLEST, _LARGE, _LARGEST = 2**17, 2**20, 2**25  # bytes; links pass the first tens of kB in a burst
_AIM_SECONDS = 0.25
_RELIABLE_SECONDS = 0.05  # a shorter transfer shows the overheads of the hosts more than the link


class Link(NamedTuple):
    """A rate in each direction; ``is_lower_bound`` says that the link may well be faster."""

    bits_per_second: float
    is_lower_bound: bool


def ring_share(members: int) -> float:
    """Return the multiple of a tensor's bytes that each member of a ring All-Reduce sends."""
    return 2 * (members - 1) / members


def measure_link(
    average_: Callable[[Tensor], object], members: int, model_bytes: int, device: torch.device
) -> Link:
    """Time ever larger All-Reduces, for about a second in all. Collective.

    Args:
        average_: replaces a tensor by its mean over the members, bitwise equal on all.
        model_bytes: the same on all members; larger messages than a model's gradients are not tried.
    """

    def seconds(size: int) -> float:
        values, times = torch.zeros(size // 4, dtype=torch.float32, device=device), []
        for _ in range(2):
            began = time.perf_counter()
            average_(values)
            values[0].item()  # waits for an accelerator
            times.append(time.perf_counter() - began)
        fastest = values.new_tensor([min(times)])
        average_(fastest)  # all members must choose the same next size
        return float(fastest)

    latency = seconds(64 * members)
    size, largest = _SMALLEST, min(max(model_bytes, _LARGE), _LARGEST)
    while (total := seconds(size)) - latency < _AIM_SECONDS * 0.6 and size < largest:
        size = min(largest, int(size * min(16, _AIM_SECONDS / max(total - latency, 1e-6))))
    reliable = total - latency >= max(_RELIABLE_SECONDS, latency)
    return Link(8 * ring_share(members) * size / (total - latency if reliable else total), not reliable)
