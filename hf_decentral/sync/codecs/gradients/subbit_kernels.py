"""The Triton kernels of ``subbit`` and ``split``, which fused_subbit.py launches. Their twins, and the
messages' layouts, are in subbit.py and split.py.

A tile is too large for one program. So a kernel that sums along rows takes a *strip* of ``ROWS`` rows, and
one that sums along columns a *band* of ``COLUMNS`` columns, each in blocks. The grid is ``(tiles, strips or
bands)``. Factors are padded with zeros to 16 directions, the fewest that ``tl.dot`` takes.
"""

from __future__ import annotations

import triton
import triton.language as tl

from hf_decentral.sync.codecs.gradients import low_bit, subbit
from hf_decentral.sync.codecs.gradients.kernel_parts import (
    SMALLEST_DOT,
    TILE_ARGUMENTS,
    find_block,
    flag_overflow,
    floor_power_of_two,
    invert_cholesky,
    load_gradient,
    load_powers,
    load_scales,
    locate,
    round_down,
    round_to_bf16,
    store_gradient,
    store_powers,
    store_scales,
)

_SMALLEST_ROW = tl.constexpr(low_bit.SMALLEST_ROW)
_SMALLEST_COLUMN = tl.constexpr(low_bit.SMALLEST_COLUMN)
_SPIKE = tl.constexpr(low_bit.SPIKE)
_HARMLESS = tl.constexpr(low_bit.HARMLESS)
_LATE_SPIKE = tl.constexpr(low_bit.LATE_SPIKE)
_SMALLEST_LEFT = tl.constexpr(subbit.SMALLEST_LEFT)
_SMALLEST_RIGHT = tl.constexpr(subbit.SMALLEST_RIGHT)
_LARGEST_FACTOR = tl.constexpr(subbit.LARGEST_FACTOR)
_RIDGE = tl.constexpr(subbit.RIDGE)
_SHIFT = tl.constexpr(1e-5)  # of a Gram matrix's diagonal; it outweighs the rounding errors of float32

# Triton would compile a kernel again for each value or alignment of these.
_kernel = triton.jit(
    do_not_specialize=[
        *TILE_ARGUMENTS,
        *("height", "width", "rank", "stride", "period", "first", "message_bytes", "padding_bytes"),
        *("second", "senders", "signs", "second_signs", "has_signs", "checksum"),
        *("units", "words", "row_scales", "column_scales", "bits", "padding", "norms"),
        *("units_at", "words_at", "column_scales_at", "bits_at"),
    ]
)


@triton.jit
def _hint_sides(height: tl.tensor, width: tl.tensor) -> tl.tuple:
    """Tell the compiler that 8 divides a tile's sides, as in every shape of these formats."""
    return round_down(height, 8), round_down(width, 8)


@triton.jit
def _load_block(
    residual: tl.tensor, rows: tl.tensor, columns: tl.tensor, height: tl.tensor, width: tl.tensor
) -> tl.tensor:
    pointers, is_inside = find_block(residual, rows, columns, height, width)
    return tl.load(pointers, is_inside, other=0.0).to(tl.float32)


@triton.jit
def _store_block(
    residual: tl.tensor,
    rows: tl.tensor,
    columns: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    block: tl.tensor,
) -> None:
    pointers, is_inside = find_block(residual, rows, columns, height, width)
    tl.store(pointers, round_to_bf16(block), is_inside)


@triton.jit
def _load_lines(values: tl.tensor, lines: tl.tensor, length: tl.tensor, other: tl.constexpr) -> tl.tensor:
    """Return this tile's values for some rows or columns, from ``[tiles, length]``."""
    return tl.load(values + tl.program_id(0).to(tl.int64) * length + lines, lines < length, other=other)


@triton.jit
def _store_lines(target: tl.tensor, lines: tl.tensor, length: tl.tensor, values: tl.tensor) -> None:
    tl.store(target + tl.program_id(0).to(tl.int64) * length + lines, values, lines < length)


@triton.jit
def _load_factor(factor: tl.tensor, lines: tl.tensor, length: tl.tensor, rank: tl.tensor) -> tl.tensor:
    return _load_block(factor, tl.arange(0, SMALLEST_DOT), lines, rank, length)


