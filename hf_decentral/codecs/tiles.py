"""Split a model's gradients into chunks, and the matrices of a chunk into tiles of one shape.

A tile is inside one parameter, so its scales never mix parameters. All tiles of a chunk form one tensor, so
the number of device operations depends neither on the parameters in it nor on the number of hosts. The layout
follows from the shapes alone, not from DistributedDataParallel's buckets, which change after the first step.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import product
from typing import NamedTuple

import torch
from torch import Tensor

Shapes = Mapping[str, Sequence[int]]
"""The shape of each gradient by its name, in the order in which backward is expected to produce them."""

SMALLEST_MATRIX = 1024  # elements; smaller tensors, and vectors, are not quantized
SCALE_BITS = 16
_CHUNKS_PER_MODEL = 11  # chunks per model: more would overlap better with backward, and launch more kernels
_SMALLEST_CHUNK, _LARGEST_CHUNK = 1 << 18, 1 << 25  # elements; the upper bound limits temporary memory
_LARGEST_ON_CPU = 1 << 20  # no launches to save there, and large temporaries cause page faults
_LARGEST_TILE = 1 << 17  # elements; in larger tiles an outlier would coarsen more of its neighbours
_WIDE = 64  # matrices with at least this many rows and columns can share a tile shape with little padding
# Below 4 bits:
_FACTOR_BITS = 8
_LARGEST_FACTORIZED = 1 << 20  # elements of a tile; factors weigh less in large ones
_LOWEST_RANK, _HIGHEST_RANK = 4, 32
_OVERHEAD = 0.55  # bits per element for factors, scales and padding, which set the rank
_WORTHWHILE = 0.8  # of the bytes in 4 bits; matrices that would need more are sent in 4 bits


class Rows(NamedTuple):
    """Consecutive rows of a gradient, seen as a matrix."""

    name: str
    first: int
    height: int
    width: int


@dataclass(frozen=True)
class Chunk:
    """Gradients that are sent together.

    Attributes:
        parts: the row ranges of gradients that it holds.
        shape: ``(tiles, height, width)``, padded with zeros; the tiles divide evenly among the workers.
        bits: per quantized element; None for vectors and small tensors, whose tiles are single elements.
        rank: of the factors that go with a tile in one or two bits.
    """

    parts: tuple[Rows, ...]
    shape: tuple[int, int, int]
    bits: int | None
    rank: int = 0

    @property
    def message_bits(self) -> int:
        """The bits that are sent for all its tiles, with scales and factors."""
        count, height, width = self.shape
        if self.bits is None:
            return count * torch.finfo(torch.float32).bits
        factors = _FACTOR_BITS * (self.rank + 1) if self.rank else 0  # with their exponents
        return count * (self.bits * height * width + (SCALE_BITS + factors) * (height + width))

    def spans(self) -> Iterator[tuple[Rows, slice]]:
        """Yield each part with the range of its tiles."""
        _, height, width = self.shape
        end = 0
        for part in self.parts:
            begin, end = end, end + _ceil_div(part.height, height) * _ceil_div(part.width, width)
            yield part, slice(begin, end)

    def gather(self, flat: Mapping[str, Tensor], dtype: torch.dtype) -> Tensor:
        """Return the tiles of flat gradients."""
        like = flat[self.parts[0].name]
        padded = sum(part.height * part.width for part in self.parts) < math.prod(self.shape)
        tiles = (like.new_zeros if padded else like.new_empty)(self.shape, dtype=dtype)
        tiled, plain = zip(*self._pair_views(tiles, flat), strict=True)
        torch._foreach_copy_(tiled, plain)
        return tiles

    def scatter(self, tiles: Tensor, flat: Mapping[str, Tensor]) -> None:
        """Write tiles back into flat gradients."""
        tiled, plain = zip(*self._pair_views(tiles.view(self.shape), flat), strict=True)
        torch._foreach_copy_(plain, tiled)

    def _pair_views(self, tiles: Tensor, flat: Mapping[str, Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield pairs of views of the same elements: in the tiles, and in the gradients."""
        _, height, width = self.shape
        for part, span in self.spans():
            matrix = flat[part.name].view(-1, part.width)[part.first : part.first + part.height]
            if self.bits is None:
                yield tiles[span].view_as(matrix), matrix
                continue
            grid = tiles[span].view(-1, _ceil_div(part.width, width), height, width).transpose(1, 2)
            for rows, columns in product(_split_axis(part.height, height), _split_axis(part.width, width)):
                tiled = grid[rows.tiles, : rows.used, columns.tiles, : columns.used]
                yield tiled, matrix[rows.source, columns.source].view_as(tiled)


class _TileRun(NamedTuple):
    """Equally filled tiles along one axis: their range, the length used in each, and the matrix's range."""

    tiles: slice
    used: int
    source: slice


def _split_axis(length: int, side: int) -> Iterator[_TileRun]:
    """Yield the full tiles along one axis, then the partly filled one at its end."""
    full, rest = divmod(length, side)
    if full:
        yield _TileRun(slice(full), side, slice(full * side))
    if rest:
        yield _TileRun(slice(full, None), rest, slice(full * side, None))


