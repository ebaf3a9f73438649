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


class GradientRowRange(NamedTuple):
    """A range of consecutive rows of one parameter's gradient, which is viewed as a matrix."""

    name: str
    first: int
    height: int
    width: int


@dataclass(frozen=True)
class GradientChunk:
    """A group of gradients that is quantized and sent as one tensor of equally shaped sub-matrices
    (tiles).

    Attributes:
        parts: the row ranges of gradients that it holds.
        shape: ``(tiles, height, width)``, padded with zeros; the tiles divide evenly among the workers.
        bits: the bits per quantized element; None for a chunk of vectors and small tensors, which is sent
            unquantized in tiles of one element.
        rank: the rank of the low-rank factors that are sent with each tile when ``bits`` is 1 or 2.
    """

    parts: tuple[GradientRowRange, ...]
    shape: tuple[int, int, int]
    bits: int | None
    rank: int = 0

    @property
    def message_bits(self) -> int:
        """The size in bits of this chunk's quantized message, including scales and low-rank factors."""
        count, height, width = self.shape
        if self.bits is None:
            return count * torch.finfo(torch.float32).bits
        factors = _FACTOR_BITS * (self.rank + 1) if self.rank else 0  # with their exponents
        return count * (self.bits * height * width + (SCALE_BITS + factors) * (height + width))

    def iter_row_ranges_with_tiles(self) -> Iterator[tuple[GradientRowRange, slice]]:
        """Yield each gradient row range in this chunk, with the slice of the chunk's tiles that holds it."""
        _, height, width = self.shape
        end = 0
        for part in self.parts:
            begin, end = end, end + _ceil_div(part.height, height) * _ceil_div(part.width, width)
            yield part, slice(begin, end)

    def pack_into_tiles(self, flat: Mapping[str, Tensor], dtype: torch.dtype) -> Tensor:
        """Copy this chunk's gradients from ``flat`` (flattened, by parameter name) into a new zero-padded
        tensor ``[tiles, height, width]``.
        """
        like = flat[self.parts[0].name]
        padded = sum(part.height * part.width for part in self.parts) < math.prod(self.shape)
        tiles = (like.new_zeros if padded else like.new_empty)(self.shape, dtype=dtype)
        tiled, plain = zip(*self._iter_tile_and_gradient_views(tiles, flat), strict=True)
        torch._foreach_copy_(tiled, plain)
        return tiles

    def unpack_from_tiles(self, tiles: Tensor, flat: Mapping[str, Tensor]) -> None:
        """Copy this chunk's tensor ``[tiles, height, width]`` back into the flattened gradients; the inverse
        of :meth:`pack_into_tiles`.
        """
        tiled, plain = zip(*self._iter_tile_and_gradient_views(tiles.view(self.shape), flat), strict=True)
        torch._foreach_copy_(plain, tiled)

    def _iter_tile_and_gradient_views(
        self, tiles: Tensor, flat: Mapping[str, Tensor]
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield matching views of the tiled tensor and of the flattened gradients, for copying between the
        two.
        """
        _, height, width = self.shape
        for part, span in self.iter_row_ranges_with_tiles():
            matrix = flat[part.name].view(-1, part.width)[part.first : part.first + part.height]
            if self.bits is None:
                yield tiles[span].view_as(matrix), matrix
                continue
            grid = tiles[span].view(-1, _ceil_div(part.width, width), height, width).transpose(1, 2)
            for rows, columns in product(
                _split_axis_into_tiles(part.height, height), _split_axis_into_tiles(part.width, width)
            ):
                tiled = grid[rows.tiles, : rows.used, columns.tiles, : columns.used]
                yield tiled, matrix[rows.source, columns.source].view_as(tiled)


class _AxisTileRange(NamedTuple):
    """A run of tiles along one axis of a matrix that all hold the same number of rows or columns: the tiles'
    slice, that number, and the slice of the matrix that they cover.
    """

    tiles: slice
    used: int
    source: slice


def _split_axis_into_tiles(length: int, tile_length: int) -> Iterator[_AxisTileRange]:
    """Split a matrix axis of ``length`` into tiles of ``tile_length``; yield the run of full tiles, then the
    partly filled last tile.
    """
    full, rest = divmod(length, tile_length)
    if full:
        yield _AxisTileRange(slice(full), tile_length, slice(full * tile_length))
    if rest:
        yield _AxisTileRange(slice(full, None), rest, slice(full * tile_length, None))


def choose_chunk_size(numel: int, on_cpu: bool = False) -> int:
    """Return how many gradient elements to quantize and send at a time, for a model with ``numel``
    of them.
    """
    return min(
        max(_SMALLEST_CHUNK, numel // _CHUNKS_PER_MODEL), _LARGEST_ON_CPU if on_cpu else _LARGEST_CHUNK
    )


def split_gradients_into_chunks(
    shapes: Shapes, size: int, workers: int, bits: int | None
) -> list[GradientChunk]:
    """Group a model's gradients into chunks of about ``size`` elements that are sent together. Each is cut
    into sub-matrices (tiles) of the shape that sends the fewest bytes.

    Args:
        shapes: the gradients' shapes. A tensor with more than two axes is viewed as a matrix whose columns
            are its last axis. If that axis is short, as in a convolution, the rows are its first axis
            instead.
        size: the target number of elements per chunk; see :func:`choose_chunk_size`.
        workers: the number of workers among which a chunk's tiles are divided.
        bits: the bits per quantized element, or None for no quantization. Thin matrices get at least 4.
    """
    if bits and bits < 4:  # a chunk takes twice the operations there, and a third of the bytes
        size = max(size * 4 // 3, 2 * min(size, _SMALLEST_CHUNK))
    kinds: dict[tuple[int, ...], list[GradientRowRange]] = defaultdict(list)
    for name, shape in shapes.items():
        sides, numel = [side for side in shape if side != 1], math.prod(shape)
        if bits and len(sides) > 1 and numel >= SMALLEST_MATRIX:
            width = sides[-1] if sides[-1] >= _WIDE else numel // sides[0]
            matrix = numel // width, width
            kinds[tuple(min(side, _WIDE).bit_length() for side in matrix)].append(
                GradientRowRange(name, 0, *matrix)
            )
        elif numel:
            kinds[()].append(GradientRowRange(name, 0, numel, 1))
    return [
        _build_chunk(parts, workers, bits if kind else None)
        for kind, matrices in kinds.items()
        for parts in _group_row_ranges_by_size(matrices, size)
    ]


def compute_bits_per_element(shapes: Shapes, workers: int, bits: int, on_cpu: bool = False) -> float:
    """Return the average bits that quantized All-Reduce sends per gradient element, including scales,
    low-rank factors, padding and unquantized vectors.
    """
    numel = sum(map(math.prod, shapes.values()))
    chunks = split_gradients_into_chunks(shapes, choose_chunk_size(numel, on_cpu), workers, bits)
    return sum(chunk.message_bits for chunk in chunks) / numel


def _group_row_ranges_by_size(
    matrices: Sequence[GradientRowRange], group_numel: int
) -> Iterator[tuple[GradientRowRange, ...]]:
    """Yield groups of gradient row ranges with about ``group_numel`` elements each, by splitting large
    matrices and joining small ones.
    """
    group: list[GradientRowRange] = []
    filled = 0
    for name, _, height, width in matrices:
        splits = max(1, round(height * width / group_numel))
        step = _ceil_div(height, splits * _WIDE) * _WIDE
        for first in range(0, height, step):
            part = GradientRowRange(name, first, min(step, height - first), width)
            if group and filled + part.height * width / 2 > group_numel:
                yield tuple(group)
                group, filled = [], 0
            group.append(part)
            filled += part.height * width
    yield tuple(group)


@lru_cache(maxsize=1024)
def _build_chunk(row_ranges: tuple[GradientRowRange, ...], workers: int, bits: int | None) -> GradientChunk:
    """Return the :class:`GradientChunk` that sends these gradient row ranges, choosing its tile shape and
    rank. If 1 or 2 bits were asked for but would save few bytes over 4 bits, it uses 4.
    """
    numel = sum(part.height * part.width for part in row_ranges)
    if bits is None:
        return GradientChunk(row_ranges, (_ceil_div(numel, workers) * workers, 1, 1), None)
    plain = _build_chunk_with_best_tiling(row_ranges, workers, max(bits, 4), rank=0)
    if bits >= 4:
        return plain
    chunk = _build_chunk_with_best_tiling(row_ranges, workers, bits, _LOWEST_RANK)
    if chunk.message_bits > _WORTHWHILE * plain.message_bits:
        return plain
    ranked = (replace(chunk, rank=rank) for rank in range(_HIGHEST_RANK, _LOWEST_RANK, -1))
    return next((higher for higher in ranked if higher.message_bits <= (bits + _OVERHEAD) * numel), chunk)


def _build_chunk_with_best_tiling(
    row_ranges: tuple[GradientRowRange, ...], workers: int, bits: int, rank: int
) -> GradientChunk:
    """Return a :class:`GradientChunk` of these gradient row ranges, cut into sub-matrices (tiles) of the
    shape that sends the fewest bytes.
    """
    matrices = Counter((part.height, part.width) for part in row_ranges)

    def make_chunk(height: int, width: int) -> GradientChunk:
        tiles = sum(times * _ceil_div(m, height) * _ceil_div(n, width) for (m, n), times in matrices.items())
        return GradientChunk(row_ranges, (_ceil_div(tiles, workers) * workers, height, width), bits, rank)

    # Sides are multiples of a unit, so that a message is a whole number of bf16 values.
    unit, largest = (4, _LARGEST_FACTORIZED) if rank else (2, _LARGEST_TILE)
    heights, widths = (_list_candidate_tile_lengths(lengths, unit) for lengths in zip(*matrices, strict=True))
    chunks = (make_chunk(h, w) for h, w in product(heights, widths) if h * w <= largest)
    return min(chunks, key=lambda candidate: candidate.message_bits)


def _list_candidate_tile_lengths(matrix_dims: Sequence[int], multiple_of: int) -> list[int]:
    """Return candidate tile heights or widths: multiples of ``multiple_of`` that split the given matrix
    dimensions with little padding.
    """
    counts = [odd << power for odd in (1, 3) for power in range(12)]
    return sorted(
        {
            multiple_of * _ceil_div(length, multiple_of * count)
            for length in {*matrix_dims, 256}
            for count in counts
        }
    )


def _ceil_div(number: int, divisor: int) -> int:
    return -(-number // divisor)
