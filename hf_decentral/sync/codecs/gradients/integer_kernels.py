"""The Triton kernels of ``int4`` and ``int8``. Their twin, and the message's layout, are in quantizer.py.

A program holds a *strip* of a tile in registers: ``ROWS`` whole rows. So one pass finds the rows' scales and
the strip's part of the columns' scales, and a second one rounds. The grid is ``(tiles, strips)``.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
import triton
import triton.language as tl
from torch import Tensor

from hf_decentral.sync.codecs.gradients import quantizer
from hf_decentral.sync.codecs.gradients.fused import FusedQuantizer, align
from hf_decentral.sync.codecs.gradients.kernel_parts import (
    MOST_PROGRAMS,
    TILE_ARGUMENTS,
    find_block,
    flag_overflow,
    load_gradient,
    load_scales,
    locate,
    store_gradient,
    store_scales,
)
from hf_decentral.sync.codecs.gradients.tile_table import Tiles

_SMALLEST_ROW = tl.constexpr(quantizer.SMALLEST_ROW)
_SMALLEST_COLUMN = tl.constexpr(quantizer.SMALLEST_COLUMN)
_STALE_STEPS = tl.constexpr(quantizer.STALE_STEPS)
_SILENT = tl.constexpr(quantizer.SILENT)
_INFINITY = tl.constexpr(float("inf"))
_STRIP_ELEMENTS = 1 << 13  # what a program's registers hold; also the widest tile
# A decoded product is exact, so a fused multiply-add gives the twin's bits.
_COMPILER_OPTIONS = {"num_warps": 8, "enable_fp_fusion": True}
_SCALES_BLOCK = 1024
# Triton may specialize on a quantizer's sizes, and on new tensors, which are always aligned.
_kernel = triton.jit(
    do_not_specialize=[*TILE_ARGUMENTS, "residual", "first", "second", "senders", "checksum"]
)


class FusedIntegerQuantizer(FusedQuantizer):
    """Encodes in three kernels, and decodes one or two messages in one."""

    def __init__(self, fmt: quantizer.IntegerFormat, height: int, width: int, device: torch.device) -> None:
        super().__init__(fmt, height, width, device)
        self._levels = quantizer.LEVELS[fmt.bits]
        self._per_byte = 8 // fmt.bits
        self._columns = triton.next_power_of_2(width)
        self._rows = _STRIP_ELEMENTS // self._columns
        # Rounding and decoding have nothing to reduce, so their strips are smaller.
        self._word_rows = max(1, self._rows // 4)
        self._word_strips = math.ceil(height // self._per_byte / self._word_rows)
        self._residual_alignment = 16 if width % 16 == 0 else 1
        self._message_alignment = 16 if self._message_bytes % 16 == 0 else 1

    @staticmethod
    def fits(height: int, width: int) -> bool:
        """Return whether a program can hold a row."""
        return width <= _STRIP_ELEMENTS and height <= MOST_PROGRAMS

    def encode(self, tiles: Tensor | Tiles, residual: Tensor) -> Tensor:
        """Return the message for ``tiles + residual``, and store the new error in ``residual``."""
        inputs = *self._list_tile_arguments(Tiles.of(tiles)), residual
        count, height, width = residual.shape
        strips = math.ceil(height / self._rows)
        sizes = height, strips * width, strips
        maxima = [residual.new_empty(count, 2 * size, dtype=torch.float32) for size in sizes]
        keeps = residual.new_empty(count, dtype=torch.int32)
        message = residual.new_empty(count, self._message_bytes, dtype=torch.int8)
        output = keeps, message, self._message_bytes, height, width
        blocks = math.ceil(max(height, width) / _SCALES_BLOCK)
        with torch.cuda.device_of(residual):  # type: ignore[no-untyped-call]
            options = self._get_options(self._residual_alignment, self._rows)
            measure_strips[count, strips](*inputs, *maxima, height, width, **options)
            choose_scales[count, blocks](
                *maxima, *output, strips, self._levels, _SCALES_BLOCK, **_COMPILER_OPTIONS
            )
            options = self._get_options(self._residual_alignment, self._word_rows)
            round_strips[count, self._word_strips](*inputs, *output, self._per_byte, **options)
        return message

    def decode_into(
        self, target: Tiles, messages: Sequence[Tensor], weight: float, factor: float, checksum: Tensor
    ) -> None:
        """Write ``factor`` times the sum of one or two messages, each decoded with ``weight``."""
        aligned = [align(message, self._message_alignment) for message in messages]
        received = aligned[0], aligned[-1], len(aligned), checksum
        sizes = self._message_bytes, self._height, self._width
        factors = float(weight), float(factor)
        options = self._get_options(self._message_alignment, self._word_rows)
        with torch.cuda.device_of(aligned[0]):  # type: ignore[no-untyped-call]
            decode_strips[len(aligned[0]), self._word_strips](
                *self._list_tile_arguments(target), *received, *sizes, *factors, self._per_byte, **options
            )
        torch.autograd.graph.increment_version(target.tensors)  # as torch's own copy would

    def _get_options(self, alignment: int, rows: int) -> dict[str, int]:
        return {"ALIGNMENT": alignment, "ROWS": rows, "COLUMNS": self._columns, **_COMPILER_OPTIONS}


@triton.jit
def _find_magnitudes(values: tl.tensor) -> tl.tensor:
    """Return absolute values, with infinity for NaN, which Triton's maximum would skip."""
    return tl.where(values == values, tl.abs(values), _INFINITY)


