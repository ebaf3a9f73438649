"""Top-k of each 64 x 64 block, with two bits per value and Elias-Fano encoded indices.

A value is a sign and one of its block's two magnitudes: the means of the kept magnitudes below and above
their average. Vectors and thin matrices have longer blocks of up to 4,096 elements, and under FSDP2 each
shard has its own blocks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from hf_decentral.research.codecs.sparse import count_selected_elements
from hf_decentral.sync.codecs.base import Codec, Span, round_up_to_alignment

SIDE = 64
BLOCK = SIDE * SIDE
_VALUE_BITS = 2  # the sign, and which of the block's two magnitudes
_SCALE_BYTES = 4  # those magnitudes, in bfloat16


class _GridOfEqualBlocks(NamedTuple):
    """A rectangular area of a weight matrix that is covered by a grid of equally shaped top-k blocks."""

    offset: int  # in the bucket
    stride: int  # between rows of the matrix
    down: int  # number of blocks
    across: int


class BlockTopK(Codec):
    """A codec that sends the largest elements of each 64 x 64 block in 2 bits each, as in SparseLoCo. No
    block spans two parameters, so the result does not depend on how parameters are grouped into buckets.

    Args:
        density: fraction of each block that is sent, rounded up to a whole count.
        layout: the offset and shape of each parameter in the flat bucket.
    """

    spreads = True

    def __init__(self, density: float, layout: Sequence[Span] = ()) -> None:
        super().__init__()
        self._density = density
        regions: dict[tuple[int, int], list[_GridOfEqualBlocks]] = {}
        for span in layout:
            for shape, region in _tile_parameter_with_blocks(*span):
                regions.setdefault(shape, []).append(region)
        self._batches = [_BatchedBlockTopKCodec(shape, alike, density) for shape, alike in regions.items()]

    def fit(self, layout: Sequence[Span]) -> Codec:
        """Return a new codec whose blocks tile the parameters at the offsets and shapes in ``layout``."""
        return BlockTopK(self._density, layout)

    def size(self, numel: int) -> int:
        """Return the message size in bytes: the values, indices and scales of all blocks."""
        return round_up_to_alignment(sum(batch.nbytes for batch in self._batches))

    def contraction(self, numel: int) -> float:
        """Return the worst-case share of the input's squared norm that survives compression. It is reached
        when one element holds nearly all of a block's norm.
        """
        return 1 / BLOCK

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Compress ``x`` into the message ``code``: the scales, indices and 2-bit values of each block's
        largest elements.
        """
        for batch, part in self._split_message(code):
            part.copy_(batch.encode(x))

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Add ``weight`` times the decoded sparse values to ``out``."""
        for batch, part in self._split_message(code):
            indices, values = batch.decode(part)
            out.index_add_(0, indices, values.to(out.dtype).mul_(weight))
        return out

    def _split_message(self, message: Tensor) -> Iterator[tuple[_BatchedBlockTopKCodec, Tensor]]:
        sizes = [batch.nbytes for batch in self._batches]
        return zip(self._batches, message[: sum(sizes)].split_with_sizes(sizes), strict=True)


class _BatchedBlockTopKCodec:
    """The top-k encoder and decoder for all blocks of one shape in a bucket, which it processes as
    one batch.

    The selected indices of a block are sorted and compressed to a fixed size (Elias-Fano coding). Their low
    bits are sent directly. If the high bits of the ``i``-th index have the value ``h``, bit ``h + i`` of a
    bitmap is set. Selecting 128 of 4,096 elements then takes 7 bits per index instead of 12.
    """

    def __init__(self, shape: tuple[int, int], regions: Sequence[_GridOfEqualBlocks], density: float) -> None:
        self._height, self._width = shape
        self._regions = regions
        self._count = count_selected_elements(density, prod(shape))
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
        """Return the bytes that encode the largest elements of this batch's blocks in the flat
        bucket ``x``.
        """
        blocks = torch.cat([self._extract_blocks(x, region) for region in self._regions])
        indices = blocks.abs().topk(self._count, sorted=False).indices.sort().values
        scales, levels = _quantize_to_two_bits(blocks.gather(1, indices))
        bitmap = x.new_zeros((self._blocks, self._bitmap_bits), dtype=torch.uint8)
        bitmap.scatter_(1, (indices >> self._low_bits) + torch.arange(self._count, device=x.device), 1)
        fields = _unpack_bits((indices << _VALUE_BITS | levels).short(), self._field_bits)
        bits = pad(torch.cat([bitmap, fields.flatten(1)], 1).flatten(), (0, self._padding))
        return torch.cat([scales.view(torch.uint8).flatten(), _pack_bits(bits.view(-1, 8))])

    def decode(self, message: Tensor) -> tuple[Tensor, Tensor]:
        """Decode a message into the flat bucket indices and the values of the elements that were sent."""
        scales, packed = message.tensor_split([self._blocks * _SCALE_BYTES])
        bits = _unpack_bits(packed, 8).flatten()[: self._bits].view(self._blocks, -1)
        bitmap, fields = bits.tensor_split([self._bitmap_bits], 1)
        fields = _pack_bits(fields.short().reshape(self._blocks, self._count, -1)).long()
        ranks = torch.arange(self._count, device=message.device).repeat(self._blocks, 1)
        high = torch.searchsorted(bitmap.cumsum(1), ranks, right=True) - ranks
        indices = high << self._low_bits | fields >> _VALUE_BITS
        self._origins = self._origins.to(message.device)
        offsets, strides = self._origins.chunk(2, 1)
        indices = offsets + indices // self._width * strides + indices % self._width
        scales = scales.view(torch.bfloat16).view(-1, 2)
        return indices.flatten(), torch.cat([scales, -scales], 1).gather(1, fields & 3).flatten()

    def _extract_blocks(self, x: Tensor, region: _GridOfEqualBlocks) -> Tensor:
        shape = region.down, region.across, self._height, self._width
        strides = self._height * region.stride, self._width, region.stride, 1
        return x[region.offset :].as_strided(shape, strides).reshape(-1, self._height * self._width)


def _tile_parameter_with_blocks(
    offset: int, shape: tuple[int, ...]
) -> Iterator[tuple[tuple[int, int], _GridOfEqualBlocks]]:
    """Tile a parameter with 64 x 64 blocks, and yield each block shape with the region that it covers.
    Vectors and thin matrices get longer blocks, and edges smaller ones.
    """
    rows = prod(shape[:1])
    columns = prod(shape[1:])
    if not rows * columns:
        return
    vertical = _split_axis_into_blocks(rows, BLOCK // min(columns, SIDE))
    horizontal = _split_axis_into_blocks(columns, BLOCK // min(rows, SIDE))
    for (top, height, down), (left, width, across) in product(vertical, horizontal):
        yield (height, width), _GridOfEqualBlocks(offset + top * columns + left, columns, down, across)


def _split_axis_into_blocks(length: int, block_size: int) -> Iterator[tuple[int, int, int]]:
    """Split ``length`` into pieces of ``block_size``, and yield ``(start, size, count)`` for the full pieces
    and then for the remainder.
    """
    whole, rest = divmod(length, block_size)
    if whole:
        yield 0, block_size, whole
    if rest:
        yield length - rest, rest, 1


def _quantize_to_two_bits(values: Tensor) -> tuple[Tensor, Tensor]:
    """Quantize each row to 2 bits per value: the sign, and whether the magnitude is above the row's mean.
    Return each row's two scales (its mean small and mean large magnitude) and the 2-bit levels.
    """
    magnitudes = values.abs()
    # Where zeros were selected they get a level of their own, so that unused parameters do not move.
    large = magnitudes > magnitudes.mean(1, keepdim=True) * (magnitudes.amin(1, keepdim=True) > 0)
    members = torch.stack([~large, large], 1)
    scales = (magnitudes[:, None] * members).sum(2) / members.sum(2).clamp(min=1)
    return scales.bfloat16(), 2 * (values < 0) + large


def _unpack_bits(values: Tensor, bits_per_value: int) -> Tensor:
    shifts = torch.arange(bits_per_value, dtype=values.dtype, device=values.device)
    return (values[..., None] >> shifts & 1).to(torch.uint8)


def _pack_bits(bits: Tensor) -> Tensor:
    shifts = torch.arange(bits.shape[-1], dtype=bits.dtype, device=bits.device)
    return (bits << shifts).sum(-1, dtype=bits.dtype)
