"""The Triton kernels of ``int4`` and ``int8``. Their twin, and the message's layout, are in quantizer.py.

A program holds a *strip* of a tile in registers: ``ROWS`` whole rows. So one pass finds the rows' scales and
the strip's part of the columns' scales, and a second one rounds. The grid is ``(tiles, strips)``.

``values`` is a tensor ``[tiles, height, width]`` if ``table`` is None. Otherwise it only gives the dtype, and
the tiles are read and written where they lie, as tile_table.py describes.
"""

from __future__ import annotations

import triton
import triton.language as tl

from hf_decentral.sync.codecs.gradients import quantizer

_SMALLEST_ROW = tl.constexpr(quantizer.SMALLEST_ROW)
_SMALLEST_COLUMN = tl.constexpr(quantizer.SMALLEST_COLUMN)
_STALE_STEPS = tl.constexpr(quantizer.STALE_STEPS)
_SILENT = tl.constexpr(quantizer.SILENT)
_INFINITY = tl.constexpr(float("inf"))


@triton.jit
def _locate(
    values: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    rows: tl.tensor,
    columns: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ALIGNED: tl.constexpr,
) -> tuple[tl.tensor, tl.tensor]:
    """Return the pointers to some rows of this program's tile, and a mask that leaves out its padding."""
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
def _find_magnitudes(values: tl.tensor) -> tl.tensor:
    """Return absolute values, with infinity for NaN, which Triton's maximum would skip."""
    return tl.where(values == values, tl.abs(values), _INFINITY)


@triton.jit
def _load_scales(message: tl.tensor, indices: tl.tensor, mask: tl.tensor) -> tl.tensor:
    bits = tl.load(message.to(tl.pointer_type(tl.int16)) + indices, mask, other=0x3F80)  # bf16's 1.0
    return (bits.to(tl.int32) << 16).to(tl.float32, bitcast=True)


@triton.jit
def _store_scales(message: tl.tensor, indices: tl.tensor, scales: tl.tensor, mask: tl.tensor) -> None:
    """Round to the nearest even bf16 by its bits, since Triton's interpreter would truncate."""
    bits = scales.to(tl.int32, bitcast=True)
    rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
    tl.store(message.to(tl.pointer_type(tl.int16)) + indices, rounded.to(tl.int16), mask)