def choose_chunk_size(numbers: int, on_cpu: bool = False) -> int:
    """Return the target number of elements per chunk, for a model with ``numbers`` of them."""
    return min(
        max(_SMALLEST_CHUNK, numbers // _CHUNKS_PER_MODEL), _LARGEST_ON_CPU if on_cpu else _LARGEST_CHUNK
    )


def split_into_chunks(shapes: Shapes, size: int, workers: int, bits: int | None) -> list[Chunk]:
    """Return chunks of about ``size`` elements, with the tile shapes that send the fewest bytes.

    Args:
        shapes: the gradients. A tensor with more than two axes is a matrix with its last axis as columns,
            or, where that is short as in a convolution, with its first axis as rows.
        size: see :func:`choose_chunk_size`.
        workers: the number of workers among which a chunk's tiles are divided.
        bits: per quantized element; None quantizes nothing. Thin matrices take at least 4.
    """
    if bits and bits < 4:  # a chunk takes twice the operations there, and a third of the bytes
        size = max(size * 4 // 3, 2 * min(size, _SMALLEST_CHUNK))
    kinds: dict[tuple[int, ...], list[Rows]] = defaultdict(list)
    for name, shape in shapes.items():
        sides, numel = [side for side in shape if side != 1], math.prod(shape)
        if bits and len(sides) > 1 and numel >= SMALLEST_MATRIX:
            width = sides[-1] if sides[-1] >= _WIDE else numel // sides[0]
            matrix = numel // width, width
            kinds[tuple(min(side, _WIDE).bit_length() for side in matrix)].append(Rows(name, 0, *matrix))
        elif numel:
            kinds[()].append(Rows(name, 0, numel, 1))
    return [
        _build_chunk(parts, workers, bits if kind else None)
        for kind, matrices in kinds.items()
        for parts in _group_matrices(matrices, size)
    ]


def bits_per_number(shapes: Shapes, workers: int, bits: int, on_cpu: bool = False) -> float:
    """Return the bits sent per gradient element, with factors, scales, padding and vectors."""
    numel = sum(map(math.prod, shapes.values()))
    chunks = split_into_chunks(shapes, choose_chunk_size(numel, on_cpu), workers, bits)
    return sum(chunk.message_bits for chunk in chunks) / numel


def _group_matrices(matrices: Sequence[Rows], size: int) -> Iterator[tuple[Rows, ...]]:
    """Split large matrices and join small ones, so that each group is as near to ``size`` as it gets."""
    group: list[Rows] = []
    filled = 0
    for name, _, height, width in matrices:
        splits = max(1, round(height * width / size))
        step = _ceil_div(height, splits * _WIDE) * _WIDE
        for first in range(0, height, step):
            part = Rows(name, first, min(step, height - first), width)
            if group and filled + part.height * width / 2 > size:
                yield tuple(group)
                group, filled = [], 0
            group.append(part)
            filled += part.height * width
    yield tuple(group)


@lru_cache(maxsize=1024)
def _build_chunk(parts: tuple[Rows, ...], workers: int, bits: int | None) -> Chunk:
    """Return the chunk of these parts, with the tile shape, bits and rank that suit them."""
    numel = sum(part.height * part.width for part in parts)
    if bits is None:
        return Chunk(parts, (_ceil_div(numel, workers) * workers, 1, 1), None)
    plain = _choose_tile_shape(parts, workers, max(bits, 4), rank=0)
    if bits >= 4:
        return plain
    chunk = _choose_tile_shape(parts, workers, bits, _LOWEST_RANK)
    if chunk.message_bits > _WORTHWHILE * plain.message_bits:
        return plain
    ranked = (replace(chunk, rank=rank) for rank in range(_HIGHEST_RANK, _LOWEST_RANK, -1))
    return next((higher for higher in ranked if higher.message_bits <= (bits + _OVERHEAD) * numel), chunk)


def _choose_tile_shape(parts: tuple[Rows, ...], workers: int, bits: int, rank: int) -> Chunk:
    """Return the chunk with the tile shape that sends the fewest bytes."""
    matrices = Counter((part.height, part.width) for part in parts)

    def make_chunk(height: int, width: int) -> Chunk:
        tiles = sum(times * _ceil_div(m, height) * _ceil_div(n, width) for (m, n), times in matrices.items())
        return Chunk(parts, (_ceil_div(tiles, workers) * workers, height, width), bits, rank)

    # Sides are multiples of a unit, so that a message is a whole number of bf16 values.
    unit, largest = (4, _LARGEST_FACTORIZED) if rank else (2, _LARGEST_TILE)
    heights, widths = (_list_tile_sides(lengths, unit) for lengths in zip(*matrices, strict=True))
    chunks = (make_chunk(h, w) for h, w in product(heights, widths) if h * w <= largest)
    return min(chunks, key=lambda candidate: candidate.message_bits)


def _list_tile_sides(lengths: Sequence[int], unit: int) -> list[int]:
    """Return the sides worth trying for a tile."""
    counts = [odd << power for odd in (1, 3) for power in range(12)]
    return sorted({unit * _ceil_div(length, unit * count) for length in {*lengths, 256} for count in counts})


def _ceil_div(number: int, divisor: int) -> int:
    return -(-number // divisor)
