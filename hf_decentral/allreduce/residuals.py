"""Keep a chunk's residual on its device, or in the host's memory while a GPU does not work on it.

A residual is as large as a float32 gradient, and DDP has none. Offloaded, it crosses the bus twice a step,
which is little beside a link that is worth quantizing for. The arithmetic is the same in both places.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import torch
from torch import Tensor

_PAGE = 1 << 21  # elements; torch rounds each pinned allocation up to a power of two
_CGROUP = Path("/sys/fs/cgroup")
# The file with a container's limit, and the entry of memory.stat that counts its use without cached files.
_CGROUP_VERSIONS = ("memory.max", "anon"), ("memory/memory.limit_in_bytes", "total_rss")


class Residual:
    """A tensor ``[hosts, tiles, height, width]`` of the dtype and device of ``like``, zero at first."""

    def __init__(self, shape: tuple[int, ...], like: Tensor) -> None:
        self.shape, self._values = shape, like.new_zeros(shape)

    def read(self, shards: slice = slice(None)) -> Tensor:
        """Return some hosts' shards on the device, not to be changed."""
        return self._values[shards]

    @contextmanager
    def edit(self, shards: slice = slice(None)) -> Iterator[Tensor]:
        """Yield some hosts' shards on the device, and keep the caller's changes."""
        yield self._values[shards]

    def zero_if(self, condition: Tensor) -> None:
        """Zero the residual if a scalar on the device is true, without waiting for it."""
        self._values.masked_fill_(condition, 0.0)


class OffloadedResidual(Residual):
    """A residual in pinned memory. Only the GPU's streams touch it, so the host never waits for a copy."""

    def __init__(self, shape: tuple[int, ...], like: Tensor) -> None:
        self.shape, self._like, numel = shape, like, math.prod(shape[1:])
        sizes = [min(_PAGE, numel - first) for first in range(0, numel, _PAGE)]
        self._pages = [
            [like.new_empty(size, device="cpu", pin_memory=True) for size in sizes] for _ in range(shape[0])
        ]
        self._is_zero = like.new_ones(shape[0], 1, 1, 1, dtype=torch.bool)  # whatever a shard's pages hold

    def read(self, shards: slice = slice(None)) -> Tensor:
        """Copy some hosts' shards to the GPU."""
        values = self._like.new_empty(len(self._pages[shards]), *self.shape[1:])
        for part, page in self._pair_with_pages(values, shards):
            part.copy_(page, non_blocking=True)
        return values.masked_fill_(self._is_zero[shards], 0.0)

    @contextmanager
    def edit(self, shards: slice = slice(None)) -> Iterator[Tensor]:
        """Yield some hosts' shards on the GPU, and copy them back."""
        yield (values := self.read(shards))
        for part, page in self._pair_with_pages(values, shards):
            page.copy_(part, non_blocking=True)
        self._is_zero[shards].zero_()

    def zero_if(self, condition: Tensor) -> None:
        """Have the residual read as zero if a scalar on the GPU is true."""
        self._is_zero.logical_or_(condition)

    def _pair_with_pages(self, values: Tensor, shards: slice) -> Iterator[tuple[Tensor, Tensor]]:
        for shard, pages in zip(values, self._pages[shards], strict=True):
            yield from zip(torch.split(shard.view(-1), _PAGE), pages, strict=True)


def fits_host_memory(numel: int, workers_per_host: int) -> bool:
    """Return whether this machine can hold the residuals of its processes, each with ``numel`` gradient
    elements, and the flat copies that they make for a checkpoint.
    """
    copies = int(os.environ.get("LOCAL_WORLD_SIZE", 1)) * (1 + 1 / workers_per_host)
    free: int = psutil.virtual_memory().available
    for limit, entry in _CGROUP_VERSIONS:
        with suppress(OSError, ValueError):  # there is no limit
            words = (_CGROUP / limit).with_name("memory.stat").read_text().split()
            free = min(free, int((_CGROUP / limit).read_text()) - int(words[words.index(entry) + 1]))
    return copies * numel * torch.float32.itemsize <= free
