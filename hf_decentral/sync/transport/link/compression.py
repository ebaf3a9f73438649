"""Compress a message without loss, into equally long parts that can take different connections.

Quantized values are far from uniform, and so are the exponents of floats. Zstandard's entropy coder exploits
that. A receive has room for the uncompressed message, since gloo lets a message be shorter than its buffer.
"""

from __future__ import annotations

import math
import struct
from typing import Any

import torch
from torch import Tensor

_HEADER = struct.Struct("<q")  # the bytes that follow; those of the message if it is sent as it is
_LEVEL = 1  # higher ones search longer for repetitions, which gradients lack


def allocate_parts(nbytes: int, count: int) -> Tensor:
    """Return a buffer ``[count, bytes]`` with room for a message of ``nbytes``, compressed or not."""
    return torch.empty(count, _count_part_bytes(nbytes, count), dtype=torch.uint8, device="cpu")


def compress_into_parts(message: Tensor, count: int) -> Tensor:
    """Return the parts ``[count, bytes]`` to send for a flat CPU tensor of bytes."""
    data = message.numpy().data
    body = min(data, _make_codec().compress(data), key=len)
    padding = count * _count_part_bytes(len(body), count) - _HEADER.size - len(body)
    joined = bytearray().join((_HEADER.pack(len(body)), body, bytes(padding)))
    return torch.frombuffer(joined, dtype=torch.uint8).view(count, -1)


def decompress_from_parts(parts: Tensor, message: Tensor) -> None:
    """Fill ``message`` from a buffer of :func:`allocate_parts`, each of whose rows has received one part."""
    (length,) = _HEADER.unpack_from(parts[0].numpy().data)
    body = parts[:, : _count_part_bytes(length, len(parts))].flatten()[_HEADER.size :][:length]
    if length < len(message):
        restored = _make_codec().decompress(body.numpy().data, len(message))
        body = torch.frombuffer(restored, dtype=torch.uint8)
    message.copy_(body)


def _make_codec() -> Any:
    import pyarrow  # slow to import, and runs on fast links compress nothing

    return pyarrow.Codec("zstd", _LEVEL)


def _count_part_bytes(nbytes: int, count: int) -> int:
    return max(_HEADER.size, math.ceil((_HEADER.size + nbytes) / count))  # the first part has the header
