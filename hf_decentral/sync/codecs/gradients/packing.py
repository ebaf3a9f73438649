"""Copy gradients into a chunk's tiles and back, in a number of kernels that equal matrices do not raise.

On CUDA, a foreach copy is one kernel only if each pair of tensors is dense and has equal strides. That holds
for vectors, and for matrices that are as wide as a tile. Any other matrix takes up to four strided copies, so
a GPU first stacks the small ones of each shape.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product
from typing import NamedTuple

import torch
from torch import Tensor

_LARGEST_STACKED = 1 << 19  # elements; a GPU copies about so many twice in the time of a kernel's launch
_FEWEST_STACKED = 3  # matrices; a stack has kernels of its own


class GradientRowRange(NamedTuple):
    """A range of consecutive rows of one parameter's gradient, which is viewed as a matrix."""

    name: str
    first: int
    height: int
    width: int

    def orient(self, transposes_tall: bool) -> GradientRowRange:
        """Return this range with the height and width that it has in its tiles."""
        if transposes_tall and self.height > self.width:
            return self._replace(height=self.width, width=self.height)
        return self


class _Window(NamedTuple):
    """The arguments of ``as_strided``, with the offset counted from a contiguous tensor's first element."""

    size: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int


class _Stack(NamedTuple):
    """Matrices of one shape, which are tiled together.

    Attributes:
        rows: each matrix, in its gradient.
        spans: the tiles of each matrix, in the chunk.
        joined_span: all those tiles, if they are adjacent.
        blocks: matching windows of the stack's tiles and of its matrices.
    """

    rows: list[tuple[str, _Window]]
    spans: list[_Window]
    joined_span: _Window | None
    blocks: list[tuple[_Window, _Window]]


