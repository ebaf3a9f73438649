"""Send tensors of any size, layout and device through small, reused buffers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from hf_decentral.sync.transport.link.staging import allocate_on_host

CHUNK_BYTES = 1 << 20  # comm_timeout applies to each, so a slow link is not taken for a dead host
ALIGNMENT = 16  # the largest item size
Chunk = list[tuple[Tensor, Tensor]]
"""Pairs of a part of a tensor and its place in a buffer."""


def allocate_transfer_buffers(count: int, tensors: Iterable[Tensor]) -> Tensor:
    """Allocate ``count`` CPU transfer buffers as the rows of a uint8 tensor, pinned if any of ``tensors`` is
    on a GPU.
    """
    pinned = any(tensor.is_cuda for tensor in tensors)
    return allocate_on_host((count, CHUNK_BYTES), torch.uint8, pinned).zero_()


def assign_chunks_to_buffers(tensors: Iterable[Tensor], buffers: Tensor) -> Iterator[tuple[Tensor, Chunk]]:
    """Split tensors into chunks for sending, and assign the chunks to the fixed-size ``buffers`` in rotation.
    No data is copied.

    For each chunk, yields the used part of its buffer and a list of ``(tensor slice, view into the buffer)``
    pairs.
    """
    chunk: Chunk = []
    number = 0
    end = 0
    room = buffers.shape[1]
    for part in (
        part for tensor in tensors if tensor.numel() for part in split_into_views(tensor.detach(), room)
    ):
        start = end + -end % ALIGNMENT
        if start + part.nbytes > room:
            yield buffers[number, :end], chunk
            chunk = []
            number = (number + 1) % len(buffers)
            start = 0
        end = start + part.nbytes
        chunk.append((part, buffers[number, start:end].view(part.dtype).view(part.shape)))
    if chunk:
        yield buffers[number, :end], chunk


def split_into_views(tensor: Tensor, max_bytes: int) -> Iterator[Tensor]:
    """Split a tensor into views of at most ``max_bytes``, by its shape alone, since strides may differ."""
    if tensor.nbytes <= max_bytes:
        yield tensor
    elif rows := max_bytes // tensor[0].nbytes:
        yield from torch.split(tensor, rows)
    else:
        for row in tensor:
            yield from split_into_views(row, max_bytes)