@_kernel
def measure_strips(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    residual: tl.tensor,
    row_maxima: tl.tensor,
    column_maxima: tl.tensor,
    strip_maxima: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ALIGNMENT: tl.constexpr,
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
    pointers, is_inside = find_block(residual, rows, columns, height, width, ALIGNMENT)
    error = tl.load(pointers, is_inside, other=0.0)  # it is in flight while the gradient is loaded
    gradient = load_gradient(locate(packed, table, addresses, form, height, width), rows, columns)
    error = error.to(tl.float32)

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
    store_scales(message, lines, tl.where(is_unused, _SILENT, of_rows), lines < height)
    store_scales(message, height + lines, tl.where(is_unused, _SILENT, of_columns), lines < width)


@_kernel
def round_strips(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    residual: tl.tensor,
    keeps_residual: tl.tensor,
    message: tl.tensor,
    message_bytes: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    PER_BYTE: tl.constexpr,
    ALIGNMENT: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Write a strip of the message's bytes, and the residual of the elements in them."""
    tile = tl.program_id(0).to(tl.int64)
    view = locate(packed, table, addresses, form, height, width)
    message += tile * message_bytes
    keeps = tl.load(keeps_residual + tile) != 0
    word_height = height // PER_BYTE
    word_rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    columns = tl.arange(0, COLUMNS)
    has_word = (word_rows < word_height)[:, None] & (columns < width)[None, :]
    of_columns = load_scales(message, height + columns, columns < width)[None, :]

    words = tl.zeros((ROWS, COLUMNS), tl.int32)
    for half in tl.static_range(PER_BYTE):
        rows = tl.where(word_rows < word_height, word_rows + half * word_height, height)
        of_rows = load_scales(message, rows, rows < height)[:, None]
        errors, _ = find_block(residual, rows, columns, height, width, ALIGNMENT)
        error = tl.load(errors, has_word, other=0.0)
        total = load_gradient(view, rows, columns) + tl.where(keeps, error.to(tl.float32), 0.0)
        integers = tl.floor(total * (1 / of_rows) * (1 / of_columns) + 0.5)
        integers = tl.where(integers == integers, integers, 0.0)  # the row's scale shows the overflow
        tl.store(errors, total - integers * of_columns * of_rows, has_word)
        words += integers.to(tl.int32) << (4 * half)
    start = message + 2 * (height + width)
    tl.store(start + word_rows[:, None] * width + columns[None, :], words.to(tl.int8), has_word)


@triton.jit
def _decode(
    message: tl.tensor,
    checksum: tl.tensor,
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
    of_rows = load_scales(message, word_rows + HALF * word_height, word_rows < word_height) * weight
    flag_overflow(checksum, of_rows)
    of_columns = load_scales(message, height + columns, columns < width)
    return values * of_columns[None, :] * of_rows[:, None]


@_kernel
def decode_strips(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    first: tl.tensor,
    second: tl.tensor,
    senders: tl.tensor,
    checksum: tl.tensor,
    message_bytes: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    weight: tl.tensor,
    factor: tl.tensor,
    PER_BYTE: tl.constexpr,
    ALIGNMENT: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Write ``factor`` times the sum of one or two messages, each decoded with ``weight``."""
    view = locate(packed, table, addresses, form, height, width)
    offset = tl.program_id(0).to(tl.int64) * message_bytes
    first = tl.multiple_of(first + offset, ALIGNMENT)
    second = tl.multiple_of(second + offset, ALIGNMENT)
    word_height = height // PER_BYTE
    word_rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    columns = tl.arange(0, COLUMNS)
    for half in tl.static_range(PER_BYTE):
        total = _decode(first, checksum, word_rows, columns, height, width, weight, half, PER_BYTE)
        if senders == 2:
            total += _decode(second, checksum, word_rows, columns, height, width, weight, half, PER_BYTE)
        rows = tl.where(word_rows < word_height, word_rows + half * word_height, height)
        store_gradient(view, rows, columns, total * factor)
