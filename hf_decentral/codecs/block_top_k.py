"""Top-k of each 64 x 64 block, with two bits per value and Elias-Fano encoded indices."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from hf_decentral.codecs.base import Codec, Span, align_bytes
from hf_decentral.codecs.sparse import count_selected

SIDE = 64
BLOCK = SIDE * SIDE
_VALUE_BITS = 2  # the sign, and which of the block's two magnitudes
_SCALE_BYTES = 4  # those magnitudes, in bfloat16


class _Region(NamedTuple):
    """A rectangle of a matrix that blocks of one shape cover."""

    offset: int  # in the bucket
    stride: int  # between rows of the matrix
    down: int  # number of blocks
    across: int


class BlockTopK(Codec):
    """SparseLoCo's compressor. No block spans two parameters, so buckets do not change the result.

    Args:
        density: fraction of each block that is sent, rounded up to a whole count.
        layout: the parameters of the bucket.
    """

    spreads = True

    def __init__(self, density: float, layout: Sequence[Span] = ()) -> None:
        super().__init__()
        self._density = density
        regions: dict[tuple[int, int], list[_Region]] = {}
        for span in layout:
            for shape, region in _cover_with_blocks(*span):
                regions.setdefault(shape, []).append(region)
        self._batches = [_BlockBatch(shape, alike, density) for shape, alike in regions.items()]

    def fit(self, layout: Sequence[Span]) -> Codec:
        """Return a codec whose blocks cover the parameters of this layout."""
        return BlockTopK(self._density, layout)

    def size(self, numel: int) -> int:
        """Return the bytes of values, indices and scales."""
        return align_bytes(sum(batch.nbytes for batch in self._batches))

    def contraction(self, numel: int) -> float:
        """Return the worst case, in which one element holds nearly all of a block's norm."""
        return 1 / BLOCK

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Write the scales, indices and 2-bit values of each block's largest elements."""
        for batch, part in self._split_message(code):
            part.copy_(batch.encode(x))

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Add ``weight`` times the decoded sparse values to ``out``."""
        for batch, part in self._split_message(code):
            indices, values = batch.decode(part)
            out.index_add_(0, indices, values.to(out.dtype).mul_(weight))
        return out

    def _split_message(self, code: Tensor) -> Iterator[tuple[_BlockBatch, Tensor]]:
        sizes = [batch.nbytes for batch in self._batches]
        return zip(self._batches, code[: sum(sizes)].split_with_sizes(sizes), strict=True)


class _BlockBatch:
    """All blocks of one shape, which are encoded together.

    A block's indices are sorted. Their low bits are sent directly; the high part ``h`` of the ``i``-th sets
    bit ``h + i`` of a bitmap. For 128 of 4,096 that takes 7 bits an index instead of 12, at a fixed size.
    """

    def __init__(self, shape: tuple[int, int], regions: Sequence[_Region], density: float) -> None:
        self._height, self._width = shape
        self._regions = regions
        self._count = count_selected(density, prod(shape))
        self._low_bits = (prod(shape) // self._count).bit_length() - 1
        self._field_bits = self._low_bits + _VALUE_BITS
        self._bitmap_bits = self._count + ((prod(shape) - 1) >> self._low_bits)
        self._origins = torch.tensor(
            [
                (offset + i * self._height * stride + j * self._width, stride)
                for offset, stride, down, across in regions
                for i, j in product(range(down), range(across))
            ]
        )
        self._blocks = len(self._origins)
        self._bits = self._blocks * (self._bitmap_bits + self._count * self._field_bits)
        self._padding = -self._bits % 16  # aligns the scales of the next batch
        self.nbytes = self._blocks * _SCALE_BYTES + (self._bits + self._padding) // 8

    def encode(self, x: Tensor) -> Tensor:
        """Return the message for these blocks of a bucket ``[P]``."""
        blocks = torch.cat([self._extract_blocks(x, region) for region in self._regions])
        indices = blocks.abs().topk(self._count, sorted=False).indices.sort().values
        scales, levels = _quantize(blocks.gather(1, indices))
        bitmap = x.new_zeros((self._blocks, self._bitmap_bits), dtype=torch.uint8)
        bitmap.scatter_(1, (indices >> self._low_bits) + torch.arange(self._count, device=x.device), 1)
        fields = _to_bits((indices << _VALUE_BITS | levels).short(), self._field_bits)
        bits = pad(torch.cat([bitmap, fields.flatten(1)], 1).flatten(), (0, self._padding))
        return torch.cat([scales.view(torch.uint8).flatten(), _from_bits(bits.view(-1, 8))])

    def decode(self, message: Tensor) -> tuple[Tensor, Tensor]:
        """Return the indices into the bucket, and the values."""
        scales, packed = message.tensor_split([self._blocks * _SCALE_BYTES])
        bits = _to_bits(packed, 8).flatten()[: self._bits].view(self._blocks, -1)
        bitmap, fields = bits.tensor_split([self._bitmap_bits], 1)
        fields = _from_bits(fields.short().reshape(self._blocks, self._count, -1)).long()
        ranks = torch.arange(self._count, device=message.device).repeat(self._blocks, 1)
        high = torch.searchsorted(bitmap.cumsum(1), ranks, right=True) - ranks
        indices = high << self._low_bits | fields >> _VALUE_BITS
        self._origins = self._origins.to(message.device)
        offsets, strides = self._origins.chunk(2, 1)
        indices = offsets + indices // self._width * strides + indices % self._width
        scales = scales.view(torch.bfloat16).view(-1, 2)
        return indices.flatten(), torch.cat([scales, -scales], 1).gather(1, fields & 3).flatten()

    def _extract_blocks(self, x: Tensor, region: _Region) -> Tensor:
        shape = region.down, region.across, self._height, self._width
        strides = self._height * region.stride, self._width, region.stride, 1
        return x[region.offset :].as_strided(shape, strides).reshape(-1, self._height * self._width)


def _cover_with_blocks(offset: int, shape: tuple[int, ...]) -> Iterator[tuple[tuple[int, int], _Region]]:
    """Cover a parameter with blocks: longer ones for vectors and thin matrices, smaller ones at the edges."""
    rows, columns = prod(shape[:1]), prod(shape[1:])
    if not rows * columns:
        return
    vertical = _split_length(rows, BLOCK // min(columns, SIDE))
    horizontal = _split_length(columns, BLOCK // min(rows, SIDE))
    for (top, height, down), (left, width, across) in product(vertical, horizontal):
        yield (height, width), _Region(offset + top * columns + left, columns, down, across)


def _split_length(length: int, step: int) -> Iterator[tuple[int, int, int]]:
    """Yield start, size and count of the whole steps in a length, and of the remainder."""
    whole, rest = divmod(length, step)
    if whole:
        yield 0, step, whole
    if rest:
        yield length - rest, rest, 1


def _quantize(values: Tensor) -> tuple[Tensor, Tensor]:
    """Split each row's magnitudes at their mean; return the means of both parts, and each value's level."""
    magnitudes = values.abs()
    # Where zeros were selected they get a level of their own, so that unused parameters do not move.
    large = magnitudes > magnitudes.mean(1, keepdim=True) * (magnitudes.amin(1, keepdim=True) > 0)
    members = torch.stack([~large, large], 1)
    scales = (magnitudes[:, None] * members).sum(2) / members.sum(2).clamp(min=1)
    return scales.bfloat16(), 2 * (values < 0) + large


def _to_bits(values: Tensor, width: int) -> Tensor:
    shifts = torch.arange(width, dtype=values.dtype, device=values.device)
    return (values[..., None] >> shifts & 1).to(torch.uint8)


def _from_bits(bits: Tensor) -> Tensor:
    shifts = torch.arange(bits.shape[-1], dtype=bits.dtype, device=bits.device)
    return (bits << shifts).sum(-1, dtype=bits.dtype)
