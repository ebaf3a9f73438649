"""Keep a GPU's tensors in the host's memory between their uses."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import torch
from torch import Tensor

from hf_decentral.sync.transport.link.staging import allocate_on_host

MEMORY_MARGIN = 0.1
"""The share of memory that ``auto`` leaves free, for longer batches, fragmentation and NCCL's buffers."""
WIDE_MEMORY_MARGIN = 0.25
"""The share that must stay free for state to move to the GPU, where it only saves time."""
_PAGE = 1 << 21  # elements
_CGROUP = Path("/sys/fs/cgroup")
# The file with a container's limit, and the entry of memory.stat that counts its use without cached files.
_CGROUP_VERSIONS = ("memory.max", "anon"), ("memory/memory.limit_in_bytes", "total_rss")


class PinnedTensor:
    """Pinned memory for a contiguous tensor of the dtype and GPU of ``like``, undefined at first."""

    def __init__(self, shape: tuple[int, ...], like: Tensor) -> None:
        self._shape = shape
        self._device = like.device
        # torch rounds each pinned allocation up to a power of two, so all parts but the last are one.
        pages, rest = divmod(math.prod(shape), _PAGE)
        self._sizes = [_PAGE << bit for bit in range(pages.bit_length()) if pages >> bit & 1] + [rest]
        self.parts = [allocate_on_host([size], like.dtype, for_gpu=True) for size in self._sizes]

    def read_into(self, out: Tensor) -> Tensor:
        """Queue a copy to the GPU on the current stream, and return ``out``."""
        for target, part in self._pair_with_parts(out):
            target.copy_(part, non_blocking=True)
        return out

    def write(self, values: Tensor) -> None:
        """Queue a copy from the GPU on the current stream."""
        for source, part in self._pair_with_parts(values):
            part.copy_(source, non_blocking=True)

    def _pair_with_parts(self, values: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        return zip(torch.split(values.view(-1), self._sizes), self.parts, strict=True)

    def copy_to_cpu(self) -> Tensor:
        """Wait for the current stream's writes, and return the values as an ordinary tensor."""
        torch.cuda.current_stream(self._device).synchronize()
        return torch.cat(self.parts).view(self._shape)


class PinnedPool:
    """Packs tensors of ``nbytes`` in all into pinned blocks. Give it the largest first.

    torch rounds each pinned allocation up to a power of two, which for single tensors wastes up to half.
    """

    def __init__(self, nbytes: int) -> None:
        self._remaining = nbytes
        self._free: list[Tensor] = []  # the unused end of each block

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a pinned copy of a tensor."""
        size = tensor.numel()
        fitting = (k for k, free in enumerate(self._free) if free.dtype == tensor.dtype and len(free) >= size)
        if (place := next(fitting, len(self._free))) == len(self._free):
            unplaced = max(0, self._remaining - sum(free.nbytes for free in self._free)) // tensor.itemsize
            length = 1 << max((size - 1).bit_length(), unplaced.bit_length() - 1)
            # Zeros, since torch.save writes the whole block.
            self._free.append(allocate_on_host([length], tensor.dtype, for_gpu=True).zero_())
        taken = self._free[place][:size]
        self._free[place] = self._free[place][size:]
        self._remaining -= tensor.nbytes
        return taken.view(tensor.shape).copy_(tensor)


def read_spare_gpu_bytes(device: torch.device, margin: float) -> float:
    """Return the GPU memory that this process has not needed so far, less a share ``margin`` of all."""
    within_reach = torch.cuda.mem_get_info(device)[0] + torch.cuda.memory_reserved(device)
    return max(0.0, (1 - margin) * within_reach - torch.cuda.max_memory_allocated(device))


def read_spare_bytes(device: torch.device, host_processes: int) -> float:
    """Return the memory that ``auto`` may add to this process: of its GPU, or of its share of the host."""
    if device.type == "cuda":
        return read_spare_gpu_bytes(device, MEMORY_MARGIN)
    return (1 - MEMORY_MARGIN) * read_free_host_memory() / host_processes


def has_free_host_memory(nbytes: float) -> bool:
    """Return whether this machine, and its container, have so many bytes free for each of its processes."""
    return int(os.environ.get("LOCAL_WORLD_SIZE", 1)) * nbytes <= read_free_host_memory()


def read_free_host_memory() -> int:
    """Return the bytes that are free on this machine and within its container's limit, without swap."""
    free: int = psutil.virtual_memory().available
    for limit, entry in _CGROUP_VERSIONS:
        with suppress(OSError, ValueError):  # there is no limit
            words = (_CGROUP / limit).with_name("memory.stat").read_text().split()
            free = min(free, int((_CGROUP / limit).read_text()) - int(words[words.index(entry) + 1]))
    return free