@triton.jit
def measure_strips(
    values: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    residual: tl.tensor,
    row_maxima: tl.tensor,
    column_maxima: tl.tensor,
    strip_maxima: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ALIGNED: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Find a strip's maxima, both without and with its residual: only the whole tile shows which counts.

    Args:
        row_maxima: ``[tiles, 2, height]``.
        column_maxima: ``[tiles, strips, 2, width]``, of the elements divided by their row's maximum.
        strip_maxima: ``[tiles, strips, 2]``, of the gradient and of the residual.
    """
    tile = tl.program_id(0).to(tl.int64)
    strip = tile * tl.num_programs(1) + tl.program_id(1)
    rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    columns = tl.arange(0, COLUMNS)
    pointers, is_inside = _locate(values, table, addresses, rows, columns, height, width, ALIGNED)
    gradient = tl.load(pointers, is_inside, other=0.0).to(tl.float32)
    pointers, is_inside = _locate(residual, None, None, rows, columns, height, width, False)
    error = tl.load(pointers, is_inside, other=0.0).to(tl.float32)

    tl.store(strip_maxima + 2 * strip + 1, tl.max(_find_magnitudes(error)))
    for keeps in tl.static_range(2):
        magnitudes = _find_magnitudes(gradient + error if keeps else gradient)
        of_rows = tl.max(magnitudes, 1)
        if not keeps:
            tl.store(strip_maxima + 2 * strip, tl.max(of_rows))
        of_rows = tl.maximum(of_rows, _SMALLEST_ROW)
        of_columns = tl.max(magnitudes * (1 / of_rows)[:, None], 0)
        tl.store(row_maxima + (2 * tile + keeps) * height + rows, of_rows, rows < height)
        tl.store(column_maxima + (2 * strip + keeps) * width + columns, of_columns, columns < width)


@triton.jit
def choose_scales(
    row_maxima: tl.tensor,
    column_maxima: tl.tensor,
    strip_maxima: tl.tensor,
    keeps_residual: tl.tensor,
    message: tl.tensor,
    message_bytes: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    strips: tl.tensor,
    LEVELS: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Decide whether a tile keeps its residual, and write a block of its rows' and of its columns' scales."""
    tile = tl.program_id(0).to(tl.int64)
    gradient = 0.0
    error = 0.0
    for strip in range(0, strips, 1):  # Triton 3.5 needs all three arguments on Python 3.14.
        gradient = tl.maximum(gradient, tl.load(strip_maxima + 2 * (tile * strips + strip)))
        error = tl.maximum(error, tl.load(strip_maxima + 2 * (tile * strips + strip) + 1))
    is_unused = gradient == 0
    keeps = (is_unused | (error <= gradient * (_STALE_STEPS / LEVELS))).to(tl.int32)
    tl.store(keeps_residual + tile, keeps, tl.program_id(1) == 0)

    lines = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    of_rows = tl.load(row_maxima + (2 * tile + keeps) * height + lines, lines < height, other=0.0)
    of_columns = tl.zeros((BLOCK,), tl.float32)
    for strip in range(0, strips, 1):
        start = column_maxima + (2 * (tile * strips + strip) + keeps) * width
        of_columns = tl.maximum(of_columns, tl.load(start + lines, lines < width, other=0.0))
    of_columns = tl.maximum(of_columns / LEVELS, _SMALLEST_COLUMN)
    message += tile * message_bytes
    _store_scales(message, lines, tl.where(is_unused, _SILENT, of_rows), lines < height)
    _store_scales(message, height + lines, tl.where(is_unused, _SILENT, of_columns), lines < width)


@triton.jit
def round_strips(
    values: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    residual: tl.tensor,
    keeps_residual: tl.tensor,
    message: tl.tensor,
    message_bytes: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    PER_BYTE: tl.constexpr,
    ALIGNED: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Write a strip of the message's bytes, and the residual of the elements in them."""
    tile = tl.program_id(0).to(tl.int64)
    message += tile * message_bytes
    keeps = tl.load(keeps_residual + tile) != 0
    word_height = height // PER_BYTE
    word_rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    columns = tl.arange(0, COLUMNS)
    has_word = (word_rows < word_height)[:, None] & (columns < width)[None, :]
    of_columns = _load_scales(message, height + columns, columns < width)[None, :]

    words = tl.zeros((ROWS, COLUMNS), tl.int32)
    for half in tl.static_range(PER_BYTE):
        rows = word_rows + half * word_height
        of_rows = _load_scales(message, rows, rows < height)[:, None]
        pointers, is_inside = _locate(values, table, addresses, rows, columns, height, width, ALIGNED)
        total = tl.load(pointers, is_inside & has_word, other=0.0).to(tl.float32)
        errors, _ = _locate(residual, None, None, rows, columns, height, width, False)
        total += tl.where(keeps, tl.load(errors, has_word, other=0.0).to(tl.float32), 0.0)
        integers = tl.floor(total * (1 / of_rows) * (1 / of_columns) + 0.5)
        integers = tl.where(integers == integers, integers, 0.0)  # the row's scale shows the overflow
        tl.store(errors, total - integers * of_columns * of_rows, has_word)
        words += integers.to(tl.int32) << (4 * half)
    start = message + 2 * (height + width)
    tl.store(start + word_rows[:, None] * width + columns[None, :], words.to(tl.int8), has_word)


@triton.jit
def _decode(
    message: tl.tensor,
    word_rows: tl.tensor,
    columns: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    weight: tl.tensor,
    HALF: tl.constexpr,
    PER_BYTE: tl.constexpr,
) -> tl.tensor:
    word_height = height // PER_BYTE
    has_word = (word_rows < word_height)[:, None] & (columns < width)[None, :]
    start = message + 2 * (height + width)
    integers = tl.load(start + word_rows[:, None] * width + columns[None, :], has_word, other=0).to(tl.int32)
    high = (integers + 8) >> 4
    if HALF:  # The twin rounds a quotient, whose zero has the byte's sign.
        values = tl.abs(high).to(tl.float32) * tl.where(integers < 0, -1.0, 1.0)
    else:
        values = (integers - 16 * high if PER_BYTE == 2 else integers).to(tl.float32)
    of_rows = _load_scales(message, word_rows + HALF * word_height, word_rows < word_height) * weight
    of_columns = _load_scales(message, height + columns, columns < width)
    return values * of_columns[None, :] * of_rows[:, None]


@triton.jit
def decode_strips(
    values: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    first: tl.tensor,
    second: tl.tensor,
    message_bytes: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    weight: tl.tensor,
    factor: tl.tensor,
    PER_BYTE: tl.constexpr,
    ALIGNED: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Write ``factor`` times the sum of one or two messages, each decoded with ``weight``."""
    offset = tl.program_id(0).to(tl.int64) * message_bytes
    word_height = height // PER_BYTE
    word_rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    columns = tl.arange(0, COLUMNS)
    for half in tl.static_range(PER_BYTE):
        total = _decode(first + offset, word_rows, columns, height, width, weight, half, PER_BYTE)
        if second is not None:
            total += _decode(second + offset, word_rows, columns, height, width, weight, half, PER_BYTE)
        rows = word_rows + half * word_height
        pointers, is_inside = _locate(values, table, addresses, rows, columns, height, width, ALIGNED)
        tl.store(pointers, total * factor, is_inside & (word_rows < word_height)[:, None])