@triton.jit
def _store_factor(
    target: tl.tensor, lines: tl.tensor, length: tl.tensor, rank: tl.tensor, factor: tl.tensor
) -> None:
    pointers, is_inside = find_block(target, tl.arange(0, SMALLEST_DOT), lines, rank, length)
    tl.store(pointers, factor, is_inside)


@triton.jit
def _multiply_exactly(first: tl.tensor, second: tl.tensor) -> tl.tensor:
    """Multiply small matrices in float32, where ``tl.dot`` would round them to TF32."""
    return tl.dot(first, second, input_precision="ieee")


@triton.jit
def _get_diagonal(matrix: tl.tensor) -> tl.tensor:
    lines = tl.arange(0, SMALLEST_DOT)
    return tl.sum(tl.where(lines[:, None] == lines[None, :], matrix, 0.0), 1)[:, None]


@triton.jit
def _send_factor(
    factor: tl.tensor,
    units: tl.tensor,
    words: tl.tensor,
    start: tl.tensor,
    end: tl.tensor,
    length: tl.tensor,
    rank: tl.tensor,
    SMALLEST_UNIT: tl.constexpr,
) -> tuple[tl.tensor, tl.tensor]:
    """Round a block of a factor to 4 bits, and write it to a message's lines from ``start``, up to ``end``.
    Return the integers and their units.
    """
    COUNT: tl.constexpr = factor.shape[1]
    largest = tl.max(tl.abs(factor), 0) * (2 / (_LARGEST_FACTOR + 1))
    unit = floor_power_of_two(tl.maximum(largest, SMALLEST_UNIT))
    integers = tl.floor(factor * (1 / unit)[None, :] + 0.5)
    integers = tl.where(integers == integers, integers, 0.0)  # the signs' scales show an overflow
    integers = tl.minimum(tl.maximum(integers, -_LARGEST_FACTOR), _LARGEST_FACTOR)
    lines = start + tl.arange(0, COUNT)
    store_powers(units + lines, unit, lines < end)

    low, high = tl.split(tl.reshape(integers + 8, (SMALLEST_DOT, COUNT // 2, 2)))
    directions = tl.arange(0, SMALLEST_DOT)[:, None]
    pairs = start // 2 + tl.arange(0, COUNT // 2)[None, :]
    is_inside = (directions < rank) & (pairs < end // 2)
    tl.store(words + directions * (length // 2) + pairs, (low + 16 * high).to(tl.uint8), is_inside)
    return integers, unit


@triton.jit
def _receive_factor(
    units: tl.tensor,
    words: tl.tensor,
    start: tl.tensor,
    end: tl.tensor,
    length: tl.tensor,
    rank: tl.tensor,
    COUNT: tl.constexpr,
) -> tuple[tl.tensor, tl.tensor]:
    """Return what :func:`_send_factor` has written, for ``COUNT`` lines."""
    directions = tl.arange(0, SMALLEST_DOT)[:, None]
    pairs = start // 2 + tl.arange(0, COUNT // 2)[None, :]
    is_inside = (directions < rank) & (pairs < end // 2)
    both = tl.load(words + directions * (length // 2) + pairs, is_inside, other=0x88).to(tl.int32)
    halves = (both[:, :, None] >> 4 * tl.arange(0, 2)) & 15  # tl.join would spoil the product in Triton 3.6
    integers = tl.reshape(halves, (SMALLEST_DOT, COUNT)) - 8
    lines = start + tl.arange(0, COUNT)
    return integers.to(tl.float32), load_powers(units + lines, lines < end)


@triton.jit
def _multiply_factors(
    left: tl.tensor, row_units: tl.tensor, right: tl.tensor, column_units: tl.tensor
) -> tl.tensor:
    """Return the exact product. The units come last, or Triton could add other terms inside the product."""
    product = tl.dot(tl.trans(left.to(tl.float16)), right.to(tl.float16))
    return product * row_units[:, None] * column_units[None, :]


@triton.jit
def _find_signs(signs: tl.tensor, height: tl.tensor, width: tl.tensor) -> tl.tensor:
    """Return the start of this tile's second message of ``split``."""
    size = 2 * (height + width) + height // 8 * width
    return tl.multiple_of(signs + tl.program_id(0).to(tl.int64) * size, 8)


@triton.jit
def _decode_signs(
    signs: tl.tensor,
    is_sent: tl.tensor,
    weight: tl.tensor,
    rows: tl.tensor,
    columns: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
) -> tl.tensor:
    """Return a block of this tile's second message of ``split``, times a ``weight`` of 0, 1 or -1. Unless
    it ``is_sent``, return zeros.
    """
    eighth = height // 8
    signs = _find_signs(signs, height, width)
    has_row = rows < tl.where(is_sent, height, 0)
    has_column = columns < tl.where(is_sent, width, 0)
    is_inside = has_row[:, None] & has_column[None, :]
    start = signs + 2 * (height + width)
    pointers = start + (rows % eighth)[:, None] * width + columns[None, :]
    words = tl.load(pointers, is_inside, other=0).to(tl.int32)
    is_negative = (words & (1 << (rows // eighth % 8))[:, None]) != 0
    of_rows = tl.where(has_row, weight * load_scales(signs, rows, has_row), 0.0)[:, None]
    of_columns = tl.where(has_column, load_scales(signs, height + columns, has_column), 0.0)[None, :]
    return tl.where(is_negative, -of_rows, of_rows) * of_columns


@_kernel
def measure_norms(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    residual: tl.tensor,
    signs: tl.tensor,
    has_signs: tl.tensor,
    norms: tl.tensor,
    squares: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Sum a strip's squares: of the gradient, of the residual, and of the residual less the ``signs``.

    ``squares`` is ``[tiles, strips, 4]``, and also gets the last norm, which the next kernel overwrites.
    """
    height, width = _hint_sides(height, width)
    view = locate(packed, table, addresses, form, height, width)
    rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    of_gradient = tl.zeros((ROWS, COLUMNS), tl.float32)
    of_error = tl.zeros((ROWS, COLUMNS), tl.float32)
    of_rest = tl.zeros((ROWS, COLUMNS), tl.float32)
    for start in range(0, width, COLUMNS):
        columns = start + tl.arange(0, COLUMNS)
        error = _load_block(residual, rows, columns, height, width)
        gradient = load_gradient(view, rows, columns)
        of_gradient += gradient * gradient
        of_error += error * error
        if signs is not None:
            error -= _decode_signs(signs, has_signs != 0, 1.0, rows, columns, height, width)
        of_rest += error * error
    squares += 4 * (tl.program_id(0) * tl.num_programs(1) + tl.program_id(1))
    tl.store(squares, tl.sum(of_gradient))
    tl.store(squares + 1, tl.sum(of_error))
    tl.store(squares + 2, tl.sum(of_rest))
    tl.store(squares + 3, tl.load(norms + tl.program_id(0)))


@_kernel
def add_gradient(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    residual: tl.tensor,
    signs: tl.tensor,
    has_signs: tl.tensor,
    norms: tl.tensor,
    squares: tl.tensor,
    weights: tl.tensor,
    padding: tl.tensor,
    padding_bytes: tl.tensor,
    message_bytes: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Add a strip's gradient to its residual less the ``signs``, unless there was a spike.

    A row's weight is the inverse of its mean magnitude: zero in an unused tile, and NaN after an overflow.
    """
    height, width = _hint_sides(height, width)
    tile = tl.program_id(0).to(tl.int64)
    strips = tl.num_programs(1)
    squares += 4 * tile * strips
    kinds = tl.arange(0, 4)
    sums = tl.zeros((COLUMNS, 4), tl.float32)
    for start in range(0, strips, COLUMNS):
        indices = start + tl.arange(0, COLUMNS)[:, None]
        sums += tl.load(squares + 4 * indices + kinds[None, :], indices < strips, other=0.0)
    roots = tl.sqrt(tl.sum(sums, 0))
    norm = tl.sum(tl.where(kinds == 0, roots, 0.0))
    last_norm = tl.load(squares + 3)
    is_applied = _LATE_SPIKE * norm > last_norm
    left_over = tl.sum(tl.where(kinds == 1 + is_applied.to(tl.int32), roots, 0.0))
    keeps = (norm == 0) | (norm >= tl.minimum(last_norm / _SPIKE, left_over / _HARMLESS))
    if tl.program_id(1) == 0:
        tl.store(norms + tile, norm, norm != 0)
        places = tl.arange(0, 8)
        flag = (is_applied & (has_signs != 0)).to(tl.int32)
        flags = tl.where(places == padding_bytes - 1, flag, 0)
        tl.store(padding + tile * message_bytes + places, flags.to(tl.uint8), places < padding_bytes)

    view = locate(packed, table, addresses, form, height, width)
    rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    magnitudes = tl.zeros((ROWS, COLUMNS), tl.float32)
    for start in range(0, width, COLUMNS):
        columns = start + tl.arange(0, COLUMNS)
        error = _load_block(residual, rows, columns, height, width)
        if signs is not None:
            share = is_applied.to(tl.float32)
            error -= _decode_signs(signs, has_signs != 0, share, rows, columns, height, width)
        total = load_gradient(view, rows, columns) + tl.where(keeps, error, 0.0)
        _store_block(residual, rows, columns, height, width, total)
        magnitudes += tl.abs(total)
    means = tl.maximum(tl.sum(magnitudes, 1) / width, _SMALLEST_ROW)
    _store_lines(weights, rows, height, ((norm != 0).to(tl.float32) + 0 * norm) / means)


@_kernel
def fit_columns(
    residual: tl.tensor,
    weights: tl.tensor,
    scales: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Find a band's column scales: the mean magnitudes of the weighted rows that are not zero."""
    height, width = _hint_sides(height, width)
    columns = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    sums = tl.zeros((ROWS, COLUMNS), tl.float32)
    counts = tl.zeros((ROWS,), tl.float32)
    for start in range(0, height, ROWS):
        rows = start + tl.arange(0, ROWS)
        weight = _load_lines(weights, rows, height, 0.0)
        sums += tl.abs(_load_block(residual, rows, columns, height, width)) * weight[:, None]
        counts += (weight > 0) & (weight < 0.5 / _SMALLEST_ROW)
    means = tl.sum(sums, 0) / tl.maximum(tl.sum(counts), 1.0)
    _store_lines(scales, columns, width, tl.maximum(means, _SMALLEST_COLUMN))


@_kernel
def find_left(
    residual: tl.tensor,
    weights: tl.tensor,
    scales: tl.tensor,
    left: tl.tensor,
    right: tl.tensor,
    noise: tl.tensor,
    stride: tl.tensor,
    rank: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Do the first half of a power iteration, on a strip of every ``stride``-th row."""
    height, width = _hint_sides(height, width)
    samples = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    directions = tl.arange(0, SMALLEST_DOT)[:, None]
    product = tl.zeros((ROWS, SMALLEST_DOT), tl.float32)
    for start in range(0, width, COLUMNS):
        columns = start + tl.arange(0, COLUMNS)
        is_inside = (directions < rank) & (columns < width)[None, :]
        factor = _load_factor(right, columns, width, rank)
        factor += tl.load(noise + directions * width + columns[None, :], is_inside, other=0.0)
        factor /= _load_lines(scales, columns, width, 1.0)[None, :]
        product += tl.dot(_load_block(residual, samples * stride, columns, height, width), tl.trans(factor))
    weight = _load_lines(weights, samples * stride, height, 0.0)
    _store_factor(left, samples, height, rank, tl.trans(product * weight[:, None]))


@_kernel
def find_right(
    residual: tl.tensor,
    weights: tl.tensor,
    scales: tl.tensor,
    left: tl.tensor,
    right: tl.tensor,
    stride: tl.tensor,
    rank: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Do the second half, on a band. Each program reads all of ``left``, and so can orthonormalize it."""
    height, width = _hint_sides(height, width)
    columns = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    product = tl.zeros((SMALLEST_DOT, COLUMNS), tl.float32)
    gram = tl.zeros((SMALLEST_DOT, SMALLEST_DOT), tl.float32)
    for start in range(0, tl.cdiv(height, stride), ROWS):
        samples = start + tl.arange(0, ROWS)
        rows = samples * stride
        factor = tl.where((rows < height)[None, :], _load_factor(left, samples, height, rank), 0.0)
        gram += _multiply_exactly(factor, tl.trans(factor))
        factor *= _load_lines(weights, rows, height, 0.0)[None, :]
        product += tl.dot(factor, _load_block(residual, rows, columns, height, width))
    product = _multiply_exactly(invert_cholesky(gram, rank, _SHIFT * _get_diagonal(gram)), product)
    _store_factor(right, columns, width, rank, product / _load_lines(scales, columns, width, 1.0)[None, :])


@_kernel
def send_right(
    scales: tl.tensor,
    right: tl.tensor,
    basis: tl.tensor,
    projector: tl.tensor,
    inverse_gram: tl.tensor,
    units: tl.tensor,
    words: tl.tensor,
    message_bytes: tl.tensor,
    rank: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    COLUMNS: tl.constexpr,
) -> None:
    """Orthonormalize a whole tile's right factor into ``basis``, and send it. ``inverse_gram @ projector``
    then maps a row to its least-squares coefficients for what was sent.
    """
    height, width = _hint_sides(height, width)
    offset = tl.program_id(0).to(tl.int64) * message_bytes
    gram = tl.zeros((SMALLEST_DOT, SMALLEST_DOT), tl.float32)
    for start in range(0, width, COLUMNS):
        factor = _load_factor(right, start + tl.arange(0, COLUMNS), width, rank)
        gram += _multiply_exactly(factor, tl.trans(factor))
    inverse = invert_cholesky(gram, rank, _SHIFT * _get_diagonal(gram))
    roots = tl.sqrt(tl.abs(tl.sum(inverse * gram, 1)))[:, None]
    roots = tl.where(0 * roots == 0, roots, 0.0)

    lines = height + width
    gram = tl.zeros((SMALLEST_DOT, SMALLEST_DOT), tl.float32)
    for start in range(0, width, COLUMNS):
        columns = start + tl.arange(0, COLUMNS)
        scale = _load_lines(scales, columns, width, 1.0)[None, :]
        factor = _multiply_exactly(inverse, _load_factor(right, columns, width, rank))
        # If the iteration has broken down, the tile sends no factors now, and starts from noise next time.
        factor = tl.where(0 * factor == 0, factor, 0.0)
        _store_factor(basis, columns, width, rank, factor)
        factor *= roots * scale
        integers, unit = _send_factor(
            factor, units + offset, words + offset, height + start, lines, lines, rank, _SMALLEST_RIGHT
        )
        even = integers * unit[None, :] / scale
        _store_factor(projector, columns, width, rank, even / scale)
        gram += _multiply_exactly(even, tl.trans(even))
    inverse = invert_cholesky(gram, rank, _RIDGE * tl.max(_get_diagonal(gram)))
    inverse = _multiply_exactly(tl.trans(inverse), inverse)
    _store_factor(inverse_gram, tl.arange(0, SMALLEST_DOT), rank, rank, inverse)


@_kernel
def send_left(
    residual: tl.tensor,
    weights: tl.tensor,
    means: tl.tensor,
    projector: tl.tensor,
    inverse_gram: tl.tensor,
    units: tl.tensor,
    words: tl.tensor,
    message_bytes: tl.tensor,
    rank: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Send a strip's left factor, subtract the factors' product, and store the rows' mean magnitudes."""
    height, width = _hint_sides(height, width)
    units += tl.program_id(0).to(tl.int64) * message_bytes
    words += tl.program_id(0).to(tl.int64) * message_bytes
    top = tl.program_id(1) * ROWS
    rows = top + tl.arange(0, ROWS)
    product = tl.zeros((ROWS, SMALLEST_DOT), tl.float32)
    for start in range(0, width, COLUMNS):
        columns = start + tl.arange(0, COLUMNS)
        factor = _load_factor(projector, columns, width, rank)
        product += tl.dot(_load_block(residual, rows, columns, height, width), tl.trans(factor))
    inverse = _load_factor(inverse_gram, tl.arange(0, SMALLEST_DOT), rank, rank)
    left = _multiply_exactly(inverse, tl.trans(product))
    lines = height + width
    left, row_units = _send_factor(left, units, words, top, height, lines, rank, _SMALLEST_LEFT)

    tl.debug_barrier()  # other threads may still read what this one overwrites
    magnitudes = tl.zeros((ROWS, COLUMNS), tl.float32)
    for start in range(0, width, COLUMNS):
        columns = start + tl.arange(0, COLUMNS)
        right, column_units = _receive_factor(units, words, height + start, lines, lines, rank, COLUMNS)
        rest = _load_block(residual, rows, columns, height, width)
        rest -= _multiply_factors(left, row_units, right, column_units)
        _store_block(residual, rows, columns, height, width, rest)
        magnitudes += tl.abs(rest)
    weight = _load_lines(weights, rows, height, 0.0)
    _store_lines(means, rows, height, tl.where(weight > 0, tl.sum(magnitudes, 1) / width, weight))


@_kernel
def send_rows(
    residual: tl.tensor,
    means: tl.tensor,
    message: tl.tensor,
    row_scales: tl.tensor,
    column_scales: tl.tensor,
    bits: tl.tensor,
    message_bytes: tl.tensor,
    first: tl.tensor,
    period: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Send and subtract a band's scaled signs of the rows that have the turn."""
    height, width = _hint_sides(height, width)
    offset = tl.program_id(0).to(tl.int64) * message_bytes
    is_first_band = tl.program_id(1) == 0
    tl.store((message + offset).to(tl.pointer_type(tl.int32)), first, is_first_band)
    columns = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    count = tl.cdiv(height, period)
    sums = tl.zeros((ROWS, COLUMNS), tl.float32)
    counts = tl.zeros((ROWS,), tl.float32)
    for start in range(0, count, ROWS):
        turns = start + tl.arange(0, ROWS)
        rows = tl.where(turns < count, (first + turns * period) % height, height)
        mean = _load_lines(means, rows, height, 0.0)
        weight = tl.where(mean > _SMALLEST_ROW, 1 / tl.maximum(mean, _SMALLEST_ROW), 0.0)
        sums += tl.abs(_load_block(residual, rows, columns, height, width)) * weight[:, None]
        counts += weight > 0
    of_columns = tl.sum(sums, 0) / tl.maximum(tl.sum(counts), 1.0)
    of_columns = floor_power_of_two(tl.where(of_columns > _SMALLEST_COLUMN, of_columns * (4 / 3), 0.0))
    store_powers(column_scales + offset + columns, of_columns, columns < width)

    tl.debug_barrier()  # other threads may still read what this one overwrites
    octets = tl.program_id(1) * (COLUMNS // 8) + tl.arange(0, COLUMNS // 8)
    for start in range(0, count, ROWS):
        turns = start + tl.arange(0, ROWS)
        rows = tl.where(turns < count, (first + turns * period) % height, height)
        mean = _load_lines(means, rows, height, 0.0)
        of_rows = round_to_bf16(tl.where(mean <= _SMALLEST_ROW, 0.0, mean))
        if is_first_band:
            store_scales(row_scales + offset, turns, of_rows, turns < count)
        rest = _load_block(residual, rows, columns, height, width)
        is_positive = rest >= 0
        rest -= tl.where(is_positive, of_rows[:, None], -of_rows[:, None]) * of_columns[None, :]
        _store_block(residual, rows, columns, height, width, rest)
        placed = is_positive.to(tl.int32) << (columns % 8)[None, :]
        packed = tl.sum(tl.reshape(placed, (ROWS, COLUMNS // 8, 8)), 2).to(tl.uint8)
        is_inside = (turns < count)[:, None] & (octets < width // 8)[None, :]
        tl.store(bits + offset + turns[:, None] * (width // 8) + octets[None, :], packed, is_inside)


@_kernel
def measure_rows(
    residual: tl.tensor,
    means: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Store the mean magnitudes of a strip's rows."""
    height, width = _hint_sides(height, width)
    rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    magnitudes = tl.zeros((ROWS, COLUMNS), tl.float32)
    for start in range(0, width, COLUMNS):
        magnitudes += tl.abs(_load_block(residual, rows, start + tl.arange(0, COLUMNS), height, width))
    _store_lines(means, rows, height, tl.sum(magnitudes, 1) / width)


@_kernel
def send_signs(
    residual: tl.tensor,
    means: tl.tensor,
    signs: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Write a band of the second message of ``split``."""
    height, width = _hint_sides(height, width)
    eighth = height // 8
    signs = _find_signs(signs, height, width)
    columns = tl.program_id(1) * COLUMNS + tl.arange(0, COLUMNS)
    sums = tl.zeros((ROWS, COLUMNS), tl.float32)
    counts = tl.zeros((ROWS,), tl.float32)
    for start in range(0, eighth, ROWS):
        word_rows = start + tl.arange(0, ROWS)
        packed = tl.zeros((ROWS, COLUMNS), tl.int32)
        for bit in tl.static_range(8):
            rows = tl.where(word_rows < eighth, bit * eighth + word_rows, height)
            mean = _load_lines(means, rows, height, 0.0)
            of_rows = tl.where(mean <= _SMALLEST_ROW, 0.0, mean)
            store_scales(signs, rows, of_rows, rows < tl.where(tl.program_id(1) == 0, height, 0))
            block = _load_block(residual, rows, columns, height, width)
            packed += (block < 0).to(tl.int32) << bit
            sums += tl.abs(block) * (1 / tl.maximum(mean, _SMALLEST_ROW))[:, None]
            counts += of_rows > 0
        pointers = signs + 2 * (height + width) + word_rows[:, None] * width + columns[None, :]
        tl.store(pointers, packed.to(tl.uint8), (word_rows < eighth)[:, None] & (columns < width)[None, :])
    of_columns = tl.sum(sums, 0) / tl.maximum(tl.sum(counts), 1.0)
    store_scales(
        signs, height + columns, tl.where(of_columns > _SMALLEST_COLUMN, of_columns, 0.0), columns < width
    )


@_kernel
def add_signs(
    residual: tl.tensor,
    signs: tl.tensor,
    weight: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Add a multiple of the second message of ``split`` to a strip."""
    height, width = _hint_sides(height, width)
    rows = tl.program_id(1) * ROWS + tl.arange(0, ROWS)
    for start in range(0, width, COLUMNS):
        columns = start + tl.arange(0, COLUMNS)
        total = _load_block(residual, rows, columns, height, width)
        total += _decode_signs(signs, True, weight, rows, columns, height, width)
        _store_block(residual, rows, columns, height, width, total)


@_kernel
def decode_block(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    first: tl.tensor,
    second: tl.tensor,
    senders: tl.tensor,
    signs: tl.tensor,
    second_signs: tl.tensor,
    has_signs: tl.tensor,
    checksum: tl.tensor,
    column_scales_at: tl.tensor,
    bits_at: tl.tensor,
    units_at: tl.tensor,
    words_at: tl.tensor,
    message_bytes: tl.tensor,
    period: tl.tensor,
    rank: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    weight: tl.tensor,
    factor: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Write a block of the senders' sum, times ``weight`` and ``factor``. It adds in the twin's order."""
    height, width = _hint_sides(height, width)
    view = locate(packed, table, addresses, form, height, width)
    offset = tl.program_id(0).to(tl.int64) * message_bytes
    top = tl.program_id(1) * ROWS
    left_edge = tl.program_id(2) * COLUMNS
    rows = top + tl.arange(0, ROWS)
    columns = left_edge + tl.arange(0, COLUMNS)
    lines = height + width
    first += offset
    second += offset
    # These are loaded early, since the addresses of other loads depend on them.
    first_turn = tl.load(first.to(tl.pointer_type(tl.int32)))
    second_turn = tl.load(second.to(tl.pointer_type(tl.int32)))
    total = tl.zeros((ROWS, COLUMNS), tl.float32)
    for sender in range(0, senders, 1):
        message = tl.where(sender == 0, first, second)
        units = message + units_at
        words = message + words_at
        left, row_units = _receive_factor(units, words, top, height, lines, rank, ROWS)
        right, column_units = _receive_factor(units, words, height + left_edge, lines, lines, rank, COLUMNS)
        total += _multiply_factors(left, row_units, right, column_units)
    octets = left_edge // 8 + tl.arange(0, COLUMNS // 8)[None, :]
    for sender in range(0, senders, 1):
        message = tl.where(sender == 0, first, second)
        since_first = (rows + height - tl.where(sender == 0, first_turn, second_turn)) % height
        turns = since_first // period
        has_turn = (since_first % period == 0) & (rows < height)
        of_rows = tl.where(has_turn, load_scales(message, 2 + turns, has_turn), 0.0)
        of_columns = load_powers(message + column_scales_at + columns, columns < width)
        pointers = message + bits_at + turns[:, None] * (width // 8) + octets
        bits = tl.load(pointers, has_turn[:, None] & (octets < width // 8), other=0).to(tl.int32)
        is_positive = tl.reshape(bits[:, :, None] & (1 << tl.arange(0, 8)), (ROWS, COLUMNS)) != 0
        total += tl.where(is_positive, of_rows[:, None], -of_rows[:, None]) * of_columns[None, :]
        flag_overflow(checksum, of_rows)
    if signs is not None:
        for sender in range(0, senders * has_signs, 1):
            is_applied = tl.load(tl.where(sender == 0, first, second) + message_bytes - 1)
            sent = tl.where(sender == 0, signs, second_signs)
            total += _decode_signs(sent, True, is_applied.to(tl.float32), rows, columns, height, width)
    store_gradient(view, rows, columns, total * weight * factor)
