"""The Triton kernels of an adapter's format. Their twin, and the message's layout, are in narrow.py.

One program writes a whole tile's message. It sweeps several times over the columns, a *block* at a time, and
holds the small matrices in registers, padded to ``SIDE`` rows and columns. A chunk has fewer tiles than a GPU
has multiprocessors, so the sweeps before and after that are kernels with many programs for each tile.

The sizes, strides and widths are ordinary arguments, so an adapter of one rank compiles each kernel once.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate

import torch
import triton
import triton.language as tl
from torch import Tensor

from hf_decentral.sync.codecs.gradients import low_bit, narrow
from hf_decentral.sync.codecs.gradients.adapters import WIDE
from hf_decentral.sync.codecs.gradients.fused import FusedQuantizer
from hf_decentral.sync.codecs.gradients.kernel_parts import (
    SMALLEST_DOT,
    TILE_ARGUMENTS,
    flag_overflow,
    floor_power_of_two,
    load_elements,
    load_powers,
    load_scales,
    locate,
    round_to_bf16,
    store_elements,
    store_powers,
    store_scales,
)
from hf_decentral.sync.codecs.gradients.narrow_format import LONGEST_TILE, NarrowFormat
from hf_decentral.sync.codecs.gradients.tile_table import Tiles

_SPIKE = tl.constexpr(low_bit.SPIKE)
_LATE_SPIKE = tl.constexpr(low_bit.LATE_SPIKE)
_HARMLESS = tl.constexpr(low_bit.HARMLESS)
_OCTAVES = tl.constexpr(narrow.OCTAVES)
_GAIN_UNIT = tl.constexpr(1 << narrow.GAIN_MANTISSA)
_MULTIPLICATIONS = tl.constexpr(2 * narrow.ITERATIONS)
_RIDGE = tl.constexpr(narrow.RIDGE)
_LARGEST_FACTOR = tl.constexpr(narrow.LARGEST_FACTOR)
_SMALLEST_GAIN = tl.constexpr(narrow.SMALLEST_GAIN)
_SMALLEST_SQUARE = tl.constexpr(narrow.SMALLEST_SQUARE)
_SMALLEST_ROW = tl.constexpr(narrow.SMALLEST_ROW)
_SMALLEST_UNIT = tl.constexpr(narrow.SMALLEST_UNIT)
_LONGEST_TILE = tl.constexpr(LONGEST_TILE)
_LOW_BITS = tl.constexpr(0x01010101)  # the lowest bit of each byte of an int32
# The elements of a block in each kernel. More would spill registers, and fewer wait more often for memory.
_MEASURED_ELEMENTS = 1 << 11
_ENCODED_ELEMENTS = 1 << 12
_DECODED_ELEMENTS = 1 << 13
_SEGMENT = tl.constexpr(512)  # columns that one program measures; no fewer than a block has
# A decoded product is exact, so a fused multiply-add gives the twin's bits.
_COMPILER_OPTIONS = {"num_warps": 8, "num_stages": 1, "enable_fp_fusion": True}
_kernel = triton.jit(
    do_not_specialize=[
        *TILE_ARGUMENTS,
        *("message_bytes", "rank", "width", "is_tall", "gain_sizes", "directions", "is_alone"),
        *("residual", "norms", "first", "second", "third", "fourth", "count", "senders", "checksum"),
    ]
)


class FusedNarrowQuantizer(FusedQuantizer):
    """Encodes in three kernels, and decodes up to four messages in another."""

    def __init__(self, fmt: NarrowFormat, height: int, width: int, device: torch.device) -> None:
        super().__init__(fmt, height, width, device)
        rank, self._columns = (width, height) if fmt.is_tall else (height, width)
        self._directions = len(fmt.widths) - 1
        self._start = self.twin.start.float()
        first_planes = torch.tensor([0, *accumulate(fmt.widths)], dtype=torch.int32, device=device)
        tile = rank, self._columns, int(fmt.is_tall)
        self._layout = first_planes, self._message_bytes, *tile, 2 ** fmt.widths[0], self._directions
        self._side = max(SMALLEST_DOT.value, triton.next_power_of_2(rank))

    @staticmethod
    def fits(height: int, width: int) -> bool:
        """Return whether a program can hold a tile's Gram matrix, and one value for each column."""
        return min(height, width) <= WIDE and max(height, width) <= LONGEST_TILE

    def encode(self, tiles: Tensor | Tiles, residual: Tensor, norms: Tensor) -> Tensor:
        """Return the message for ``tiles + residual``, and update ``residual`` and ``norms``."""
        return self._encode(Tiles.of(tiles), residual, norms, is_alone=False)

    def encode_residual(self, residual: Tensor) -> Tensor:
        """Return the message for a residual alone, and leave the rest in it."""
        unused = residual.new_empty(len(residual), dtype=torch.float32)
        return self._encode(Tiles([unused]), residual, unused, is_alone=True)

    def decode_into(
        self, target: Tiles, messages: Sequence[Tensor], weight: float, factor: float, checksum: Tensor
    ) -> None:
        """Write ``factor`` times the sum of one to four messages, each decoded with ``weight``."""
        count = len(messages)
        senders = count // 2 if isinstance(messages, narrow.WithResiduals) else count
        received = [message.contiguous() for message in messages]
        received += received[:1] * (4 - count)  # the kernel has four pointers
        options = self._get_options(_DECODED_ELEMENTS)
        grid = len(received[0]), math.ceil(self._columns / options["BLOCK"])
        factors = float(weight), float(factor)
        with torch.cuda.device_of(received[0]):  # type: ignore[no-untyped-call]
            decode_blocks[grid](
                *self._list_arguments(target), *received, count, senders, *factors, checksum, **options
            )
        torch.autograd.graph.increment_version(target.tensors)  # as torch's own copy would

    def _encode(self, source: Tiles, residual: Tensor, norms: Tensor, is_alone: bool) -> Tensor:
        count = len(residual)
        message = residual.new_empty(count, self._message_bytes, dtype=torch.uint8)
        scratch = residual.new_empty(count, 2 + self._directions, self._columns, dtype=torch.float32)
        keeps = residual.new_empty(count, dtype=torch.float32)
        segments = math.ceil(self._columns / _SEGMENT.value)
        squares = residual.new_empty(count, segments, 2, dtype=torch.float32)
        grams = residual.new_empty(count, segments, 2, self._side, self._side, dtype=torch.float32)
        inputs = *self._list_arguments(source), residual, int(is_alone)
        rules = self._start, self.twin.spacings, self.twin.size_rules
        options = self._get_options(_ENCODED_ELEMENTS)
        blocks = math.ceil(self._columns / options["BLOCK"])
        with torch.cuda.device_of(residual):  # type: ignore[no-untyped-call]
            measure_segments[count, segments, 2](
                *inputs, squares, grams, **self._get_options(_MEASURED_ELEMENTS)
            )
            encode_tiles[count,](*inputs, squares, grams, keeps, message, norms, scratch, *rules, **options)
            subtract_blocks[count, blocks](*inputs, keeps, message, **options)
        return message

    def _get_options(self, elements: int) -> dict[str, int]:
        return {"SIDE": self._side, "BLOCK": elements // self._side, **_COMPILER_OPTIONS}

    def _list_arguments(self, tiles: Tiles) -> tuple[Tensor | int | None, ...]:
        """Return each kernel's first arguments."""
        return *self._list_tile_arguments(tiles), *self._layout


@triton.jit
def _locate(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    rank: tl.tensor,
    width: tl.tensor,
    is_tall: tl.tensor,
) -> tl.tuple:
    """Return the address of this program's tile of gradients, its form, and its view from that address."""
    height = tl.where(is_tall != 0, width, rank)
    address, form, stride, used_height, used_width = locate(
        packed, table, addresses, form, height, rank + width - height
    )
    is_transposed = (stride < 0) != (is_tall != 0)
    row_stride = tl.where(is_transposed, 1, tl.abs(stride))
    column_stride = tl.where(is_transposed, tl.abs(stride), 1)
    used_rank = tl.where(is_tall != 0, used_width, used_height)
    return address, form, (0, row_stride, column_stride, used_rank, used_height + used_width - used_rank)


@triton.jit
def _locate_residual(residual: tl.tensor, rank: tl.tensor, width: tl.tensor, is_tall: tl.tensor) -> tl.tuple:
    """Return the *view* of this program's tile as ``[rank, columns]``: its start, strides and used sizes."""
    start = residual + tl.program_id(0).to(tl.int64) * rank * width
    return start, tl.where(is_tall != 0, 1, width), tl.where(is_tall != 0, rank, 1), rank, width


@triton.jit
def _find_block(view: tl.tuple, left: tl.tensor, SIDE: tl.constexpr, BLOCK: tl.constexpr) -> tl.tuple:
    """Return the pointers to the block from column ``left`` on, and a mask that leaves out its padding."""
    start, row_stride, column_stride, rank, width = view
    rows = tl.arange(0, SIDE)[:, None]
    columns = left + tl.arange(0, BLOCK)[None, :]
    return start + rows * row_stride + columns * column_stride, (rows < rank) & (columns < width)


@triton.jit
def _load_block(view: tl.tuple, left: tl.tensor, SIDE: tl.constexpr, BLOCK: tl.constexpr) -> tl.tensor:
    pointers, is_inside = _find_block(view, left, SIDE, BLOCK)
    return tl.load(pointers, is_inside, other=0.0).to(tl.float32)


@triton.jit
def _load_gradient(gradient: tl.tuple, left: tl.tensor, SIDE: tl.constexpr, BLOCK: tl.constexpr) -> tl.tensor:
    address, form, view = gradient
    offsets, is_inside = _find_block(view, left, SIDE, BLOCK)
    return load_elements(address, form, offsets, is_inside, 1)


@triton.jit
def _load_total(
    gradient: tl.tuple,
    error: tl.tuple,
    keeps: tl.tensor,
    left: tl.tensor,
    SIDE: tl.constexpr,
    BLOCK: tl.constexpr,
) -> tl.tensor:
    """Return a block of the gradient, plus that of the residual if the tile ``keeps`` it."""
    pointers, is_inside = _find_block(error, left, SIDE, BLOCK)
    kept = tl.load(pointers, is_inside, other=0.0)  # it is in flight while the gradient is loaded
    return _load_gradient(gradient, left, SIDE, BLOCK) + keeps * kept.to(tl.float32)


@triton.jit
def _find_planes(first_planes: tl.tensor, count: tl.tensor, ROWS: tl.constexpr) -> tl.tuple:
    """Return the first bit plane and the bits of ``count`` rows of digits: the gains', or the directions'."""
    rows = tl.arange(0, ROWS)[:, None]
    first = tl.load(first_planes + rows, rows < count, other=0)
    return first, tl.load(first_planes + rows + 1, rows < count, other=0) - first


@triton.jit
def _store_digits(
    planes: tl.tensor, first: tl.tensor, bits: tl.tensor, left: tl.tensor, width: tl.tensor, digits: tl.tensor
) -> None:
    """Write a block of digits into its rows' bit planes, eight columns to a byte."""
    spread = (digits * 0x204081) & _LOW_BITS  # bit k of a digit moves to byte k
    groups = tl.reshape(spread, (digits.shape[0], digits.shape[1] // 8, 8))
    words = tl.sum(groups << tl.arange(0, 8)[None, None, :], 2)
    places = left // 8 + tl.arange(0, digits.shape[1] // 8)[None, :]
    for bit in tl.static_range(4):
        pointers = planes + (first + bit) * (width // 8) + places
        tl.store(pointers, (words >> (8 * bit)).to(tl.uint8), (bit < bits) & (places < width // 8))


@triton.jit
def _load_digits(
    planes: tl.tensor,
    first: tl.tensor,
    bits: tl.tensor,
    left: tl.tensor,
    width: tl.tensor,
    BLOCK: tl.constexpr,
) -> tl.tensor:
    """Return the block that ``_store_digits`` has written."""
    places = left // 8 + tl.arange(0, BLOCK // 8)[None, :]
    words = tl.zeros((first.shape[0], BLOCK // 8), tl.int32)
    for bit in tl.static_range(4):
        pointers = planes + (first + bit) * (width // 8) + places
        words |= tl.load(pointers, (bit < bits) & (places < width // 8), other=0).to(tl.int32) << (8 * bit)
    spread = (words[:, :, None] >> tl.arange(0, 8)[None, None, :]) & _LOW_BITS
    return tl.reshape((spread * 0x01020408) >> 24, (first.shape[0], BLOCK))  # byte k moves to bit k


@triton.jit
def _decode_block(
    message: tl.tensor, layout: tl.tuple, left: tl.tensor, SIDE: tl.constexpr, BLOCK: tl.constexpr
) -> tl.tensor:
    """Return a block of a tile's message. Every product and sum is exact, as in the twin."""
    first_planes, rank, width, gain_sizes, directions = layout
    rows = tl.arange(0, SIDE)[:, None]
    columns = tl.arange(0, SIDE)[None, :]
    exponents = message + 2 * gain_sizes
    planes = exponents + rank * (1 + directions)
    has_factor = (rows < rank) & (columns < directions)
    basis = tl.load(exponents + (1 + columns) * rank + rows, has_factor, other=0).to(tl.int8, bitcast=True)
    first, bits = _find_planes(first_planes + 1, directions, SIDE)
    levels = 2 * _load_digits(planes, first, bits, left, width, BLOCK) - ((1 << bits) - 1)
    first, bits = _find_planes(first_planes, 1, 1)
    indices = _load_digits(planes, first, bits, left, width, BLOCK)
    gains = load_scales(message, indices, indices < gain_sizes)
    integers = tl.dot(basis.to(tl.float16), levels.to(tl.float16))
    return integers * load_powers(exponents + rows, rows < rank) * gains


@triton.jit
def _find_directions(gram: tl.tensor, start: tl.tensor, rank: tl.tensor, directions: tl.tensor) -> tl.tuple:
    """Return the matrices ``[directions, rank]`` that map a column to its values, and back.

    The twin squares the Gram matrix and uses Cholesky QR, which needs float64. Twice as many plain
    multiplications with the modified Gram-Schmidt method find the same basis in float32.
    """
    rows = tl.arange(0, gram.shape[0])[:, None]
    columns = tl.arange(0, gram.shape[0])[None, :]
    gram /= tl.maximum(tl.max(gram), _SMALLEST_GAIN)
    exact_scales = tl.sqrt(tl.sum(tl.where(rows == columns, gram, 0.0), 0))
    scales = tl.maximum(exact_scales, _SMALLEST_ROW)
    gram = gram / (scales[:, None] * scales[None, :]) + tl.where(rows == columns, _RIDGE * rank, 0.0)
    # TF32 alone would lose as much as the ridge adds, so the bits that it cuts get a product of their own.
    leading = (gram.to(tl.int32, bitcast=True) & -(1 << 13)).to(tl.float32, bitcast=True)
    directions = tl.minimum(directions, rank)
    basis = tl.load(start + rows * rank + columns, (rows < directions) & (columns < rank), other=0.0)
    product = basis
    for multiplication in range(0, _MULTIPLICATIONS + 1, 1):  # the last one only measures the strengths
        basis = product
        for k in range(0, tl.where(multiplication > 0, directions, 0), 1):
            row = tl.sum(tl.where(rows == k, basis, 0.0), 0)[None, :]
            row *= tl.rsqrt(tl.maximum(tl.sum(row * row), _SMALLEST_SQUARE))
            overlaps = tl.where(rows > k, tl.sum(basis * row, 1)[:, None], 0.0)
            basis = tl.where(rows == k, row, basis - overlaps * row)
        product = tl.dot(basis, leading, tl.dot(basis, gram - leading))
    strengths = tl.sqrt(tl.sqrt(tl.maximum(tl.sum(product * basis, 1), _RIDGE)))[:, None]
    return basis / scales[None, :] / strengths, basis * exact_scales[None, :] * strengths


@triton.jit
def _choose_gains(
    lengths: tl.tensor,
    is_inside: tl.tensor,
    norms: tl.tensor,
    message: tl.tensor,
    size_rules: tl.tensor,
    gain_sizes: tl.tensor,
) -> tl.tuple:
    """Write the gains' sizes. Return each column's nearest one, and its index."""
    logs = tl.log2(tl.maximum(lengths, _SMALLEST_GAIN))
    largest = tl.max(logs)
    is_counted = is_inside & (logs > largest - _OCTAVES)
    count = tl.sum(is_counted.to(tl.float32))
    mean = tl.sum(tl.where(is_counted, logs, 0.0)) / count
    deviation = tl.sqrt(tl.sum(tl.where(is_counted, (logs - mean) * (logs - mean), 0.0)) / count)
    overflow = tl.abs(norms + largest) * 0.0  # NaN if either is not finite
    store_scales(message, 0, overflow, None)

    gains = tl.zeros_like(lengths)
    indices = tl.zeros(lengths.shape, tl.int32)
    previous = 0.0
    for index in range(1, gain_sizes, 1):
        spaced = tl.minimum(mean + deviation * tl.load(size_rules + 2 * index - 2), largest)
        spaced += (largest - spaced) * tl.load(size_rules + 2 * index - 1)
        word = tl.maximum(tl.exp2(spaced), _SMALLEST_GAIN).to(tl.int32, bitcast=True)
        size = ((word + _GAIN_UNIT // 2) & -_GAIN_UNIT).to(tl.float32, bitcast=True)
        store_scales(message, index, size + overflow, None)
        is_above = lengths > (previous + size) / 2
        gains = tl.where(is_above, size, gains)
        indices = tl.where(is_above, index, indices)
        previous = size
    return gains, indices


@triton.jit
def _load_values(
    scratch: tl.tensor, layout: tl.tuple, left: tl.tensor, SIDE: tl.constexpr, BLOCK: tl.constexpr
) -> tl.tuple:
    """Return a block of the directions' values divided by their gains, and which columns are sent."""
    _, _, width, _, directions = layout
    gains = _load_block((scratch + width, 0, 1, 1, width), left, 1, BLOCK)
    values = _load_block((scratch + 2 * width, width, 1, directions, width), left, SIDE, BLOCK)
    return values * tl.where(gains > 0, 1 / tl.maximum(gains, _SMALLEST_GAIN), 0.0), gains > 0


@_kernel
def measure_segments(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    first_planes: tl.tensor,
    message_bytes: tl.tensor,
    rank: tl.tensor,
    width: tl.tensor,
    is_tall: tl.tensor,
    gain_sizes: tl.tensor,
    directions: tl.tensor,
    residual: tl.tensor,
    is_alone: tl.tensor,
    squares: tl.tensor,
    grams: tl.tensor,
    SIDE: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Measure some columns, both without and with their residual: only the whole tile shows which counts.
    The grid is ``(tiles, segments, 2)``.

    Args:
        is_alone: whether the residual is sent without a gradient.
        squares: ``[tiles, segments, 2]``, the sums of the gradient's and of the residual's.
        grams: ``[tiles, segments, 2, SIDE, SIDE]``.
    """
    gradient = _locate(packed, table, addresses, form, tl.where(is_alone != 0, 0, rank), width, is_tall)
    error = _locate_residual(residual, rank, width, is_tall)
    keeps = tl.program_id(2)
    sums = tl.zeros((SIDE, BLOCK), tl.float32)
    gram = tl.zeros((SIDE, SIDE), tl.float32)
    begin = tl.program_id(1) * _SEGMENT
    for left in range(begin, tl.minimum(begin + _SEGMENT, width), BLOCK):
        errors = _load_block(error, left, SIDE, BLOCK)
        block = _load_gradient(gradient, left, SIDE, BLOCK)
        measured = tl.where(keeps != 0, errors, block)
        sums += measured * measured
        block += keeps * errors
        block *= tl.sqrt(tl.rsqrt(tl.maximum(tl.sum(block * block, 0), _SMALLEST_SQUARE)))[None, :]
        # TF32 suffices here and for the values, since the residual keeps whatever they miss.
        gram = tl.dot(block, tl.trans(block), gram)
    index = 2 * (tl.program_id(0).to(tl.int64) * tl.num_programs(1) + tl.program_id(1)) + keeps
    tl.store(squares + index, tl.sum(sums))
    lines = tl.arange(0, SIDE)
    tl.store(grams + (index * SIDE + lines[:, None]) * SIDE + lines[None, :], gram)


@_kernel
def encode_tiles(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    first_planes: tl.tensor,
    message_bytes: tl.tensor,
    rank: tl.tensor,
    width: tl.tensor,
    is_tall: tl.tensor,
    gain_sizes: tl.tensor,
    directions: tl.tensor,
    residual: tl.tensor,
    is_alone: tl.tensor,
    squares: tl.tensor,
    grams: tl.tensor,
    keeps_residual: tl.tensor,
    message: tl.tensor,
    norms: tl.tensor,
    scratch: tl.tensor,
    start: tl.tensor,
    spacings: tl.tensor,
    size_rules: tl.tensor,
    SIDE: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Write a tile's message and norm, and whether it keeps its residual. The grid is ``(tiles,)``.

    Args:
        scratch: ``[tiles, 2 + directions, width]``, for the columns' lengths, gains and values.
    """
    tile = tl.program_id(0).to(tl.int64)
    message += tile * message_bytes
    scratch += tile * (2 + directions) * width
    exponents = message + 2 * gain_sizes
    planes = exponents + rank * (1 + directions)
    layout = first_planes, rank, width, gain_sizes, directions
    rows = tl.arange(0, SIDE)[:, None]
    places = tl.arange(0, SIDE)[None, :]
    gradient = _locate(packed, table, addresses, form, tl.where(is_alone != 0, 0, rank), width, is_tall)
    error = _locate_residual(residual, rank, width, is_tall)

    # Decide whether the residual counts, as low_bit.add_gradients_to_residual does.
    count = tl.cdiv(width, _SEGMENT)
    segments = tl.arange(0, _LONGEST_TILE // _SEGMENT)
    squares += 2 * (tile * count + segments)
    norm = tl.sqrt(tl.sum(tl.load(squares, segments < count, other=0.0)))
    left_over = tl.sqrt(tl.sum(tl.load(squares + 1, segments < count, other=0.0)))
    previous_norm = tl.load(norms + tile, is_alone == 0, other=0.0)
    is_used = (norm != 0) | (is_alone != 0)
    norm = tl.where(is_used, norm, previous_norm)
    keeps = (norm >= tl.minimum(previous_norm / _SPIKE, left_over / _HARMLESS)).to(tl.float32)
    tl.store(keeps_residual + tile, keeps)

    gram = tl.zeros((SIDE, SIDE), tl.float32)
    for segment in range(0, count, 1):
        index = 2 * (tile * count + segment) + keeps.to(tl.int32)
        gram += tl.load(grams + index * SIDE * SIDE + rows * SIDE + places)
    analysis, synthesis = _find_directions(gram, start, rank, directions)
    analysis = tl.where(is_used, analysis, 0.0)

    for left in range(0, width, BLOCK):
        block = _load_total(gradient, error, keeps, left, SIDE, BLOCK)
        block = tl.dot(analysis, block)
        columns = left + tl.arange(0, BLOCK)
        tl.store(scratch + columns, tl.sqrt(tl.sum(block * block, 0)), columns < width)
        pointers, is_inside = _find_block(
            (scratch + 2 * width, width, 1, directions, width), left, SIDE, BLOCK
        )
        tl.store(pointers, block, is_inside)
    tl.debug_barrier()
    tl.store(norms + tile, norm)  # only now have all threads read it

    lines = tl.arange(0, _LONGEST_TILE)[None, :]
    lengths = tl.load(scratch + lines, lines < width, other=0.0)
    gains, indices = _choose_gains(lengths, lines < width, norm + left_over, message, size_rules, gain_sizes)
    tl.store(scratch + width + lines, gains, lines < width)
    first, bits = _find_planes(first_planes, 1, 1)
    _store_digits(planes, first, bits, 0, width, indices)
    sent_columns = tl.maximum(tl.sum((indices > 0).to(tl.float32)), 1.0)
    tl.debug_barrier()

    sums = tl.zeros((SIDE, BLOCK), tl.float32)
    for left in range(0, width, BLOCK):
        block, _ = _load_values(scratch, layout, left, SIDE, BLOCK)
        sums += block * block
    spacing = tl.load(spacings + rows, rows < directions, other=0.0)
    spacing *= tl.sqrt(tl.sum(sums, 1)[:, None] / sent_columns)
    spacing = tl.maximum(spacing, _SMALLEST_UNIT)

    # Round the values, and fit each direction's step by least squares.
    first, bits = _find_planes(first_planes + 1, directions, SIDE)
    top = ((1 << bits) - 1).to(tl.float32)
    products = tl.zeros((SIDE, BLOCK), tl.float32)
    energies = tl.zeros((SIDE, BLOCK), tl.float32)
    for left in range(0, width, BLOCK):
        block, is_sent = _load_values(scratch, layout, left, SIDE, BLOCK)
        digits = tl.minimum(tl.maximum(tl.floor(block * (1 / spacing) + (top + 1) / 2), 0.0), top)
        _store_digits(planes, first, bits, left, width, digits.to(tl.int32))
        levels = tl.where(is_sent, 2 * digits - top, 0.0)
        products += block * levels
        energies += levels * levels
    synthesis *= (tl.sum(products, 1) / tl.maximum(tl.sum(energies, 1), 1.0))[:, None]

    largest = tl.max(tl.abs(synthesis), 0)[None, :]
    units = floor_power_of_two(tl.maximum(largest * (2 / _LARGEST_FACTOR), _SMALLEST_UNIT))
    store_powers(exponents + places, units, places < rank)
    integers = tl.floor(synthesis / units + 0.5).to(tl.int32).to(tl.uint8)
    tl.store(exponents + (1 + rows) * rank + places, integers, (rows < directions) & (places < rank))
    padding = 2 * gain_sizes + rank * (1 + directions) + tl.load(first_planes + 1 + directions) * (width // 8)
    tl.store(message + padding, 0, padding < message_bytes)


@_kernel
def subtract_blocks(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    first_planes: tl.tensor,
    message_bytes: tl.tensor,
    rank: tl.tensor,
    width: tl.tensor,
    is_tall: tl.tensor,
    gain_sizes: tl.tensor,
    directions: tl.tensor,
    residual: tl.tensor,
    is_alone: tl.tensor,
    keeps_residual: tl.tensor,
    message: tl.tensor,
    SIDE: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Write a block of the residual: what the message has not sent. The grid is ``(tiles, blocks)``."""
    tile = tl.program_id(0).to(tl.int64)
    left = tl.program_id(1) * BLOCK
    layout = first_planes, rank, width, gain_sizes, directions
    gradient = _locate(packed, table, addresses, form, tl.where(is_alone != 0, 0, rank), width, is_tall)
    error = _locate_residual(residual, rank, width, is_tall)
    total = _load_total(gradient, error, tl.load(keeps_residual + tile), left, SIDE, BLOCK)
    sent = _decode_block(message + tile * message_bytes, layout, left, SIDE, BLOCK)
    pointers, is_inside = _find_block(error, left, SIDE, BLOCK)
    tl.store(pointers, round_to_bf16(total - sent), is_inside)


@_kernel
def decode_blocks(
    packed: tl.tensor,
    table: tl.tensor,
    addresses: tl.tensor,
    form: tl.tensor,
    first_planes: tl.tensor,
    message_bytes: tl.tensor,
    rank: tl.tensor,
    width: tl.tensor,
    is_tall: tl.tensor,
    gain_sizes: tl.tensor,
    directions: tl.tensor,
    first: tl.tensor,
    second: tl.tensor,
    third: tl.tensor,
    fourth: tl.tensor,
    count: tl.tensor,
    senders: tl.tensor,
    weight: tl.tensor,
    factor: tl.tensor,
    checksum: tl.tensor,
    SIDE: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Write ``factor`` times the sum of ``count`` messages, each decoded with ``weight``.

    Those after the first ``senders`` hold residuals; see ``narrow.WithResiduals``. The grid is
    ``(tiles, blocks)``.
    """
    offset = tl.program_id(0).to(tl.int64) * message_bytes
    left = tl.program_id(1) * BLOCK
    layout = first_planes, rank, width, gain_sizes, directions
    total = tl.zeros((SIDE, BLOCK), tl.float32)
    for k in range(0, count, 1):
        message = tl.where(k < 2, tl.where(k == 0, first, second), tl.where(k == 2, third, fourth)) + offset
        sizes = tl.arange(0, 8)
        flag_overflow(checksum, load_scales(message, sizes, sizes < gain_sizes))
        late = tl.where(k % senders == 0, first, second) + offset
        limit = _LATE_SPIKE * load_scales(late, gain_sizes - 1, k >= senders)
        is_spike = (k >= senders) & (load_scales(message, gain_sizes - 1, k >= senders) > limit)
        total += tl.where(is_spike, 0.0, _decode_block(message, layout, left, SIDE, BLOCK))
    address, form, view = _locate(packed, table, addresses, form, rank, width, is_tall)
    offsets, is_inside = _find_block(view, left, SIDE, BLOCK)
    store_elements(address, form, offsets, total * weight * factor, is_inside, 1)
