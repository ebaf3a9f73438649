"""Gradient tiles in one or two bits: a low-rank part in 8-bit factors, and the remainder rounded coarsely.

Error feedback delays what signs leave out, and that hurts optimizers most in a gradient's few leading
directions. So the sender finds those by a randomized power iteration (Halko et al. 2011, arXiv 0909.4061) and
sends both factors. A message decodes by itself: there is no shared basis that could drift.

The factors are integers times a power of two for each row and column, so their product is exact in any order
of summation, also with TF32. So is a level times its two bf16 scales. Every device decodes the same bits.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.compiling import CompilableQuantizer, reuse_if_eager

_STEP = {1: 2.0, 2: 1.25}  # between levels, over the mean magnitude: least squares for a normal distribution
_LARGEST_FACTOR = 127
_MANTISSA = 23  # the number of mantissa bits in a float32
_EXPONENT = 0x7F800000  # the mask of a float32's exponent bits
# Lower bounds of scales, whose products are then never subnormal: some devices would flush those to zero.
SMALLEST_ROW = 2.0**-70
SMALLEST_COLUMN = 2.0**-30
_SMALLEST_UNIT = 2.0**-24
SPIKE = 5.0  # a gradient this many times as large as the next one
LATE_SPIKE = 16.0  # the same, after which a message with the residual alone is not applied
HARMLESS = 0.25  # a residual up to this share of the gradient's norm


class LowBitQuantizer(CompilableQuantizer):
    """Compresses a batch of equally shaped gradient sub-matrices (tiles) into low-rank factors plus a
    remainder in 1 or 2 bits per element. Each tile becomes one row of bytes.

    A message holds, for each row and column, a bf16 scale, an exponent and ``rank`` integers; then the packed
    levels. A NaN or infinite element makes its tile's scales non-finite, so every worker sees the overflow.
    """

    def __init__(self, bits: int, rank: int, height: int, width: int, device: torch.device) -> None:
        super().__init__(height, width)
        self._bits = bits
        self._rank = rank
        self._sides = [height, width]
        places = 2 ** torch.arange(0, 8, bits, device=device)
        self._places = (2 ** torch.arange(0, 16, bits, device=device)).float()  # packs two bytes at once
        self._top = (2**bits - 1) / 2  # the levels are -top, -top + 1, ..., top
        self._levels = (torch.arange(256, device=device)[:, None] // places % 2**bits).float() - self._top
        draw = torch.Generator().manual_seed(0)
        self._sketch = torch.randn(rank, height, generator=draw, dtype=torch.float32, device="cpu").to(device)

    def encode(self, tiles: Tensor, residual: Tensor, norms: Tensor) -> Tensor:
        """Quantize ``N`` gradient tiles with error feedback: return the message ``[N, bytes]`` for
        ``tiles + residual``, and store the new quantization error in ``residual``.

        Args:
            tiles: ``[N, height, width]``; overwritten.
            residual: the quantization error of earlier steps, in the shape of ``tiles``.
            norms: the norm ``[N, 1, 1]`` of each tile's last nonzero gradient; updated in place.
        """
        with without_autocast(tiles):
            used = add_gradients_to_residual(tiles, residual, norms)
            exponents, factors = self._compute_low_rank_factors(residual, used, scratch=tiles)
            residual.baddbmm_(*self._dequantize_factors(exponents, factors), alpha=-1)
            scales, words = self._quantize_low_rank_remainder(residual, used, scratch=tiles)
        parts = scales, exponents, factors, words
        return torch.cat([part.view(torch.uint8).view(len(tiles), -1) for part in parts], 1)

    def decode(self, message: Tensor, weight: float = 1.0) -> Tensor:
        """Dequantize a message into float32 gradient tiles ``[N, height, width]``, multiplied by
        ``weight``.
        """
        tiles = self._decode(*self._unpack(message, 1.0))
        return tiles if weight == 1 else tiles.mul_(weight)

    def decode_mean(self, first: Tensor, second: Tensor) -> Tensor:
        """Return the mean of the tiles in two messages, bitwise equal on every device."""
        fields = self._unpack(torch.cat([first, second]), 0.5)
        count = len(first)
        mean = self._decode(*(field[:count] for field in fields))
        # In halves, so that the second message needs no more memory than the first.
        for half, *others in zip(mean.chunk(2), *(field[count:].chunk(2) for field in fields), strict=True):
            half.add_(self._decode(*others))
        return mean

    def _make_trial_state(self, tiles: Tensor) -> tuple[Tensor]:
        return (compute_tile_norms(tiles),)

    def _unpack(self, message: Tensor, power_of_two: float) -> tuple[Tensor, ...]:
        """Return the arguments of :meth:`_decode` for a multiple of a message."""
        lines = sum(self._sides)
        _, exponents, factors, words = message.tensor_split([k * lines for k in (2, 3, 3 + self._rank)], 1)
        factors = factors.view(torch.int8).view(-1, self._rank, lines)
        left, right = self._dequantize_factors(exponents[:, None], factors)
        rows, columns = self._split_row_and_column_parts(self.view_scales(message)[:, None].float())
        return left, right.mul_(power_of_two), rows.mul_(power_of_two), columns, words

    def _decode(self, left: Tensor, right: Tensor, rows: Tensor, columns: Tensor, words: Tensor) -> Tensor:
        levels = self._levels.index_select(0, words.int().flatten()).view(-1, *self._sides)
        tiles = multiply_factors(left, right)
        self._run(_add_levels_, tiles, levels, rows, columns)
        return tiles

    def view_scales(self, message: Tensor) -> Tensor:
        """Return a view of the row and column quantization scales in a message,
        ``[tiles, height + width]``.
        """
        return message.view(torch.bfloat16)[:, : sum(self._sides)]

    def _compute_low_rank_factors(
        self, tiles: Tensor, nonzero_mask: Tensor, scratch: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Approximate each of ``N`` tiles by two low-rank int8 factors. Return the power-of-two exponents of
        its rows and columns, ``[N, 1, height + width]``, and both factors, ``[N, rank, height + width]``.
        """
        # Rows and columns are brought to one size first, or the error of large ones would drown small ones.
        rows, columns = map(floor_power_of_two, self._run(fit_row_column_scales, tiles, scratch))
        even = torch.mul(tiles, nonzero_mask / rows, out=scratch).div_(columns)
        start = torch.bmm(self._sketch.expand(len(even), -1, -1), even)
        right = orthonormalize(orthonormalize(start @ even.mT) @ even)
        steps = right.abs().amax(2, keepdim=True).div_(_LARGEST_FACTOR).clamp_(min=_SMALLEST_UNIT)
        left = (right.div_(steps).round_() @ even.mT).mul_(steps.square_())
        largest = left.abs().amax((1, 2), keepdim=True)
        unit = floor_power_of_two(largest.mul_(2 / _LARGEST_FACTOR).clamp_(min=_SMALLEST_UNIT))
        exponents = to_exponents(torch.cat([rows.mT * unit, columns], 2))
        return exponents, torch.cat([left.div_(unit).round_(), right], 2).to(torch.int8)

    def _quantize_low_rank_remainder(
        self, tiles: Tensor, nonzero_mask: Tensor, scratch: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Quantize ``tiles`` to 1 or 2 bits per element, and overwrite them with the rounding error. Return
        the row and column scales and the packed bits.
        """
        rows, columns = self._run(fit_row_column_scales, tiles, scratch)
        columns.mul_(step := _STEP[self._bits])
        # No level is zero, so rows and columns of zeros get a scale of zero.
        sent_rows = torch.threshold(rows.mT, SMALLEST_ROW, 0.0).mul_(nonzero_mask)
        sent_columns = torch.threshold(columns, step * SMALLEST_COLUMN, 0.0)
        scales = torch.cat([sent_rows, sent_columns], 2).bfloat16()
        digits = scratch
        if self._bits == 1:
            torch.ge(tiles, 0, out=digits)
        else:
            self._run(_round_to_four_digits, tiles, rows, columns, digits)
        words = (digits.view(-1, len(self._places)) @ self._places).to(torch.uint16)
        rows, columns = self._split_row_and_column_parts(scales.float())
        self._run(_subtract_digits_, tiles, digits, rows, columns, columns * -self._top)
        return scales, words

    def _dequantize_factors(self, exponents: Tensor, factors: Tensor) -> tuple[Tensor, Tensor]:
        """Convert the int8 low-rank factors of ``N`` tiles to float32 with their power-of-two exponents, and
        return the left ``[N, height, rank]`` and the right one ``[N, rank, width]``.
        """
        return self._split_row_and_column_parts(factors * from_exponents(exponents))

    def _split_row_and_column_parts(self, values: Tensor) -> tuple[Tensor, Tensor]:
        rows, columns = torch.split(values, self._sides, 2)
        return rows.mT, columns


def _round_to_four_digits(tiles: Tensor, rows: Tensor, columns: Tensor, digits: Tensor) -> None:
    """Fill ``digits`` with those of the tiles' nearest levels."""
    torch.div(tiles, rows, out=digits).div_(columns).floor_().add_(2).clamp_(0, 3)


def _subtract_digits_(tiles: Tensor, digits: Tensor, rows: Tensor, columns: Tensor, lowest: Tensor) -> None:
    """Subtract what digits decode to, given each column's ``lowest`` level. The digits may be overwritten."""
    tiles.addcmul_(torch.addcmul(lowest, digits, columns, out=reuse_if_eager(digits)), rows, value=-1)


def _add_levels_(tiles: Tensor, levels: Tensor, rows: Tensor, columns: Tensor) -> None:
    """Add levels times their scales to tiles. The levels may be overwritten."""
    tiles.addcmul_(torch.mul(levels, rows, out=reuse_if_eager(levels)), columns)


def compute_tile_norms(tiles: Tensor) -> Tensor:
    """Return the norm ``[N, 1, 1]`` of each tile."""
    dtype = torch.promote_types(tiles.dtype, torch.float32)
    norms: Tensor = torch.linalg.vector_norm(tiles, dim=(1, 2), keepdim=True, dtype=dtype)
    return norms


def add_gradients_to_residual(
    tiles: Tensor, residual: Tensor, previous_norms: Tensor, tile_norms: Tensor | None = None
) -> Tensor:
    """Add the gradient tiles to their error-feedback ``residual`` in place, and return a mask of the tiles
    whose gradient is not zero.

    After a gradient spike, feeding its large residual back would undo gradient clipping. So a tile's residual
    is dropped if both it and the previous gradient are far larger than the new gradient. A large residual
    alone is normal: with 1 or 2 bits, sparse gradients accumulate for several steps before being sent.
    """
    norm = compute_tile_norms(tiles) if tile_norms is None else tile_norms
    left_over = compute_tile_norms(residual)
    # An unused parameter sends zeros and keeps its residual, which DDP would otherwise discard.
    used: Tensor = norm != 0
    limit = torch.minimum(previous_norms / SPIKE, left_over.div_(HARMLESS))
    torch.where(used, norm, previous_norms, out=previous_norms)
    torch.addcmul(tiles, residual, previous_norms >= limit, out=residual)
    return used


def fit_row_column_scales(tiles: Tensor, scratch: Tensor) -> tuple[Tensor, Tensor]:
    """Return row scales ``[N, height, 1]`` and column scales ``[N, 1, width]`` whose product approximates the
    absolute values of ``N`` tiles.
    """
    magnitudes = torch.abs(tiles, out=reuse_if_eager(scratch))
    rows = magnitudes.mean(2, keepdim=True).clamp_(min=SMALLEST_ROW)
    columns = sum_weighted_rows(magnitudes, rows.reciprocal())
    # The divisor counts the rows that are not zero, such as the few of an embedding that a batch uses.
    return rows, columns.div_(columns.mean(2, keepdim=True).clamp_(min=1)).clamp_(min=SMALLEST_COLUMN)


def sum_weighted_rows(matrices: Tensor, weights: Tensor) -> Tensor:
    """Return the sums ``[N, 1, width]`` of the matrices' rows, each times its weight ``[N, height, 1]``."""
    if torch.compiler.is_compiling():  # a matrix product would not be fused with what computes the matrices
        return (matrices * weights).sum(1, keepdim=True)
    return weights.mT @ matrices


def orthonormalize(rows: Tensor) -> Tensor:
    """Orthonormalize the rows of each matrix in a batch; linearly dependent rows come out with a norm below
    one.

    It uses shifted Cholesky QR, which GPUs run on a whole batch at once; they run the usual Householder QR
    one matrix at a time.
    """
    dtype = rows.dtype
    rows = rows.double()
    gram = rows @ rows.mT
    diagonal = gram.diagonal(dim1=1, dim2=2)
    torch.add(1e-30, diagonal, alpha=1 + 1e-10, out=diagonal)
    # Transposed, since LAPACK stores columns: neither the rows nor the result are rearranged then.
    rows = torch.linalg.solve_triangular(torch.linalg.cholesky_ex(gram).L.mT, rows.mT, upper=True, left=False)
    return rows.mT.to(dtype)


def multiply_factors(left: Tensor, right: Tensor) -> Tensor:
    """Return the float32 tiles ``left @ right``."""
    with without_autocast(left):
        return torch.bmm(left, right)


def to_exponents(powers: Tensor) -> Tensor:
    """Encode float32 powers of two in one byte each."""
    return (powers.view(torch.int32) >> _MANTISSA).to(torch.uint8)


def from_exponents(exponents: Tensor) -> Tensor:
    """Decode the bytes of :func:`to_exponents`."""
    return (exponents.int() << _MANTISSA).view(torch.float32)


def floor_power_of_two(positive: Tensor) -> Tensor:
    """Round down to a power of two."""
    return (positive.view(torch.int32) & _EXPONENT).view(torch.float32)


def without_autocast(like: Tensor) -> AbstractContextManager[object]:
    """Return a context in which matrix products keep their dtype."""
    return nullcontext() if like.is_meta else torch.autocast(like.device.type, enabled=False)
