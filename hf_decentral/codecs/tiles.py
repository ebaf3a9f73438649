"""How a model's gradients are cut into pieces, and the matrices of a piece into tiles of one shape.

A tile lies inside one parameter, so its scales never mix parameters. All tiles of a piece form one tensor, so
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

SMALLEST_MATRIX = 1024  # numbers; smaller tensors, and vectors, are not quantized
SCALE_BITS = 16
_PIECES = 11  # of a model: more would overlap better with backward, and launch more kernels
_SMALLEST_PIECE, _LARGEST_PIECE = 1 << 18, 1 << 25  # numbers; the upper bound limits temporary memory
_LARGEST_ON_CPU = 1 << 20  # no launches to save there, and large temporaries cause page faults
_LARGEST_TILE = 1 << 17  # numbers; in larger tiles an outlier would coarsen more of its neighbours
_WIDE = 64  # matrices with at least so many rows and columns can share a tile shape with little padding
# Below 4 bits:
_FACTOR_BITS = 8
_LARGEST_FACTORIZED = 1 << 20  # numbers of a tile; factors weigh less in large ones
_LOWEST_RANK, _HIGHEST_RANK = 4, 32
_OVERHEAD = 0.55  # bits per number for factors, scales and padding, which set the rank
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
        parts: what it holds.
        shape: ``(tiles, height, width)``, padded with zeros; the tiles divide evenly among the workers.
        bits: of a quantized number; None for vectors and small tensors, whose tiles are single numbers.
        rank: of the factors that go with a tile in one or two bits.
    """

    parts: tuple[Rows, ...]
    shape: tuple[int, int, int]
    bits: int | None
    rank: int = 0

    @property
    def message_bits(self) -> int:
        """The size of all its tiles on the wire."""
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
            begin, end = end, end + _ceil(part.height, height) * _ceil(part.width, width)
            yield part, slice(begin, end)

    def gather(self, flat: Mapping[str, Tensor], dtype: torch.dtype) -> Tensor:
        """Return the tiles of flat gradients."""
        like = flat[self.parts[0].name]
        padded = sum(part.height * part.width for part in self.parts) < math.prod(self.shape)
        tiles = (like.new_zeros if padded else like.new_empty)(self.shape, dtype=dtype)
        tiled, plain = zip(*self._views(tiles, flat), strict=True)
        torch._foreach_copy_(tiled, plain)
        return tiles

    def scatter(self, tiles: Tensor, flat: Mapping[str, Tensor]) -> None:
        """Write tiles back into flat gradients."""
        tiled, plain = zip(*self._views(tiles.view(self.shape), flat), strict=True)
        torch._foreach_copy_(plain, tiled)

    def _views(self, tiles: Tensor, flat: Mapping[str, Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield pairs of views of the same numbers: in the tiles, and in the gradients."""
        _, height, width = self.shape
        for part, span in self.spans():
            matrix = flat[part.name].view(-1, part.width)[part.first : part.first + part.height]
            if self.bits is None:
                yield tiles[span].view_as(matrix), matrix
                continue
            grid = tiles[span].view(-1, _ceil(part.width, width), height, width).transpose(1, 2)
            for rows, columns in product(_runs(part.height, height), _runs(part.width, width)):
                tiled = grid[rows.tiles, : rows.used, columns.tiles, : columns.used]
                yield tiled, matrix[rows.numbers, columns.numbers].view_as(tiled)


class _Run(NamedTuple):
    tiles: slice
    used: int
    numbers: slice


def _runs(length: int, side: int) -> Iterator[_Run]:
    """Yield the full tiles along one axis, then the partly filled one at its end."""
    full, rest = divmod(length, side)
    if full:
        yield _Run(slice(full), side, slice(full * side))
    if rest:
        yield _Run(slice(full, None), rest, slice(full * side, None))


def choose_chunk_size(numbers: int, on_cpu: bool = False) -> int:
    """Return about how many gradients are sent together, for a model with so many."""
    return min(max(_SMALLEST_PIECE, numbers // _PIECES), _LARGEST_ON_CPU if on_cpu else _LARGEST_PIECE)


def split_into_chunks(shapes: Shapes, size: int, workers: int, bits: int | None) -> list[Chunk]:
    """Return pieces of about ``size`` numbers, with the tile shapes that send the fewest bytes.

    Args:
        shapes: the gradients. A tensor with more than two axes is a matrix with its last axis as columns,
            or, where that is short as in a convolution, with its first axis as rows.
        size: see :func:`choose_chunk_size`.
        workers: among how many the tiles of a piece are divided.
        bits: of a quantized number; None: nothing is quantized. Thin matrices take at least 4.
    """
    if bits and bits < 4:  # a piece takes twice the operations there, and a third of the bytes
        size = max(size * 4 // 3, 2 * min(size, _SMALLEST_PIECE))
    kinds: dict[tuple[int, ...], list[Rows]] = defaultdict(list)
    for name, shape in shapes.items():
        sides, numbers = [side for side in shape if side != 1], math.prod(shape)
        if bits and len(sides) > 1 and numbers >= SMALLEST_MATRIX:
            width = sides[-1] if sides[-1] >= _WIDE else numbers // sides[0]
            matrix = numbers // width, width
            kinds[tuple(min(side, _WIDE).bit_length() for side in matrix)].append(Rows(name, 0, *matrix))
        elif numbers:
            kinds[()].append(Rows(name, 0, numbers, 1))
    return [
        _tiled(parts, workers, bits if kind else None)
        for kind, matrices in kinds.items()
        for parts in _grouped(matrices, size)
    ]


def bits_per_number(shapes: Shapes, workers: int, bits: int, on_cpu: bool = False) -> float:
    """Return the bits that a gradient takes on the wire, with factors, scales, padding and vectors."""
    numbers = sum(map(math.prod, shapes.values()))
    pieces = split_into_chunks(shapes, choose_chunk_size(numbers, on_cpu), workers, bits)
    return sum(piece.message_bits for piece in pieces) / numbers


def _grouped(matrices: Sequence[Rows], size: int) -> Iterator[tuple[Rows, ...]]:
    """Split large matrices and join small ones, so that each group is as near to ``size`` as it gets."""
    group: list[Rows] = []
    filled = 0
    for name, _, height, width in matrices:
        splits = max(1, round(height * width / size))
        step = _ceil(height, splits * _WIDE) * _WIDE
        for first in range(0, height, step):
            part = Rows(name, first, min(step, height - first), width)
            if group and filled + part.height * width / 2 > size:
                yield tuple(group)
                group, filled = [], 0
            group.append(part)
            filled += part.height * width
    yield tuple(group)


@lru_cache(maxsize=1024)
def _tiled(parts: tuple[Rows, ...], workers: int, bits: int | None) -> Chunk:
    numbers = sum(part.height * part.width for part in parts)
    if bits is None:
        return Chunk(parts, (_ceil(numbers, workers) * workers, 1, 1), None)
    plain = _smallest(parts, workers, max(bits, 4), rank=0)
    if bits >= 4:
        return plain
    piece = _smallest(parts, workers, bits, _LOWEST_RANK)
    if piece.message_bits > _WORTHWHILE * plain.message_bits:
        return plain
    ranked = (replace(piece, rank=rank) for rank in range(_HIGHEST_RANK, _LOWEST_RANK, -1))
    return next((higher for higher in ranked if higher.message_bits <= (bits + _OVERHEAD) * numbers), piece)


def _smallest(parts: tuple[Rows, ...], workers: int, bits: int, rank: int) -> Chunk:
    """Return the piece with the tile shape that sends the fewest bytes."""
    matrices = Counter((part.height, part.width) for part in parts)

    def piece(height: int, width: int) -> Chunk:
        tiles = sum(times * _ceil(m, height) * _ceil(n, width) for (m, n), times in matrices.items())
        return Chunk(parts, (_ceil(tiles, workers) * workers, height, width), bits, rank)

    # Sides are multiples of a unit, so that a message is whole bf16 numbers.
    unit, largest = (4, _LARGEST_FACTORIZED) if rank else (2, _LARGEST_TILE)
    heights, widths = (_sides(lengths, unit) for lengths in zip(*matrices, strict=True))
    pieces = (piece(h, w) for h, w in product(heights, widths) if h * w <= largest)
    return min(pieces, key=lambda candidate: candidate.message_bits)


def _sides(lengths: Sequence[int], unit: int) -> list[int]:
    """Return the sides worth trying for a tile."""
    counts = [odd << power for odd in (1, 3) for power in range(12)]
    return sorted({unit * _ceil(length, unit * count) for length in {*lengths, 256} for count in counts})


def _ceil(number: int, divisor: int) -> int:
    return -(-number // divisor)
