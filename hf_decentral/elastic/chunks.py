"""Reads and writes tensors of any size, layout and device through small, reused buffers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from hf_decentral.workers.checksums import split_into_views

CHUNK_BYTES = 1 << 20  # comm_timeout applies to each, so a slow link is not taken for a dead host
_ALIGNMENT = 16  # the largest item size
Chunk = list[tuple[Tensor, Tensor]]
"""Pairs of a part of a tensor and its place in a buffer."""


def allocate_transfer_buffers(count: int, tensors: Iterable[Tensor]) -> Tensor:
    """Allocate ``count`` CPU transfer buffers as the rows of a uint8 tensor, pinned if any of ``tensors`` is
    on a GPU.
    """
    pinned = any(tensor.is_cuda for tensor in tensors)
    return torch.zeros(count, CHUNK_BYTES, dtype=torch.uint8, device="cpu", pin_memory=pinned)


def assign_chunks_to_buffers(tensors: Iterable[Tensor], buffers: Tensor) -> Iterator[tuple[Tensor, Chunk]]:
    """Split tensors into chunks for sending, and assign the chunks to the fixed-size ``buffers`` in rotation.
    No data is copied.

    For each chunk, yields the used part of its buffer and a list of ``(tensor slice, view into the buffer)``
    pairs.
    """
    chunk: Chunk = []
    number = end = 0
    for part in (
        part
        for tensor in tensors
        if tensor.numel()
        for part in split_into_views(tensor.detach(), CHUNK_BYTES)
    ):
        start = end + -end % _ALIGNMENT
        if start + part.nbytes > CHUNK_BYTES:
            yield buffers[number, :end], chunk
            chunk, number, start = [], (number + 1) % len(buffers), 0
        end = start + part.nbytes
        chunk.append((part, buffers[number, start:end].view(part.dtype).view(part.shape)))
    if chunk:
        yield buffers[number, :end], chunk
