"""The format ``subbit(k)``: each tile's low-rank factors in 4 bits, and the signs of one row in k, in turn.

The rest waits in the residual. The factors come from a power iteration that starts at the last step's result
(Vogels et al. 2019, arXiv 1905.13727), but both are sent, so a message decodes by itself. As in ``int1``,
every product in decoding is exact, so all devices get the same bits.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import reduce

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients import low_bit
from hf_decentral.sync.codecs.gradients.compiling import CompilableQuantizer
from hf_decentral.sync.codecs.gradients.low_bit_format import LowBitFormat
from hf_decentral.sync.codecs.gradients.tiles import (
    GradientChunk,
    GradientRowRange,
    TileFormat,
    TileQuantizer,
    find_best_tiling,
)

PERIODS = 2, 8, 32
"""The values of k among which the link decides: those whose loss was measured."""

# These two sizes count elements. They are large, because the factors take a smaller share of a large tile.
_LARGEST_TILE = 1 << 25
_SMALLEST_CHUNK = 1 << 21
_LOWEST_RANK = 4
_HIGHEST_RANK = 16
_BITS_PER_SIGN = 4  # the rank grows until a message is this many times as large as its signs
LARGEST_FACTOR = 7
# The first of two iterations reads only every fourth row, if that leaves enough of them. On real gradients
# this enlarges the residual by about 1 %, and leaving that iteration out by 10 %.
_LARGEST_STRIDE = 4
_ROWS_PER_RANK = 16
# Lower bounds of scales, whose products are then never subnormal: some devices would flush those to zero.
SMALLEST_LEFT = 2.0**-80
SMALLEST_RIGHT = 2.0**-40
RIDGE = 1e-3  # of the leading direction; rounding can make weaker ones linearly dependent


@dataclass(frozen=True)
class SubBitFormat(TileFormat):
    """Low-rank factors of each tile, and the signs of each row once in ``period`` steps."""

    period: int = PERIODS[-1]  # a run without k starts with the fewest signs
    rank: int = _LOWEST_RANK
    adapter: TileFormat | None = None

    needs_float64 = True
    takes_turn = True
    fused_quantizer = ".sync.codecs.gradients.fused_subbit.FusedSubBitQuantizer"
    vector_chunks = 8  # in float32 they are over a fifth of GPT-2's bytes

    def scale_chunk_size(self, size: int) -> int:
        """Enlarge the chunks a little to save kernels, and so that a CPU's can hold large tiles."""
        return max(size * 4 // 3, _SMALLEST_CHUNK)

    def plan_chunk(self, parts: tuple[GradientRowRange, ...], workers: int) -> GradientChunk:
        """Choose the highest rank that fits the period; thin matrices take 4 bits, as in ``int1``."""
        one_bit = LowBitFormat(1).plan_chunk(parts, workers)
        if not isinstance(one_bit.format, LowBitFormat):
            return one_bit
        # All periods have the same tiles, so a change of the period keeps each residual with its worker.
        chunk = find_best_tiling(parts, workers, type(self)(), unit=8, largest=_LARGEST_TILE)
        budget = min(_BITS_PER_SIGN / self.period, 1) * sum(part.height * part.width for part in parts)
        highest = _HIGHEST_RANK if self.period < PERIODS[-1] else _HIGHEST_RANK // 2
        ranks = range(highest, _LOWEST_RANK - 1, -1)
        ranked = [replace(chunk, format=type(self)(self.period, rank)) for rank in ranks]
        return next((higher for higher in ranked if higher.message_bits <= budget), ranked[-1])

    def count_tile_bits(self, height: int, width: int) -> int:
        """Count all fields of a message."""
        return 8 * sum(_count_field_bytes(self.period, self.rank, height, width))

    def make_quantizer(self, height: int, width: int, device: torch.device) -> TileQuantizer:
        """Return a :class:`SubBitQuantizer`."""
        return SubBitQuantizer(self.period, self.rank, height, width, device)

    def make_state(self, residual: Tensor) -> dict[str, Tensor]:
        """Start without a basis. Estimate the last gradient's norm from the residual, which sums many."""
        norms = low_bit.compute_tile_norms(residual) / self.period
        return {"norms": norms, "basis": norms.new_zeros(len(residual), self.rank, residual.shape[2])}


def _count_field_bytes(period: int, rank: int, height: int, width: int) -> list[int]:
    """Return the sizes of a message's fields: the first row that sends signs (int32), the scales of these
    rows (bf16), their columns' exponents, the signs, the factors' exponents, the factors, and padding.
    """
    rows = -(-height // period)
    lines = height + width
    sizes = [4, 2 * rows, width, rows * width // 8, lines, rank * lines // 2]
    return [*sizes, -sum(sizes) % 4]


class SubBitQuantizer(CompilableQuantizer):
    """Compresses a batch of equally shaped gradient tiles into low-rank factors and the signs of some rows.

    A NaN or infinite element makes its tile's scales non-finite, so every worker sees the overflow.
    """

    def __init__(self, period: int, rank: int, height: int, width: int, device: torch.device) -> None:
        super().__init__(height, width)
        self.period = min(period, height)
        self._rank = rank
        self.fields = _count_field_bytes(period, rank, height, width)
        self.first_stride = min(max(height // (_ROWS_PER_RANK * rank), 1), _LARGEST_STRIDE)
        self._rows = torch.arange(0, height, self.period, device=device)
        places = 2 ** torch.arange(8, device=device)
        words = torch.arange(256, device=device)[:, None]
        self._places = places.float()
        self._signs = (words // places % 2 * 2 - 1).float()
        self._integers = (words // places[::4] % 16 - 8).float()
        draw = torch.Generator().manual_seed(0)
        noise = torch.randn(rank, width, generator=draw, dtype=torch.float32, device="cpu")
        self.noise = noise.mul_(0.1 / math.sqrt(width)).to(device)  # revives directions that became zero

    def encode(self, tiles: Tensor, residual: Tensor, norms: Tensor, basis: Tensor, turn: int) -> Tensor:
        """Return the message ``[N, bytes]`` for ``tiles + residual``, and leave the rest in ``residual``.

        Args:
            tiles: ``[N, height, width]``; overwritten.
            norms: the norm ``[N, 1, 1]`` of each tile's last nonzero gradient; updated in place.
            basis: the last step's leading directions ``[N, rank, width]``, or zeros; updated in place.
            turn: the number of earlier steps.
        """
        return self._encode(tiles, residual, norms, basis, turn)

    def _encode(
        self,
        tiles: Tensor,
        residual: Tensor,
        norms: Tensor,
        basis: Tensor,
        turn: int,
        tile_norms: Tensor | None = None,
    ) -> Tensor:
        first = tiles.new_full((len(tiles), 1), self.find_first_row(turn), dtype=torch.int32)
        with low_bit.without_autocast(tiles):
            used = low_bit.add_gradients_to_residual(tiles, residual, norms, tile_norms)
            factors = self._take_factors(residual, used, basis, scratch=tiles)
            # An overflow must show whichever row it is in: zero times a norm that is not finite is NaN.
            signs = self._take_signs(residual, norms.mul(0).add_(used), first)
        fields = [field.flatten(1).view(torch.uint8) for field in (first, *signs, *factors)]
        return torch.cat([*fields, fields[0].new_zeros(len(tiles), self.fields[-1])], 1)

    def find_first_row(self, turn: int) -> int:
        """Return the first row that sends its signs after so many steps."""
        # Each round starts one row later, or a parameter used in every second step would miss half its rows.
        return (turn + turn // self.period) % self.period

    def decode(self, message: Tensor, weight: float = 1.0) -> Tensor:
        """Dequantize a message into float32 tiles ``[N, height, width]``, multiplied by ``weight``."""
        tiles = self._decode(message, senders=1)
        return tiles if weight == 1 else tiles.mul_(weight)

    def decode_mean(self, first: Tensor, second: Tensor) -> Tensor:
        """Return the mean of the tiles in two messages, bitwise equal on every device."""
        return self._decode(torch.cat([first, second]), senders=2)

    def view_scales(self, message: Tensor) -> Tensor:
        """Return a view of the scales of the rows whose signs a message holds."""
        return message.view(torch.bfloat16)[:, 2 : 2 + len(self._rows)]

    def _make_trial_state(self, tiles: Tensor) -> tuple[Tensor, Tensor, int]:
        return low_bit.compute_tile_norms(tiles), tiles.new_zeros(len(tiles), self._rank, self._width), 0

    def _decode(self, messages: Tensor, senders: int) -> Tensor:
        """Return the mean of one or two senders' tiles, whose messages are unpacked together."""
        tiles = self._run(_sum_products, *self._unpack_factors(messages, senders))
        return self._add_sent_rows_(tiles, messages, senders)

    def _unpack_factors(self, messages: Tensor, senders: int) -> tuple[Tensor, Tensor]:
        """Return the arguments of :func:`_sum_products` for the senders' mean."""
        *_, units, words, _ = torch.split(messages, self.fields, 1)
        factors = self._integers.index_select(0, words.int().flatten()).view(len(messages), self._rank, -1)
        factors.mul_(low_bit.from_exponents(units)[:, None])
        left, right = torch.unflatten(factors, 0, (senders, -1)).tensor_split([self._height], 3)
        return left, right / senders

    def _add_sent_rows_(self, tiles: Tensor, messages: Tensor, senders: int) -> Tensor:
        """Add the senders' mean of the rows that have the turn, and return the tiles."""
        _, _, columns, signs, *_ = torch.split(messages, self.fields, 1)
        sent = self._signs.index_select(0, signs.int().flatten()).view(len(messages), -1, self._width)
        sent.mul_(self.view_scales(messages).float()[:, :, None])
        sent.mul_(low_bit.from_exponents(columns)[:, None])
        indices = self._index_rows(messages.view(torch.int32)[:, :1].view(senders, -1, 1))
        # One sender at a time, since a GPU would add to the same row in any order.
        for index, rows in zip(indices, sent.view(senders, -1, self._width), strict=True):
            tiles.view(-1, self._width).index_add_(0, index, rows, alpha=1 / senders)
        return tiles

    def _take_factors(self, rest: Tensor, used: Tensor, basis: Tensor, scratch: Tensor) -> tuple[Tensor, ...]:
        """Subtract the leading directions from ``rest``; return their exponents and packed integers."""
        # Rows and columns count as if they had one size. Scaling the factors saves passes over the tiles.
        rows, columns = self._run(low_bit.fit_row_column_scales, rest, scratch)
        weights = used / rows.mT
        right = basis
        for stride in self.first_stride, 1:
            sample = rest[:, ::stride]
            sample_weights = weights[:, :, ::stride]
            left = right.add(self.noise).div_(columns) @ sample.mT
            left = low_bit.orthonormalize(left.mul_(sample_weights))
            right = (left.mul_(sample_weights) @ sample).div_(columns)
        basis.copy_(low_bit.orthonormalize(right))
        # Each factor takes the root of a direction's strength, so both round strong directions most finely.
        roots = right.mul_(basis).sum(2, keepdim=True).abs_().sqrt_()
        right, column_units = _round_factor(basis * roots * columns, SMALLEST_RIGHT)
        sent_right = right * column_units
        even = sent_right / columns
        left = (_invert_rows(even).div_(columns) @ rest.mT).contiguous()
        left, row_units = _round_factor(left, SMALLEST_LEFT)
        rest.baddbmm_((left * row_units).mT, sent_right, alpha=-1)
        digits = torch.cat([left, right], 2).add_(8)
        words = digits[:, :, ::2].add(digits[:, :, 1::2], alpha=16).to(torch.uint8)
        return low_bit.to_exponents(torch.cat([row_units, column_units], 2)), words

    def _take_signs(self, rest: Tensor, used: Tensor, first: Tensor) -> tuple[Tensor, ...]:
        """Subtract the scaled signs of this turn's rows from ``rest``; return scales, exponents and bits."""
        index = self._index_rows(first)
        all_rows = rest.view(-1, self._width)
        chosen = all_rows.index_select(0, index).view(len(rest), -1, self._width)
        rows, columns = low_bit.fit_row_column_scales(chosen, signs := torch.empty_like(chosen))
        # No sign is zero, so rows and columns of zeros get a scale of zero.
        scales = torch.threshold(rows, low_bit.SMALLEST_ROW, 0.0).mul_(used).bfloat16()
        columns = torch.threshold(columns, low_bit.SMALLEST_COLUMN, 0.0)
        columns = low_bit.floor_power_of_two(columns.mul_(4 / 3))  # the nearest one
        torch.copysign(self._places[0], chosen, out=signs)
        words = (signs.view(-1, 8) @ self._places).add_(255).div_(2).to(torch.uint8)
        all_rows.index_add_(0, index, signs.mul_(scales.float()).mul_(columns).flatten(0, 1), alpha=-1)
        return scales, low_bit.to_exponents(columns), words.view(len(rest), -1)

    def _index_rows(self, first: Tensor) -> Tensor:
        """Return the distinct rows that send signs, counted through all tiles, given each tile's first."""
        starts = torch.arange(0, first.shape[-2] * self._height, self._height, device=first.device)
        return (first + self._rows).remainder_(self._height).add_(starts[:, None]).flatten(-2)


def _sum_products(left: Tensor, right: Tensor) -> Tensor:
    """Return the sum ``[N, height, width]`` over senders of the products of their factors, which are
    ``[senders, N, rank, height]`` and ``[senders, N, rank, width]``. Each product is exact.
    """
    products = []
    for sender in range(len(left)):
        if torch.compiler.is_compiling():  # written out, a product never reaches the memory
            terms = left[sender, :, :, :, None] * right[sender, :, :, None]
            products.append(reduce(torch.add, terms.unbind(1)))
        else:
            products.append(low_bit.multiply_factors(left[sender].mT, right[sender]))
    return reduce(Tensor.add_, products)


def _round_factor(factor: Tensor, smallest_unit: float) -> tuple[Tensor, Tensor]:
    """Round ``[N, rank, lines]`` in place to 4-bit integers; return them, and each line's power of two."""
    largest = factor.abs().amax(1, keepdim=True)
    units = low_bit.floor_power_of_two(largest.mul_(2 / (LARGEST_FACTOR + 1)).clamp_(min=smallest_unit))
    return factor.div_(units).round_().clamp_(-LARGEST_FACTOR, LARGEST_FACTOR), units


def _invert_rows(rows: Tensor) -> Tensor:
    """Return the matrices that give a vector's least-squares coefficients for these rows."""
    rows = rows.double()
    gram = rows @ rows.mT
    diagonal = gram.diagonal(dim1=1, dim2=2)
    diagonal.add_(diagonal.amax(1, keepdim=True).clamp_(min=1e-30), alpha=RIDGE)
    lower = torch.linalg.cholesky_ex(gram).L
    rows = torch.linalg.solve_triangular(lower, rows, upper=False)
    rows = torch.linalg.solve_triangular(lower.mT, rows, upper=True)
    return rows.float()
