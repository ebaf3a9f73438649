"""The Triton kernels of streamed gossip. Their twins, and the payloads' layout, are in signs.py and
factors.py of ``sync/codecs``.

A launch takes many chunks of any shapes. The grid's second axis counts the rows of a table that describes
them. The first is as long as the largest chunk needs, so some programs find nothing to do.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from math import ceil
from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from hf_decentral.sync.codecs import factors
from hf_decentral.sync.codecs.gradients import low_bit
from hf_decentral.sync.codecs.gradients.kernel_parts import (
    MOST_PROGRAMS,
    allow_all_registers,
    load_scales,
    point_to,
    round_down,
    round_to_bf16,
    store_scales,
)
from hf_decentral.sync.gossip.stream.rule import Chunk

_DTYPES = {torch.float32: tl.float32, torch.bfloat16: tl.bfloat16, torch.float16: tl.float16}
_SMALLEST_ROW = tl.constexpr(low_bit.SMALLEST_ROW)
_SMALLEST_COLUMN = tl.constexpr(low_bit.SMALLEST_COLUMN)
_TINY = tl.constexpr(factors.TINY)
# The table's columns. _PLACE is the chunk's index in its fragment, and _START its first byte in a message.
_WEIGHTS, _VALUES, _PLACE, _START, _BYTES, _PARAMETER, _HEIGHT, _WIDTH, _RANK, _HAS_COLUMN_SCALES, _FIELDS = (
    map(tl.constexpr, range(11))
)
# A program holds a tile of a matrix with these two sides. A larger one would fill a GPU's registers.
_LONG = tl.constexpr(64)
_SHORT = tl.constexpr(32)
_BLOCK = tl.constexpr(512)  # no fewer than a program's threads, or several would update one element
_ALIGNMENT = tl.constexpr(16)
_NORM_PROGRAMS = 128  # for one sample at most


class Batch:
    """Chunks of one fragment that each launch takes together. All are sent as factors, or all as signs.

    Args:
        places: each chunk's index in the fragment, and the first byte of its payload in a message.
        weights: each chunk's contiguous elements, all in one dtype.
        values: the same in float32, for the shared model or the residuals; None stands for zeros.
    """

    def __init__(
        self,
        chunks: Sequence[Chunk],
        places: Sequence[tuple[int, int]],
        weights: Sequence[Tensor],
        values: Sequence[Tensor] | None,
    ) -> None:
        rows = []
        for k, chunk in enumerate(chunks):
            addresses = weights[k].data_ptr(), 0 if values is None else values[k].data_ptr()
            form = chunk.rows, chunk.columns, chunk.rank, chunk.has_column_scales
            rows.append((*addresses, *places[k], chunk.payload_bytes, chunk.parameter, *form))
        self._table = _upload(rows, weights[0].device)
        self._chunks = chunks
        self._dtype = _DTYPES[weights[0].dtype]
        self._has_factors = chunks[0].rank > 0
        self._tiles = max(_count(chunk.rows, _SHORT) * _count(chunk.columns, _LONG) for chunk in chunks)
        self._byte_blocks = _count(max(chunk.payload_bytes for chunk in chunks), _BLOCK)

    def encode(self, message: Tensor) -> None:
        """Write the payloads of the weights minus the values to their places in a message."""
        if self._has_factors:
            with low_bit.without_autocast(message):
                self._encode_factors(message)
            return
        height = max(chunk.rows for chunk in self._chunks)
        width = max(chunk.columns for chunk in self._chunks)
        self._launch(measure_rows, _count(height, _SHORT), message, self._dtype)
        self._launch(measure_columns, _count(width, _SHORT), message, self._dtype)
        self._launch(pack_signs, self._byte_blocks, message, self._dtype)

    def _encode_factors(self, message: Tensor) -> None:
        """Take the steps of ``factors.encode``, with all factors padded with zeros to one shape."""
        count = len(self._chunks)
        rank = max(chunk.rank for chunk in self._chunks)
        short_side = max(min(chunk.rows, chunk.columns) for chunk in self._chunks)
        long_side = max(max(chunk.rows, chunk.columns) for chunk in self._chunks)
        digits = message.new_empty(4 * len(message))

        def multiply(factor: Tensor, is_long: bool) -> Tensor:
            lines = long_side if is_long else short_side
            product = factor.new_empty(count, rank, lines)
            programs = _count(rank, _LONG) * _count(lines, _LONG)
            sizes = *factor.stride()[:2], rank, lines, int(is_long)
            self._launch(multiply_factor, programs, factor, product, *sizes, self._dtype)
            return product

        def round_(factor: Tensor, is_long: bool) -> Tensor:
            norms = torch.linalg.vector_norm(factor, dim=1)
            lines = factor.shape[2]
            arguments = factor, norms, norms.amax(1), digits, rank, lines, int(is_long)
            self._launch(round_factor, _count(lines, _BLOCK), *arguments)
            return factor

        short = factors.draw_noise(short_side, message.device, torch.float32).expand(count, -1, -1)
        for _ in range(factors.ITERATIONS):
            short = multiply(multiply(short, True), False)
            largest = torch.linalg.vector_norm(short, torch.inf, dim=(1, 2), keepdim=True)
            short = low_bit.orthonormalize(short.div_(largest.clamp_(min=factors.TINY))).contiguous()
        round_(short, False)
        projected = multiply(short, True)
        gram = short @ short.mT
        identity = torch.eye(rank, dtype=gram.dtype, device=gram.device).expand_as(gram)
        long = round_(factors.solve(gram, identity) @ projected, True)
        squared_norms = (long @ long.mT).mul_(gram).sum((1, 2))
        overlaps = projected.mul_(long).sum((1, 2))
        self._launch(pack_factors, self._byte_blocks, message, digits, overlaps, squared_norms)

    def apply(self, own: Tensor, other: Tensor, shares: Sequence[float] | None, edited: Tensor) -> Tensor:
        """Add a mean to the values, and the mean minus ``own`` to the weights. Return its squared norm.

        Args:
            shares: those of the two messages in the mean; None if ``other`` is the mean.
            edited: whether each parameter keeps its zeros.
        """
        squares = own.new_empty(len(self._chunks), self._tiles, dtype=torch.float32)
        mixture = *map(float, shares or (0, 1)), int(shares is None)
        arguments = own, other, *mixture, edited, squares, self._has_factors, self._dtype
        self._launch(apply_messages, self._tiles, *arguments)
        return squares.sum(dtype=torch.float64)

    def add_messages(self, messages: Tensor, factors: Tensor, feedback: float, reply: Tensor | None) -> None:
        """Set the weights to ``feedback`` times the values, plus the messages, minus a ``reply``.

        Args:
            messages: ``[machines, bytes]``.
            factors: those of each message's payloads, ``[machines, chunks of the fragment]``.
        """
        sizes = len(messages), messages.stride(0), factors.stride(0)
        self._launch(
            add_messages, self._tiles, messages, factors, reply, *sizes, float(feedback), self._has_factors
        )

    def _launch(self, kernel: Any, programs: int, *arguments: Any) -> None:
        with torch.cuda.device_of(self._table):  # type: ignore[no-untyped-call]
            kernel[programs, len(self._chunks)](self._table, *arguments, **_choose_options())


def measure_norms(samples: Sequence[tuple[Tensor, int, int, int]]) -> Tensor:
    """Return the norms of samples, each of which is a contiguous tensor with the number, the length and the
    stride of some runs of its elements.
    """
    device = samples[0][0].device
    longest = max(runs * length for _, runs, length, _ in samples)
    programs = min(_NORM_PROGRAMS, 1 + longest // (16 * _BLOCK.value))
    parts = torch.empty(len(samples), programs, dtype=torch.float32, device=device)
    for dtype in dict.fromkeys(x.dtype for x, *_ in samples):
        rows = [(k, x.data_ptr(), *form) for k, (x, *form) in enumerate(samples) if x.dtype == dtype]
        for table in torch.split(_upload_once(tuple(rows), device), MOST_PROGRAMS):
            with torch.cuda.device_of(table):  # type: ignore[no-untyped-call]
                measure_samples[programs, len(table)](table, parts, _DTYPES[dtype], **_choose_options())
    norms: Tensor = torch.linalg.vector_norm(parts, dim=1)
    return norms


def _choose_options() -> dict[str, int]:
    """Return the compiler's options for the current GPU."""
    # With fused multiply-adds, the shared model would differ from that of a worker without Triton.
    return {"num_warps": 8, "enable_fp_fusion": False, **allow_all_registers()}


