"""Triton functions that the kernels of several formats share. The grid's first axis counts the tiles.

Triton compiles a kernel again for each dtype, each None and each alignment of its arguments. A step must
launch only what the startup check has run. So whatever may differ between two calls of one quantizer is an
argument that is not specialized, and the kernel branches on it.
"""

from __future__ import annotations

import triton
import triton.language as tl

from hf_decentral.sync.codecs.gradients import tile_table

MOST_PROGRAMS = (1 << 16) - 1
"""CUDA's limit for a grid's second axis."""
SMALLEST_DOT = tl.constexpr(16)
"""The shortest side of a matrix in ``tl.dot``."""
TILE_ARGUMENTS = "packed", "table", "addresses", "form"
"""The first arguments of :func:`locate`, on which no kernel may specialize."""
_IS_INTERPRETED = tl.constexpr(triton.knobs.runtime.interpret)
_ALIGNMENT = tl.constexpr(tile_table.ALIGNMENT)
_HAS_TABLE = tl.constexpr(tile_table.HAS_TABLE)
_IS_ALIGNED = tl.constexpr(tile_table.IS_ALIGNED)
_IS_HALF = tl.constexpr(tile_table.IS_HALF)
_IS_BFLOAT16 = tl.constexpr(tile_table.IS_BFLOAT16)


def allow_all_registers() -> dict[str, int]:
    """Return the option without which NVIDIA's assembler may spill a few registers. AMD's lacks it."""
    if _IS_INTERPRETED or triton.runtime.driver.active.get_current_target().backend != "cuda":
        return {}
    return {"maxnreg": 255}


@triton.jit
def locate(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
) -> tl.tuple:
    """Return the *view* of this program's tile of gradients: its address, form, stride and used sizes.

    The tiles lie where tile_table.py says, or else in ``packed``, which is ``[tiles, height, width]``.
    """
    tile = tl.program_id(0).to(tl.int64)
    has_table = (form & _HAS_TABLE) != 0
    entry = table + 5 * tile
    gradient = tl.load(addresses + tl.load(entry, has_table, other=0), has_table, other=0)
    offset = tl.where(has_table, tl.load(entry + 1, has_table), tl.cast(height, tl.int64) * width * tile)
    itemsize = tl.where((form & _IS_HALF) != 0, 2, 4)
    address = tl.where(has_table, gradient, packed.to(tl.int64)) + offset * itemsize
    stride = tl.where(has_table, tl.load(entry + 2, has_table).to(tl.int32), width)
    used_height = tl.where(has_table, tl.load(entry + 3, has_table).to(tl.int32), height)
    used_width = tl.where(has_table, tl.load(entry + 4, has_table).to(tl.int32), width)
    return address, form, stride, used_height, used_width


@triton.jit
def round_down(number: tl.tensor, UNIT: tl.constexpr) -> tl.tensor:
    """Return a multiple of ``UNIT`` unchanged. The compiler then knows that, and moves more bytes at once."""
    return number // UNIT * UNIT


@triton.jit
def point_to(address: tl.tensor, DTYPE: tl.constexpr, ALIGNMENT: tl.constexpr) -> tl.tensor:
    """Return the pointer for an address that is a multiple of ``ALIGNMENT``."""
    pointer = address.to(tl.pointer_type(DTYPE))
    if ALIGNMENT > 1:
        pointer = tl.multiple_of(pointer, ALIGNMENT)
    return pointer


@triton.jit
def load_elements(
    address: tl.tensor, form: tl.tensor, offsets: tl.tensor, mask: tl.tensor, ALIGNMENT: tl.constexpr
) -> tl.tensor:
    """Return some of a gradient's elements in float32, and 0 outside the mask."""
    if (form & _IS_HALF) != 0:
        bits = tl.load(point_to(address, tl.int16, ALIGNMENT) + offsets, mask, other=0)
        if (form & _IS_BFLOAT16) != 0:
            values = (bits.to(tl.int32) << 16).to(tl.float32, bitcast=True)
        else:
            values = bits.to(tl.float16, bitcast=True).to(tl.float32)
    else:
        values = tl.load(point_to(address, tl.float32, ALIGNMENT) + offsets, mask, other=0.0)
    return values


@triton.jit
def store_elements(
    address: tl.tensor,
    form: tl.tensor,
    offsets: tl.tensor,
    values: tl.tensor,
    mask: tl.tensor,
    ALIGNMENT: tl.constexpr,
) -> None:
    """Write float32 values to some of a gradient's elements, rounded to its dtype."""
    if (form & _IS_HALF) != 0:
        if (form & _IS_BFLOAT16) != 0:
            rounded = round_to_bf16(values) if _IS_INTERPRETED else values  # the interpreter would truncate
            bits = rounded.to(tl.bfloat16).to(tl.int16, bitcast=True)
        else:
            bits = values.to(tl.float16).to(tl.int16, bitcast=True)
        tl.store(point_to(address, tl.int16, ALIGNMENT) + offsets, bits, mask)
    else:
        tl.store(point_to(address, tl.float32, ALIGNMENT) + offsets, values, mask)


@triton.jit
def _find_elements(view: tl.tuple, rows: tl.tensor, columns: tl.tensor, UNIT: tl.constexpr) -> tl.tuple:
    """Return the offsets of a block of a tile, and a mask that leaves out its padding."""
    _, _, stride, height, width = view
    is_inside = (rows < height)[:, None] & (columns < round_down(width, UNIT))[None, :]
    return rows[:, None] * round_down(stride, UNIT) + columns[None, :], is_inside


@triton.jit
def load_gradient(view: tl.tuple, rows: tl.tensor, columns: tl.tensor) -> tl.tensor:
    """Return a block of a tile of gradients in float32, with zeros for its padding."""
    address, form, _, _, _ = view
    if (form & _IS_ALIGNED) != 0:  # then a thread moves 16 bytes at once
        offsets, is_inside = _find_elements(view, rows, columns, _ALIGNMENT)
        values = load_elements(address, form, offsets, is_inside, _ALIGNMENT)
    else:
        offsets, is_inside = _find_elements(view, rows, columns, 1)
        values = load_elements(address, form, offsets, is_inside, 1)
    return values


@triton.jit
def store_gradient(view: tl.tuple, rows: tl.tensor, columns: tl.tensor, values: tl.tensor) -> None:
    """Write a block of a tile of gradients, except for its padding."""
    address, form, _, _, _ = view
    if (form & _IS_ALIGNED) != 0:
        offsets, is_inside = _find_elements(view, rows, columns, _ALIGNMENT)
        store_elements(address, form, offsets, values, is_inside, _ALIGNMENT)
    else:
        offsets, is_inside = _find_elements(view, rows, columns, 1)
        store_elements(address, form, offsets, values, is_inside, 1)


@triton.jit
def find_block(
    tiles: tl.tensor,
    rows: tl.tensor,
    columns: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ALIGNMENT: tl.constexpr = 1,
) -> tl.tuple:
    """Return the pointers to a block of this program's tile in ``[tiles, height, width]``, and their mask.

    ``ALIGNMENT`` must divide each tile's address.
    """
    start = tiles + tl.program_id(0).to(tl.int64) * height * width
    if ALIGNMENT > 1:
        start = tl.multiple_of(start, ALIGNMENT)
    is_inside = (rows < height)[:, None] & (columns < width)[None, :]
    return start + rows[:, None] * width + columns[None, :], is_inside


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
