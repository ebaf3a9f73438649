"""Triton functions that the kernels of several formats share. The grid's first axis counts the tiles."""

from __future__ import annotations

import triton
import triton.language as tl

MOST_PROGRAMS = (1 << 16) - 1
"""CUDA's limit for a grid's second axis."""
SMALLEST_DOT = tl.constexpr(16)
"""The shortest side of a matrix in ``tl.dot``."""


@triton.jit
def locate(
    values: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    rows: tl.tensor,
    columns: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ALIGNED: tl.constexpr,
) -> tuple[tl.tensor, tl.tensor]:
    """Return the pointers to some rows of this program's tile, and a mask that leaves out its padding.

    ``values`` is a tensor ``[tiles, height, width]`` if ``table`` is None. Otherwise it only gives the dtype,
    and the tiles lie where tile_table.py says.
    """
    tile = tl.program_id(0).to(tl.int64)
    if table is None:
        start = values + tile * height * width
        stride = width
    else:
        entry = table + 5 * tile
        start = tl.load(addresses + tl.load(entry)).to(values.dtype) + tl.load(entry + 1)
        stride = tl.load(entry + 2)
        height = tl.load(entry + 3).to(tl.int32)
        width = tl.load(entry + 4).to(tl.int32)
        if ALIGNED:  # so that a thread moves 16 bytes at once
            start = tl.multiple_of(start, 16)
            stride = tl.multiple_of(stride, 16)
            width = tl.multiple_of(width, 16)
    is_inside = (rows < height)[:, None] & (columns < width)[None, :]
    return start + rows[:, None] * stride + columns[None, :], is_inside


@triton.jit
def round_to_bf16(values: tl.tensor) -> tl.tensor:
    """Round float32 values to the nearest even bf16 by their bits, since Triton's interpreter truncates."""
    bits = values.to(tl.int32, bitcast=True)
    rounded = ((bits + 0x7FFF + ((bits >> 16) & 1)) & -0x10000).to(tl.float32, bitcast=True)
    return tl.where(values == values, rounded, values)  # a GPU's NaN has all bits set, and would wrap around


@triton.jit
def load_scales(message: tl.tensor, indices: tl.tensor, mask: tl.tensor) -> tl.tensor:
    """Return the bf16 values at the start of some bytes, and 1 outside the mask."""
    bits = tl.load(message.to(tl.pointer_type(tl.int16)) + indices, mask, other=0x3F80)
    return (bits.to(tl.int32) << 16).to(tl.float32, bitcast=True)


@triton.jit
def store_scales(message: tl.tensor, indices: tl.tensor, scales: tl.tensor, mask: tl.tensor) -> None:
    """Write values in bf16 to the start of some bytes."""
    bits = round_to_bf16(scales).to(tl.int32, bitcast=True) >> 16
    tl.store(message.to(tl.pointer_type(tl.int16)) + indices, bits.to(tl.int16), mask)


@triton.jit
def flag_overflow(checksum: tl.tensor, scales: tl.tensor) -> None:
    """Write NaN to ``checksum`` if any of these scales is not finite."""
    zeros = 0 * scales
    tl.store(checksum + tl.zeros(scales.shape, tl.int32), zeros, zeros != 0)


@triton.jit
def floor_power_of_two(positive: tl.tensor) -> tl.tensor:
    """Round down to a power of two."""
    return (positive.to(tl.int32, bitcast=True) & 0x7F800000).to(tl.float32, bitcast=True)


@triton.jit
def load_powers(pointers: tl.tensor, mask: tl.tensor) -> tl.tensor:
    """Return the powers of two whose exponents are at these unsigned bytes, and 0 outside the mask."""
    return (tl.load(pointers, mask, other=0).to(tl.int32) << 23).to(tl.float32, bitcast=True)


@triton.jit
def store_powers(pointers: tl.tensor, powers: tl.tensor, mask: tl.tensor) -> None:
    """Write powers of two in one byte each."""
    tl.store(pointers, (powers.to(tl.int32, bitcast=True) >> 23).to(tl.uint8), mask)


@triton.jit
def invert_cholesky(gram: tl.tensor, rank: tl.tensor, ridge: tl.tensor) -> tl.tensor:
    """Return the matrix that orthonormalizes the first ``rank`` rows of a matrix with this Gram matrix.

    It is the inverse of the Cholesky factor of ``gram``, with ``ridge`` (a scalar or a column) added to its
    diagonal. Linearly dependent rows come out with a norm below one.
    """
    lines = tl.arange(0, gram.shape[0])
    rows = lines[:, None]
    columns = lines[None, :]
    ridges = tl.where(rows == columns, ridge + 1e-30, 0.0)
    gram += ridges
    inverse = tl.where(rows == columns, 1.0, 0.0)
    for k in range(0, rank, 1):
        column = tl.sum(tl.where(columns == k, gram, 0.0), 1)
        # Only rounding can bring a pivot below the ridge.
        pivot = tl.sum(tl.where(lines == k, tl.maximum(column, tl.sum(ridges, 1)), 0.0))
        root = tl.rsqrt(pivot)
        below = tl.where(lines > k, column * root, 0.0)
        row = tl.sum(tl.where(rows == k, inverse, 0.0), 0) * root
        gram -= below[:, None] * below[None, :]
        inverse = tl.where(rows == k, row[None, :], inverse - below[:, None] * row[None, :])
    return inverse