def _count(elements: int, block: tl.constexpr) -> int:
    return ceil(elements / int(block.value))


def _upload(rows: Sequence[tuple[int, ...]], device: torch.device) -> Tensor:
    # CUDA queues a copy of up to 64 kB without waiting for the device, also from unpinned memory.
    return torch.tensor(rows, dtype=torch.int64, device="cpu").to(device, non_blocking=True)


_upload_once = lru_cache(maxsize=16)(_upload)


# ---- a chunk ----


@triton.jit
def _read(table: tl.tensor, FIELD: tl.constexpr) -> tl.tensor:
    return tl.load(table + _FIELDS * tl.program_id(1) + FIELD)


@triton.jit
def _read_shape(table: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    return _read(table, _HEIGHT).to(tl.int32), _read(table, _WIDTH).to(tl.int32)


@triton.jit
def _is_aligned(table: tl.tensor, length: tl.tensor) -> tl.tensor:
    """Return whether a thread may move 16 bytes at once along runs of this length. A launch has chunks of
    both kinds, so kernels branch on it.
    """
    return (_read(table, _WEIGHTS) | _read(table, _VALUES) | length) % _ALIGNMENT == 0


@triton.jit
def _find_elements(
    table: tl.tensor, rows: tl.tensor, columns: tl.tensor, ALIGNMENT: tl.constexpr
) -> tl.tuple:
    """Return the offsets of a tile's elements, and a mask of those inside the chunk."""
    height, width = _read_shape(table)
    width = round_down(width, ALIGNMENT)
    return rows[:, None] * width + columns[None, :], (rows < height)[:, None] & (columns < width)[None, :]


@triton.jit
def _subtract(
    table: tl.tensor, offsets: tl.tensor, mask: tl.tensor, DTYPE: tl.constexpr, ALIGNMENT: tl.constexpr
) -> tl.tensor:
    """Return some weights minus their values, and 0 outside the mask."""
    values = _read(table, _VALUES)
    x = tl.load(point_to(_read(table, _WEIGHTS), DTYPE, ALIGNMENT) + offsets, mask, other=0.0).to(tl.float32)
    has_value = tl.where(values != 0, mask, False)
    z = tl.load(point_to(values, tl.float32, ALIGNMENT) + offsets, has_value, other=0.0)
    return tl.where(x == z, 0.0, x - z)  # inf - inf is NaN, as in a mask that is a parameter


@triton.jit
def _load_tile(
    table: tl.tensor, rows: tl.tensor, columns: tl.tensor, DTYPE: tl.constexpr, ALIGNMENT: tl.constexpr = 1
) -> tl.tensor:
    offsets, is_inside = _find_elements(table, rows, columns, ALIGNMENT)
    return _subtract(table, offsets, is_inside, DTYPE, ALIGNMENT)


# ---- signs ----


@triton.jit
def measure_rows(table: tl.tensor, message: tl.tensor, DTYPE: tl.constexpr) -> None:
    """Write the scales of a strip of rows: their mean magnitudes."""
    height, width = _read_shape(table)
    if tl.program_id(0) * _SHORT >= height:
        return
    if _is_aligned(table, width):
        _measure_rows(table, message, DTYPE, _ALIGNMENT)
    else:
        _measure_rows(table, message, DTYPE, 1)


@triton.jit
def _measure_rows(table: tl.tensor, message: tl.tensor, DTYPE: tl.constexpr, ALIGNMENT: tl.constexpr) -> None:
    height, width = _read_shape(table)
    rows = tl.program_id(0) * _SHORT + tl.arange(0, _SHORT)
    sums = tl.zeros((_SHORT, _LONG), tl.float32)
    for first in range(0, width, _LONG):
        sums += tl.abs(_load_tile(table, rows, first + tl.arange(0, _LONG), DTYPE, ALIGNMENT))
    means = tl.sum(sums, 1) / width
    store_scales(
        message + _read(table, _START), rows, tl.where(means <= _SMALLEST_ROW, 0.0, means), rows < height
    )


@triton.jit
def measure_columns(table: tl.tensor, message: tl.tensor, DTYPE: tl.constexpr) -> None:
    """Write the scales of a strip of columns: their mean ratios to the scales of rows that are not zero."""
    _, width = _read_shape(table)
    if (tl.program_id(0) * _SHORT >= width) | (_read(table, _HAS_COLUMN_SCALES) == 0):
        return
    if _is_aligned(table, width):
        _measure_columns(table, message, DTYPE, _ALIGNMENT)
    else:
        _measure_columns(table, message, DTYPE, 1)


@triton.jit
def _measure_columns(
    table: tl.tensor, message: tl.tensor, DTYPE: tl.constexpr, ALIGNMENT: tl.constexpr
) -> None:
    height, width = _read_shape(table)
    message += _read(table, _START)
    columns = tl.program_id(0) * _SHORT + tl.arange(0, _SHORT)
    sums = tl.zeros((_LONG, _SHORT), tl.float32)
    counts = tl.zeros((_LONG,), tl.float32)
    for first in range(0, tl.where(width == 1, 0, height), _LONG):
        rows = first + tl.arange(0, _LONG)
        scales = load_scales(message, rows, rows < height)
        inverses = tl.where((scales != 0) & (rows < height), 1 / scales, 0.0)
        sums += tl.abs(_load_tile(table, rows, columns, DTYPE, ALIGNMENT)) * inverses[:, None]
        counts += scales * inverses  # so a scale that is not finite spreads to all columns
    count = tl.sum(counts)
    means = tl.where(width == 1, 1.0, tl.sum(sums, 0) / tl.where(count < 1, 1.0, count))
    store_scales(message, height + columns, tl.where(means <= _SMALLEST_COLUMN, 0.0, means), columns < width)


@triton.jit
def _count_scale_bytes(table: tl.tensor) -> tl.tensor:
    return 2 * (_read(table, _HEIGHT) + _read(table, _WIDTH) * _read(table, _HAS_COLUMN_SCALES))


@triton.jit
def pack_signs(table: tl.tensor, message: tl.tensor, DTYPE: tl.constexpr) -> None:
    """Write a block of the bytes that hold the signs."""
    height, width = _read_shape(table)
    skipped = _count_scale_bytes(table)
    size = _read(table, _BYTES) - skipped
    if tl.program_id(0) * _BLOCK >= size:
        return
    places = tl.program_id(0) * _BLOCK + tl.arange(0, _BLOCK)
    bits = tl.arange(0, 8)[None, :]
    offsets = 8 * places[:, None] + bits
    numel = height * width
    if _is_aligned(table, numel):
        difference = _subtract(table, offsets, offsets < round_down(numel, _ALIGNMENT), DTYPE, _ALIGNMENT)
    else:
        difference = _subtract(table, offsets, offsets < numel, DTYPE, 1)
    packed = tl.sum(((offsets < numel) & (difference >= 0)).to(tl.int32) << bits, 1)
    tl.store(message + _read(table, _START) + skipped + places, packed.to(tl.uint8), places < size)


@triton.jit
def _decode_signs(
    table: tl.tensor, payload: tl.tensor, rows: tl.tensor, columns: tl.tensor, ALIGNMENT: tl.constexpr
) -> tl.tensor:
    height, width = _read_shape(table)
    offsets, is_inside = _find_elements(table, rows, columns, ALIGNMENT)
    packed = tl.load(payload + _count_scale_bytes(table) + (offsets >> 3), is_inside, other=0).to(tl.int32)
    signs = tl.where((packed >> (offsets & 7)) & 1 == 1, 1.0, -1.0)
    has_scale = columns < width * _read(table, _HAS_COLUMN_SCALES)
    of_rows = load_scales(payload, rows, rows < height)
    return signs * of_rows[:, None] * load_scales(payload, height + columns, has_scale)[None, :]


# ---- factors ----


@triton.jit(do_not_specialize=["factor", "chunk_stride", "rank_stride", "ranks", "length", "is_long"])
def multiply_factor(
    table: tl.tensor,
    factor: tl.tensor,
    product: tl.tensor,
    chunk_stride: tl.tensor,
    rank_stride: tl.tensor,
    ranks: tl.tensor,
    length: tl.tensor,
    is_long: tl.tensor,
    DTYPE: tl.constexpr,
) -> None:
    """Write a tile of ``product``, ``[chunks, ranks, length]``: a factor along one side of the difference,
    times that matrix. The result runs along its longer side if ``is_long``, else along the shorter one.
    """
    chunk = tl.program_id(1).to(tl.int64)
    height, width = _read_shape(table)
    rank = _read(table, _RANK).to(tl.int32)
    # Neighbouring programs read the same part of the matrix, which the cache then holds.
    first_rank = tl.program_id(0) % tl.cdiv(ranks, _LONG) * _LONG
    first_line = tl.program_id(0) // tl.cdiv(ranks, _LONG) * _LONG
    directions = first_rank + tl.arange(0, _LONG)[:, None]
    lines = first_line + tl.arange(0, _LONG)
    lines_are_rows = (height >= width) == (is_long != 0)
    is_padding = (first_rank >= rank) | (first_line >= tl.where(lines_are_rows, height, width))
    depth = tl.where(is_padding, 0, tl.where(lines_are_rows, width, height))
    factor += chunk * chunk_stride + directions * rank_stride

    total = tl.zeros((_LONG, _LONG), tl.float32)
    for first in range(0, depth, _SHORT):
        inner = first + tl.arange(0, _SHORT)
        left = tl.load(factor + inner[None, :], (directions < rank) & (inner < depth)[None, :], other=0.0)
        if lines_are_rows:
            total = tl.dot(left, tl.trans(_load_tile(table, lines, inner, DTYPE)), total)
        else:
            total = tl.dot(left, _load_tile(table, inner, lines, DTYPE), total)
    pointers = product + (chunk * ranks + directions) * length + lines[None, :]
    tl.store(pointers, total, (directions < ranks) & (lines < length)[None, :])


@triton.jit
def _compute_units(places: tl.tensor) -> tl.tensor:
    """Return 1, 3/4, 1/2, 3/8 and so on, and 0 for the last place."""
    return tl.where(places == 15, 0.0, (0x3F800000 - (places << 22)).to(tl.float32, bitcast=True))


@triton.jit(do_not_specialize=["ranks", "length", "is_long"])
def round_factor(
    table: tl.tensor,
    factor: tl.tensor,
    norms: tl.tensor,
    largest_norms: tl.tensor,
    digits: tl.tensor,
    ranks: tl.tensor,
    length: tl.tensor,
    is_long: tl.tensor,
) -> None:
    """Round a block of a factor's lines in place. ``digits`` gets four bytes for each of the message."""
    chunk = tl.program_id(1).to(tl.int64)
    height, width = _read_shape(table)
    rank = _read(table, _RANK).to(tl.int32)
    lines_are_rows = (height >= width) == (is_long != 0)
    lines = tl.program_id(0) * _BLOCK + tl.arange(0, _BLOCK)
    is_inside = lines < tl.where(lines_are_rows, height, width)
    largest = tl.maximum(tl.load(largest_norms + chunk), _TINY)
    ratios = tl.load(norms + chunk * length + lines, is_inside, other=0.0) / largest
    places = tl.where(ratios > 2**-8, tl.minimum(0.5 - 2 * tl.log2(ratios), 15.0), 15.0).to(tl.int32)
    units = _compute_units(places)
    spacing = tl.maximum(units * largest / tl.sqrt(rank.to(tl.float32)), _TINY)

    factor += chunk * ranks * length + lines
    digits += 4 * _read(table, _START) + tl.where(lines_are_rows, 0, height) + lines
    for k in range(0, rank, 1):  # Triton 3.5 needs all three arguments on Python 3.14.
        exact = tl.load(factor + k * length, is_inside, other=0.0)
        digit = (exact >= -spacing).to(tl.int32) + (exact >= 0).to(tl.int32) + (exact >= spacing).to(tl.int32)
        rounded = tl.where(exact == exact, (2 * digit - 3) * units, exact)  # a NaN must reach the scale
        tl.store(factor + k * length, rounded, is_inside)
        tl.store(digits + k * (height + width), digit.to(tl.uint8), is_inside)
    tl.store(digits + rank * (height + width), (places & 3).to(tl.uint8), is_inside)
    tl.store(digits + (rank + 1) * (height + width), (places >> 2).to(tl.uint8), is_inside)


@triton.jit
def pack_factors(
    table: tl.tensor, message: tl.tensor, digits: tl.tensor, overlaps: tl.tensor, squared_norms: tl.tensor
) -> None:
    """Write a block of a payload's digits, and its scale, which is fitted by least squares."""
    height, width = _read_shape(table)
    start = _read(table, _START)
    places = tl.program_id(0) * _BLOCK + tl.arange(0, _BLOCK)
    quarters = tl.arange(0, 4)[None, :]
    offsets = 4 * places[:, None] + quarters
    is_inside = offsets < (_read(table, _RANK) + 2) * (height + width)
    packed = tl.sum(tl.load(digits + 4 * start + offsets, is_inside, other=0).to(tl.int32) << 2 * quarters, 1)
    tl.store(message + start + 2 + places, packed.to(tl.uint8), 2 + places < _read(table, _BYTES))
    squared_norm = tl.maximum(tl.load(squared_norms + tl.program_id(1)), _TINY)
    scale = tl.load(overlaps + tl.program_id(1)) / squared_norm
    store_scales(message + start, 0, tl.where(scale <= _SMALLEST_ROW, 0.0, scale), tl.program_id(0) == 0)


@triton.jit
def _load_digits(payload: tl.tensor, offsets: tl.tensor, mask: tl.tensor) -> tl.tensor:
    return (tl.load(payload + 2 + (offsets >> 2), mask, other=0).to(tl.int32) >> 2 * (offsets & 3)) & 3


@triton.jit
def _load_levels(payload: tl.tensor, offsets: tl.tensor, mask: tl.tensor) -> tl.tensor:
    return tl.where(mask, 2 * _load_digits(payload, offsets, mask) - 3, 0).to(tl.float16)


@triton.jit
def _load_units(payload: tl.tensor, offsets: tl.tensor, stride: tl.tensor, mask: tl.tensor) -> tl.tensor:
    return _compute_units(
        _load_digits(payload, offsets, mask) + 4 * _load_digits(payload, offsets + stride, mask)
    )


@triton.jit
def _decode_factors(table: tl.tensor, payload: tl.tensor, rows: tl.tensor, columns: tl.tensor) -> tl.tensor:
    height, width = _read_shape(table)
    rank = _read(table, _RANK).to(tl.int32)
    stride = height + width
    total = tl.zeros((_SHORT, _LONG), tl.float32)
    for first in range(0, rank, _SHORT):
        directions = first + tl.arange(0, _SHORT)[:, None]
        starts = directions * stride
        left = _load_levels(payload, starts + rows[None, :], (directions < rank) & (rows < height)[None, :])
        is_inside = (directions < rank) & (columns < width)[None, :]
        right = _load_levels(payload, starts + height + columns[None, :], is_inside)
        total = tl.dot(tl.trans(left), right, total)
    total *= _load_units(payload, rank * stride + rows, stride, rows < height)[:, None]
    total *= _load_units(payload, rank * stride + height + columns, stride, columns < width)[None, :]
    # So far all is exact. The twin's sums start from a positive zero.
    return tl.where(total == 0, 0.0, total) * load_scales(payload, 0, True)


# ---- received messages ----


@triton.jit
def _locate_tile(table: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return this program's rows and columns."""
    _, width = _read_shape(table)
    rows = tl.program_id(0) // tl.cdiv(width, _LONG) * _SHORT + tl.arange(0, _SHORT)
    columns = tl.program_id(0) % tl.cdiv(width, _LONG) * _LONG + tl.arange(0, _LONG)
    return rows, columns


@triton.jit
def _has_tile(table: tl.tensor) -> tl.tensor:
    height, width = _read_shape(table)
    return tl.program_id(0) < tl.cdiv(height, _SHORT) * tl.cdiv(width, _LONG)


@triton.jit
def _decode(
    table: tl.tensor,
    message: tl.tensor,
    rows: tl.tensor,
    columns: tl.tensor,
    HAS_FACTORS: tl.constexpr,
    ALIGNMENT: tl.constexpr = 1,
) -> tl.tensor:
    if HAS_FACTORS:
        tile = _decode_factors(table, message + _read(table, _START), rows, columns)
    else:
        tile = _decode_signs(table, message + _read(table, _START), rows, columns, ALIGNMENT)
    return tile


@triton.jit
def _apply_tile(
    table: tl.tensor,
    arguments: tl.tuple,
    HAS_FACTORS: tl.constexpr,
    DTYPE: tl.constexpr,
    ALIGNMENT: tl.constexpr,
) -> tl.tensor:
    """Do the work of ``apply_messages``, and return the sum of the mean's squares."""
    own, other, own_share, other_share, is_reply, edited = arguments
    rows, columns = _locate_tile(table)
    offsets, is_inside = _find_elements(table, rows, columns, ALIGNMENT)
    values = point_to(_read(table, _VALUES), tl.float32, ALIGNMENT) + offsets
    weights = point_to(_read(table, _WEIGHTS), DTYPE, ALIGNMENT) + offsets
    z = tl.load(values, is_inside)
    x = tl.load(weights, is_inside).to(tl.float32)
    is_pruned = (x == 0) & (tl.load(edited + _read(table, _PARAMETER)) != 0)

    sent = _decode(table, own, rows, columns, HAS_FACTORS, ALIGNMENT)
    received = _decode(table, other, rows, columns, HAS_FACTORS, ALIGNMENT)
    own_part = sent * own_share
    other_part = received * other_share
    # The twin adds to +0. This also keeps Blackwell's assembler from fusing a product with the sum.
    mean = tl.where(own_part == 0, 0.0, own_part) + tl.where(other_part == 0, 0.0, other_part)
    mean = tl.where(is_reply != 0, received, mean)
    x += tl.where(is_pruned, 0.0, mean - sent)
    if tl.bfloat16 == DTYPE:
        x = round_to_bf16(x)
    tl.store(values, z + mean, is_inside)
    tl.store(weights, x, is_inside)
    return tl.sum(tl.where(is_inside, mean * mean, 0.0))


@triton.jit(do_not_specialize=["own", "other", "is_reply", "edited"])
def apply_messages(
    table: tl.tensor,
    own: tl.tensor,
    other: tl.tensor,
    own_share: tl.tensor,
    other_share: tl.tensor,
    is_reply: tl.tensor,
    edited: tl.tensor,
    squares: tl.tensor,
    HAS_FACTORS: tl.constexpr,
    DTYPE: tl.constexpr,
) -> None:
    """Update a tile of the shared model and of the weights, as ``SharedModel.apply`` does."""
    square = 0.0
    if _has_tile(table):
        arguments = own, other, own_share, other_share, is_reply, edited
        if _is_aligned(table, _read(table, _WIDTH)):
            square = _apply_tile(table, arguments, HAS_FACTORS, DTYPE, _ALIGNMENT)
        else:
            square = _apply_tile(table, arguments, HAS_FACTORS, DTYPE, 1)
    tl.store(squares + tl.program_id(1).to(tl.int64) * tl.num_programs(0) + tl.program_id(0), square)


@triton.jit(do_not_specialize=["messages", "factors", "reply", "machines", "message_stride", "factor_stride"])
def add_messages(
    table: tl.tensor,
    messages: tl.tensor,
    factors: tl.tensor,
    reply: tl.tensor,
    machines: tl.tensor,
    message_stride: tl.tensor,
    factor_stride: tl.tensor,
    feedback: tl.tensor,
    HAS_FACTORS: tl.constexpr,
) -> None:
    """Write a tile of an owner's sum; see ``Batch.add_messages``."""
    if _has_tile(table):
        rows, columns = _locate_tile(table)
        offsets, is_inside = _find_elements(table, rows, columns, 1)
        total = tl.load(_read(table, _VALUES).to(tl.pointer_type(tl.float32)) + offsets, is_inside) * feedback
        for machine in range(0, machines, 1):
            factor = tl.load(factors + machine * factor_stride + _read(table, _PLACE))
            total += _decode(table, messages, rows, columns, HAS_FACTORS) * factor
            messages += message_stride
        if reply is not None:
            total -= _decode(table, reply, rows, columns, HAS_FACTORS)
        tl.store(_read(table, _WEIGHTS).to(tl.pointer_type(tl.float32)) + offsets, total, is_inside)


# ---- edits ----


@triton.jit
def measure_samples(table: tl.tensor, parts: tl.tensor, DTYPE: tl.constexpr) -> None:
    """Write the norm of this program's part of a sample; see ``measure_norms``."""
    entry = table + 5 * tl.program_id(1)
    weights = tl.load(entry + 1).to(tl.pointer_type(DTYPE))
    length = tl.load(entry + 3)
    count = tl.load(entry + 2) * length
    stride = tl.load(entry + 4)
    squares = tl.zeros((_BLOCK,), tl.float32)
    for first in range(tl.program_id(0) * _BLOCK, count, tl.num_programs(0) * _BLOCK):
        indices = first + tl.arange(0, _BLOCK).to(tl.int64)
        offsets = indices // length * stride + indices % length
        x = tl.load(weights + offsets, indices < count, other=0.0).to(tl.float32)
        squares += x * x
    tl.store(parts + tl.load(entry) * tl.num_programs(0) + tl.program_id(0), tl.sqrt(tl.sum(squares)))