class TilePacker:
    """The copies between flat gradients and one chunk's tiles, which are planned once.

    Args:
        parts: the chunk's row ranges, each with the slice of the tiles that holds it.
        shape: the chunk's ``(tiles, height, width)``.
        stacks: whether to stack small matrices. That saves kernels, and costs passes over their memory.
        transposes_tall: whether the tiles hold tall matrices transposed.
    """

    def __init__(
        self,
        parts: Iterable[tuple[GradientRowRange, slice]],
        shape: tuple[int, int, int],
        stacks: bool,
        transposes_tall: bool,
    ) -> None:
        _, height, width = shape
        self._shape = shape
        self._dense_rows: list[tuple[str, _Window]] = []
        self._dense_spans: list[_Window] = []
        # Separate from the dense ones, since one strided pair makes a loop of a whole foreach copy.
        self._block_rows: list[tuple[str, _Window]] = []
        self._block_spans: list[_Window] = []
        self._stacks: list[_Stack] = []

        by_shape = defaultdict(list)
        for part, span in parts:
            by_shape[part.height, part.width].append((part, span))
        self._is_padded = sum(m * n * len(equal) for (m, n), equal in by_shape.items()) < math.prod(shape)

        for matrix, equal in by_shape.items():
            numel = math.prod(matrix)
            rows = [(part.name, _Window((numel,), (1,), part.first * part.width)) for part, _ in equal]
            starts = [span.start * height * width for _, span in equal]
            oriented = equal[0][0].orient(transposes_tall)
            is_transposed = oriented.width != matrix[1]
            tiling = (oriented.height, oriented.width), is_transposed, (height, width)
            is_small = numel <= _LARGEST_STACKED or transposes_tall  # an adapter has hundreds of matrices
            if matrix[1] == width and not is_transposed:
                self._dense_rows += rows
                self._dense_spans += [_Window((numel,), (1,), start) for start in starts]
            elif stacks and is_small and len(equal) >= _FEWEST_STACKED:
                length = equal[0][1].stop * height * width - starts[0]
                spans = [_Window((length,), (1,), start) for start in starts]
                total = length * len(equal)
                is_adjacent = starts[-1] + length - starts[0] == total
                joined_span = _Window((total,), (1,), starts[0]) if is_adjacent else None
                blocks = list(_iter_blocks(len(equal), *tiling))
                self._stacks.append(_Stack(rows, spans, joined_span, blocks))
            else:
                for (name, window), start in zip(rows, starts, strict=True):
                    for tiled, plain in _iter_blocks(1, *tiling, start, window.offset):
                        self._block_rows.append((name, plain))
                        self._block_spans.append(tiled)

    def pack(self, flat: Mapping[str, Tensor], dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return the gradients as new tiles, padded with zeros."""
        allocate = torch.zeros if self._is_padded else torch.empty
        tiles = allocate(self._shape, dtype=dtype, device=device)
        if self._dense_rows:
            torch._foreach_copy_(_view_spans(tiles, self._dense_spans), _view_rows(flat, self._dense_rows))
        if self._block_rows:
            torch._foreach_copy_(_view_spans(tiles, self._block_spans), _view_rows(flat, self._block_rows))
        for rows, spans, joined_span, blocks in self._stacks:
            matrices = torch.cat(_view_rows(flat, rows))
            if joined_span:
                stacked = _view(tiles, joined_span)
            else:
                stacked = allocate(len(spans), *spans[0].size, dtype=matrices.dtype, device=device)
            for tiled, plain in blocks:
                _view(stacked, tiled).copy_(_view(matrices, plain))
            if not joined_span:
                torch._foreach_copy_(_view_spans(tiles, spans), stacked.unbind())
        return tiles

    def unpack(self, tiles: Tensor, flat: Mapping[str, Tensor]) -> None:
        """Copy tiles into the gradients."""
        tiles = tiles.view(self._shape).contiguous()
        if self._dense_rows:
            torch._foreach_copy_(_view_rows(flat, self._dense_rows), _view_spans(tiles, self._dense_spans))
        if self._block_rows:
            torch._foreach_copy_(_view_rows(flat, self._block_rows), _view_spans(tiles, self._block_spans))
        for rows, spans, joined_span, blocks in self._stacks:
            stacked = _view(tiles, joined_span) if joined_span else torch.cat(_view_spans(tiles, spans))
            targets = _view_rows(flat, rows)
            matrices = tiles.new_empty(len(targets), len(targets[0]))
            for tiled, plain in blocks:
                _view(matrices, plain).copy_(_view(stacked, tiled))
            torch._foreach_copy_(targets, matrices.unbind())


def _view(tensor: Tensor, window: _Window) -> Tensor:
    size, stride, offset = window
    if not tensor.is_contiguous():
        (step,) = tensor.view(-1).stride()
        stride = tuple(step * length for length in stride)
        offset *= step
    return tensor.as_strided(size, stride, tensor.storage_offset() + offset)


def _view_spans(tiles: Tensor, spans: Sequence[_Window]) -> list[Tensor]:
    start = tiles.storage_offset()
    return [tiles.as_strided(size, stride, start + offset) for size, stride, offset in spans]


def _view_rows(flat: Mapping[str, Tensor], rows: Sequence[tuple[str, _Window]]) -> list[Tensor]:
    # Most ranges are a whole gradient, and a view costs the host more than a small copy does.
    return [
        flat[name] if flat[name].shape == window.size else _view(flat[name], window) for name, window in rows
    ]


def _iter_blocks(
    count: int,
    matrix: tuple[int, int],
    is_transposed: bool,
    tile: tuple[int, int],
    tiled_start: int = 0,
    plain_start: int = 0,
) -> Iterator[tuple[_Window, _Window]]:
    """Yield matching windows of the tiles of ``count`` adjacent matrices, and of those matrices.

    A block is a rectangle of tiles that are equally full: the inner ones, two edges and the corner. Its axes
    are the matrix, the row of tiles, the row in a tile, the column of tiles and the column in a tile.
    If ``is_transposed``, the gradients hold the transposes of matrices of the shape ``matrix``.
    """
    rows, columns = matrix
    height, width = tile
    area = height * width
    tile_row = math.ceil(columns / width) * area
    tiled_stride = (math.ceil(rows / height) * tile_row, tile_row, width, area, 1)
    row_step, column_step = (1, rows) if is_transposed else (columns, 1)
    plain_stride = (rows * columns, height * row_step, row_step, width * column_step, column_step)
    for (top, *down), (left, *across) in product(_split_axis(rows, height), _split_axis(columns, width)):
        size = (count, *down, *across)
        tiled = _Window(size, tiled_stride, tiled_start + top * tile_row + left * area)
        plain = _Window(
            size, plain_stride, plain_start + top * height * row_step + left * width * column_step
        )
        yield tiled, plain


def _split_axis(length: int, tile_length: int) -> Iterator[tuple[int, int, int]]:
    """Yield the first tile, the number of tiles and their used length: of the full ones, then of the last."""
    full, rest = divmod(length, tile_length)
    if full:
        yield 0, full, tile_length
    if rest:
        yield full, 1, rest
