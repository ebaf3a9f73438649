"""Measure the rate of the links between hosts with a few All-Reduces, as DDP would use them."""

from __future__ import annotations

import time
from collections.abc import Callable
from statistics import median
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.transport.groups import choose_staged_backend
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor, get_backend
from hf_decentral.sync.transport.routes import get_distant_gloo_group
from hf_decentral.utils.launched import read_launch_info

_FIRST_BYTES = 2**13
# The transfer that ends a burst is slow, so small sizes grow gently where more round trips cost little.
_BURST_BYTES = 2**18
_SHORT_LATENCY = 0.05
_SMALL_MODEL_BYTES = 2**20
_MAX_BYTES = 2**25
_TARGET_SECONDS = 0.25
_TARGET_LATENCIES = 4  # the shorter of the two timed transfers must still wait for the link
_SIZE_RATIO = 4  # of those two transfers
_REPEATS = 3
_REPEAT_SECONDS = 2.0  # longer transfers are not repeated, since jitter hardly changes them
_RELIABLE_SECONDS = 0.05  # a shorter transfer shows the overheads of the hosts more than the link


class LinkBandwidth(NamedTuple):
    """The measured bandwidth of the network between hosts, per direction; ``is_lower_bound`` is set if the
    transfer was too short to show the full rate.
    """

    bits_per_second: float
    is_lower_bound: bool


def ring_all_reduce_mean_(values: Tensor) -> None:
    """Replace a flat tensor by its mean over all processes, on the route that training takes. Collective.

    The calls are asynchronous, so that ``small_collectives.py`` leaves them to torch's ring at any size.
    """
    processes = dist.get_world_size()
    choose_staged_backend()
    gloo_group = get_distant_gloo_group()
    if gloo_group is not None:
        on_host = values.cpu()
        dist.all_reduce(on_host, group=gloo_group, async_op=True).wait()
        values.copy_(on_host)
    elif get_backend(values.device) == "nccl":
        # NCCL's All-Reduce may take a tree, which sends half as much between two nodes. Its halves do not.
        padded = torch.nn.functional.pad(values, (0, -len(values) % processes))
        shard = padded.new_empty(len(padded) // processes)
        cast(Any, dist.reduce_scatter_tensor(shard, padded, async_op=True)).wait()
        cast(Any, dist.all_gather_into_tensor(padded, shard, async_op=True)).wait()
        values.copy_(padded[: len(values)])
    else:
        dist.all_reduce(values, async_op=True).wait()
    values.div_(processes)


def measure_link_bandwidth(
    all_reduce_mean_: Callable[[Tensor], object], group_size: int, model_bytes: int, device: torch.device
) -> LinkBandwidth:
    """Return the bandwidth at a run's start: the launcher's figure, or else that of :func:`time_link`."""
    if measured := read_launch_info().link:  # where the test would take dozens of long round trips
        return LinkBandwidth(measured, False)
    return time_link(all_reduce_mean_, group_size, model_bytes, device)


def time_link(
    all_reduce_mean_: Callable[[Tensor], object], group_size: int, model_bytes: int, device: torch.device
) -> LinkBandwidth:
    """Measure the bandwidth between hosts with All-Reduces of growing size, in a few seconds. Collective.

    A shaped link passes a burst at once, and only then shows its rate. So the transfers grow until one has to
    wait. The bandwidth follows from the difference between the short and long transfers right after it, in
    which latency and overheads cancel.

    Args:
        all_reduce_mean_: replaces a tensor by its mean over the members, bitwise equal on all.
        model_bytes: the same on all members; larger messages than a model's gradients are not tried.
    """
    largest = min(max(model_bytes, _SMALL_MODEL_BYTES), _MAX_BYTES)
    # Zeros would be compressed to nothing. A generator of its own leaves the script's random state.
    noise = torch.randn(largest // 4, generator=torch.Generator(), device="cpu").to(device, torch.float32)

    def time_all_reduce(size: int) -> float:
        began = time.perf_counter()
        all_reduce_mean_(noise[: size // 4])
        noise[0].item()  # waits for an accelerator
        return time.perf_counter() - began

    def agree(seconds: float) -> float:
        """Return the members' mean, since all must choose the same next size."""
        mean = noise.new_tensor([seconds])
        all_reduce_mean_(mean)
        return float(mean)

    smallest = 64 * group_size
    latency = agree(min(time_all_reduce(smallest) for _ in range(2)))
    target = max(_TARGET_SECONDS, _TARGET_LATENCIES * latency)
    size = _FIRST_BYTES
    while True:
        seconds = agree(time_all_reduce(size))
        if seconds < target / 2 and size < largest:
            growth = 1.5 if size < _BURST_BYTES and latency < _SHORT_LATENCY else 3
            size = min(largest, int(size * growth))
            continue

        scale = (target - latency) / max(seconds - latency, latency, 1e-6)
        size = min(largest, max(_FIRST_BYTES, int(size * scale)))
        short_size = size // _SIZE_RATIO
        time_all_reduce(short_size)  # spends the burst that the link has saved up while the members agreed
        repeats = _REPEATS if _REPEATS * target < _REPEAT_SECONDS else 1
        pairs = [(time_all_reduce(short_size), time_all_reduce(size)) for _ in range(repeats)]
        short = agree(median(pair[0] for pair in pairs))
        long = agree(median(pair[1] for pair in pairs))
        if long >= target / 2 or size == largest:  # otherwise a hiccup has ended the growth
            break

    bits_per_byte = 8 * compute_ring_traffic_factor(group_size)
    if long - latency < max(_RELIABLE_SECONDS, latency) or long <= short:
        return LinkBandwidth(bits_per_byte * size / long, True)
    return LinkBandwidth(bits_per_byte * (size - short_size) / (long - short), False)
