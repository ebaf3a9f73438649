"""Gradient tiles of an adapter: the few strong directions along its rank, each in 1 to 4 bits a column.

A tile ``[rank, columns]`` is sent as ``basis @ (levels * gains)``. The rest waits in the residual.

    basis   [rank, directions]     the leading eigenvectors of the tile's Gram matrix, in 8 bits
    levels  [directions, columns]  odd integers; the stronger a direction, the more bits it gets
    gains   [columns]              usually 3 bits, which select zero or one of seven sizes

The gains are there because an adapter's columns differ a hundredfold in size, and Adam weighs them equally.
A message decodes by itself. No factor has more than 8 significant bits, so their product is exact in any
order of summation, and every device decodes the same bits.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients import low_bit

_SPACING = {1: 1.596, 2: 0.996, 3: 0.586, 4: 0.335}  # of even levels for a unit Gaussian (Max 1960)
_FIRST_SPACING = 0.8  # the gains follow the first direction, so its values have shorter tails
# The logarithm of a size is the columns' mean plus so many deviations, and then this share of the way up to
# the largest column. By the gains' bits.
_SIZES = {
    2: ((-0.3, 0), (1.4, 0), (1.4, 0.8)),
    3: ((-1.4, 0), (-0.4, 0), (0.5, 0), (1.5, 0), (1.5, 1 / 3), (1.5, 2 / 3), (1.5, 1)),
}
OCTAVES = 14  # smaller columns than this below the largest do not count for the sizes
GAIN_MANTISSA = 20  # bits cut from a float32, which leaves four significant ones
ITERATIONS = 2  # multiplications of the basis by the squared Gram matrix
RIDGE = 1e-4  # added to the Gram matrix's diagonal, it keeps weak directions independent
LARGEST_FACTOR = 127
# Lower bounds of scales, whose products are then never subnormal: some devices would flush those to zero.
SMALLEST_GAIN = 2.0**-70
SMALLEST_SQUARE = 2.0**-126
SMALLEST_ROW = 2.0**-20
SMALLEST_UNIT = 2.0**-40
_CPU_BLOCK = 1 << 18  # elements that a CPU takes through several passes at a time, within its cache
_LOW_BITS = 0x0101010101010101  # the lowest bit of each byte of an int64
_GATHER_BITS = 0x0102040810204080  # a product with this has those eight bits in its highest byte


def count_field_bytes(widths: tuple[int, ...], rank: int, columns: int) -> list[int]:
    """Return the sizes of a message's fields: the gains' sizes (bf16), the exponents of the basis' rows, the
    basis, the bit planes of gains and levels, and padding.
    """
    sizes = [2 * 2 ** widths[0], rank, rank * len(widths[1:]), sum(widths) * columns // 8]
    return [*sizes, sum(sizes) % 2]


class WithResiduals(list[Tensor]):
    """The senders' messages of gradients, and then of residuals.

    A residual far larger than its gradient would undo the clipping of a spike. So a tile of it decodes to
    zero if its largest gain is over ``LATE_SPIKE`` times the gradient's. All workers decide alike.
    """


class NarrowQuantizer:
    """Compresses a batch of equally shaped tiles of an adapter's gradients.

    A NaN or infinite element makes its tile's first gain NaN, so every worker sees the overflow.

    Args:
        widths: the bits of the gains, and then of each direction, the strongest first.
        is_tall: whether the rank is a tile's width, as in LoRA's B, and not its height.
    """

    def __init__(
        self, widths: tuple[int, ...], rank: int, columns: int, is_tall: bool, device: torch.device
    ) -> None:
        self._rank = rank
        self._is_tall = is_tall
        self._tile_shape = (columns, rank) if is_tall else (rank, columns)
        self._tiles_per_block = max(1, _CPU_BLOCK // (rank * columns)) if device.type == "cpu" else 1 << 30
        self._fields = count_field_bytes(widths, rank, columns)
        gain_bits, *directions = widths
        floats = partial(torch.tensor, dtype=torch.float32, device=device)
        spacings = [_SPACING[bits] * (1 if k else _FIRST_SPACING) for k, bits in enumerate(directions)]
        self.spacings = floats(spacings)[:, None]
        self._tops = floats([2**bits - 1 for bits in directions])[:, None]  # of the digits
        self._middles = self._tops / 2
        self._lowest_levels = -self._tops
        self._first_positive = self._middles.ceil()
        self.size_rules = floats(_SIZES[gain_bits])
        self._deviations, self._up = self.size_rules.T
        planes = [(row, bit) for row, bits in enumerate(widths) for bit in range(bits)]
        self._plane_rows, self._plane_bits = torch.tensor(planes, device=device).T.contiguous()
        spread = [sum((byte >> bit & 1) << 8 * bit for bit in range(8)) for byte in range(256)]
        self._spread = torch.tensor(spread, device=device)
        draw = torch.Generator().manual_seed(0)
        start = torch.randn(len(directions), rank, generator=draw, dtype=torch.float32, device="cpu")
        self.start = start.double().to(device)
        self._ridge = torch.eye(rank, dtype=torch.float64, device=device).mul_(RIDGE * rank)
        self._zero = floats(0)
        self._padding = torch.zeros(1, self._fields[-1], dtype=torch.uint8, device=device)
        self._ones = floats([[[1] * rank]])  # a product with it sums a short axis faster than sum() does

    def encode(self, tiles: Tensor, residual: Tensor, norms: Tensor) -> Tensor:
        """Return the message ``[N, bytes]`` for ``tiles + residual``, and leave the rest in ``residual``.

        Args:
            tiles: ``[N, height, width]``; overwritten.
            norms: the norm ``[N, 1, 1]`` of each tile's last nonzero gradient; updated in place.
        """
        used = low_bit.add_gradients_to_residual(tiles, residual, norms)
        return self._take_message(residual, norms, used, scratch=tiles)

    def encode_residual(self, residual: Tensor) -> Tensor:
        """Return the message for a residual alone, and leave the rest in it."""
        norms = low_bit.compute_tile_norms(residual)
        scratch = torch.empty_like(residual[: self._tiles_per_block])
        return self._take_message(residual, norms, None, scratch)

    def decode(self, message: Tensor, weight: float = 1.0) -> Tensor:
        """Dequantize a message into float32 tiles ``[N, height, width]``, multiplied by ``weight``."""
        return self.decode_sum([message], weight)

    def decode_mean(self, first: Tensor, second: Tensor) -> Tensor:
        """Return the mean of the tiles in two messages, bitwise equal on every device."""
        return self.decode_sum([first, second], 0.5)

    def decode_sum(self, messages: Sequence[Tensor], weight: float) -> Tensor:
        """Return ``weight`` times the sum of the tiles in some messages, bitwise equal on every device."""
        is_power_of_two = math.frexp(weight)[0] == 0.5  # then it scales a factor exactly, and saves a pass
        joined = torch.cat(list(messages))
        if isinstance(messages, WithResiduals):
            late, early = self.view_scales(joined).chunk(2)
            early.masked_fill_(early[:, -1:] > low_bit.LATE_SPIKE * late[:, -1:], 0)
        fields = self._unpack(joined, weight if is_power_of_two else 1.0)
        count = len(messages[0])
        bases, digits, gains = (torch.unflatten(field, 0, (-1, count)) for field in fields)
        total = bases.new_empty(count, *self._tile_shape)
        scratch = torch.empty_like(total[: self._tiles_per_block]) if len(messages) > 1 else total
        for start in range(0, count, self._tiles_per_block):
            block = slice(start, start + self._tiles_per_block)
            values = digits[:, block].float().sub_(self._middles).mul_(gains[:, block])
            first, *others = zip(*self._order(bases[:, block], values), strict=True)
            tiles = torch.bmm(*first, out=total[block])
            # Only each message's own product is exact, so one product for all would differ between devices.
            for left, right in others:
                tiles.add_(torch.bmm(left, right, out=scratch[: len(tiles)]))
        return total if is_power_of_two else total.mul_(weight)

    def view_scales(self, message: Tensor) -> Tensor:
        """Return a view of the sizes among which each tile's gains select."""
        return message.view(torch.bfloat16)[:, : 1 + len(self._up)]

    def _take_message(self, residual: Tensor, norms: Tensor, used: Tensor | None, scratch: Tensor) -> Tensor:
        """Return a message, and subtract it from ``residual``. Tiles that are not ``used`` send zeros."""
        with low_bit.without_autocast(residual):
            tiles = self._orient(residual)
            analysis, synthesis = self._find_directions(tiles, self._orient(scratch))
            if used is not None:
                analysis.mul_(used)
            values = torch.bmm(analysis, tiles)
            lengths = values.square().sum(1, keepdim=True).sqrt_()
            sizes, indices = self._choose_gains(lengths)
            gains = sizes.gather(2, indices.long())
            digits, levels, steps = self._round_values(
                values.div_(torch.threshold(gains, 0, math.inf)), gains
            )
            integers, units = _round_basis(synthesis.mul_(steps))
            residual.baddbmm_(*self._order(integers * units, levels.mul_(gains)), alpha=-1)
        # Zero times an infinite norm is NaN.
        sizes = torch.addcmul(sizes, norms, self._zero, out=torch.empty_like(sizes, dtype=torch.bfloat16))
        planes = self._pack(torch.cat([indices, digits], 1).to(torch.int8))  # far faster than uint8
        fields = sizes, low_bit.to_exponents(units), integers.to(torch.int8), planes
        words = [field.flatten(1).view(torch.uint8) for field in fields]
        return torch.cat([*words, self._padding.expand(len(residual), -1)], 1)

    def _orient(self, tiles: Tensor) -> Tensor:
        """Return a view ``[N, rank, columns]``."""
        return tiles.mT if self._is_tall else tiles

    def _order(self, basis: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
        """Return the two factors whose product has the tiles' own shape."""
        return (values.mT, basis) if self._is_tall else (basis.mT, values)

    def _find_directions(self, tiles: Tensor, scratch: Tensor) -> tuple[Tensor, Tensor]:
        """Return the matrices ``[N, directions, rank]`` that map a column to its values, and back.

        An orthogonal iteration replaces ``eigh``, which would make the host wait for a GPU.
        """
        gram = self._compute_gram(tiles, scratch)
        gram.div_(gram.amax((1, 2), keepdim=True).clamp_(min=SMALLEST_GAIN))
        exact_rows = gram.diagonal(dim1=1, dim2=2).sqrt()[:, None]
        rows = exact_rows.clamp(min=SMALLEST_ROW)  # Adam weighs them equally too
        gram = torch.addcdiv(self._ridge, gram, rows * rows.mT)  # in float64 from here on
        squared = torch.bmm(gram, gram)
        basis = self.start.expand(len(tiles), -1, -1)
        for _ in range(ITERATIONS):
            basis = low_bit.orthonormalize(torch.bmm(basis, squared))
        # Halfway to equal strengths, so that a column's gain suits its weaker directions too.
        strengths = torch.bmm(basis, gram).mul_(basis).sum(2, keepdim=True).clamp_(min=RIDGE).pow_(1 / 4)
        basis = basis.float()
        return basis.div(rows).div_(strengths), basis.mul_(exact_rows).mul_(strengths)

    def _compute_gram(self, tiles: Tensor, scratch: Tensor) -> Tensor:
        """Return each tile's Gram matrix along its rank.

        A column weighs by its length, not its square, or a few large ones would set all directions.
        """
        gram = tiles.new_empty(len(tiles), self._rank, self._rank)
        for block, out in zip(*(torch.split(x, self._tiles_per_block) for x in (tiles, gram)), strict=True):
            squares = torch.mul(block, block, out=scratch[: len(block)])
            sums = torch.bmm(self._ones.expand(len(block), -1, -1), squares)
            weighted = torch.mul(block, sums.clamp_(min=SMALLEST_SQUARE).rsqrt_(), out=squares)
            torch.bmm(weighted, block.mT, out=out)
        return gram

    def _choose_gains(self, lengths: Tensor) -> tuple[Tensor, Tensor]:
        """Return each tile's sizes ``[N, 1, sizes]``, and the index of each column's nearest one."""
        logs = lengths.clamp(min=SMALLEST_GAIN).log2_()
        largest = logs.amax(2, keepdim=True)
        weights = torch.gt(logs, largest - OCTAVES, out=torch.empty_like(logs))
        weights.div_(weights.sum(2, keepdim=True))
        mean = (logs * weights).sum(2, keepdim=True)
        deviation = logs.sub_(mean).square_().mul_(weights).sum(2, keepdim=True).sqrt_()
        spaced = torch.addcmul(mean, deviation, self._deviations).clamp_(max=largest).lerp_(largest, self._up)
        words = spaced.exp2_().clamp_(min=SMALLEST_GAIN).view(torch.int32)
        rounded = words.add_(1 << GAIN_MANTISSA - 1).bitwise_and_(-1 << GAIN_MANTISSA).view(torch.float32)
        sizes = torch.cat([self._zero.expand(len(rounded), 1, 1), rounded], 2)
        limits = rounded.lerp(sizes[:, :, :-1], 0.5)
        is_above = lengths.new_empty(len(lengths), limits.shape[2], lengths.shape[2])  # bool is slow on CPUs
        return sizes, torch.gt(lengths, limits.mT, out=is_above).sum(1, keepdim=True)

    def _round_values(self, values: Tensor, gains: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Round values, which are divided by their gains, to even levels. Return their digits from zero, the
        odd levels, and each direction's least-squares step.
        """
        is_sent = gains.sign()
        count = is_sent.sum(2, keepdim=True).clamp_(min=1)
        spacings = (
            torch.linalg.vector_norm(values, dim=2, keepdim=True).mul_(self.spacings).div_(count.sqrt_())
        )
        digits = torch.addcdiv(self._first_positive, values, spacings.clamp_(min=SMALLEST_UNIT))
        digits.floor_().clamp_(min=0).clamp_(max=self._tops)
        levels = torch.add(self._lowest_levels, digits, alpha=2)
        energies = torch.linalg.vector_norm(levels.mul_(is_sent), dim=2, keepdim=True).square_()
        return digits, levels, values.mul_(levels).sum(2, keepdim=True).div_(energies.clamp_(min=1))

    def _pack(self, digits: Tensor) -> Tensor:
        """Return the bit planes of digits ``[N, 1 + directions, columns]``, eight columns to a byte."""
        words = digits.view(torch.int64).index_select(1, self._plane_rows) >> self._plane_bits[:, None]
        gathered: Tensor = words.bitwise_and_(_LOW_BITS).mul_(_GATHER_BITS).view(torch.uint8)
        return gathered[:, :, 7::8]

    def _unpack(self, message: Tensor, power_of_two: float) -> tuple[Tensor, Tensor, Tensor]:
        """Return a multiple of a message's basis, its levels' digits from zero, and its gains."""
        _, exponents, integers, planes, _ = torch.split(message, self._fields, 1)
        count = len(message)
        rows = 1 + len(self._tops)
        bits = self._spread.index_select(0, planes.int().flatten()).view(count, len(self._plane_bits), -1)
        words = bits.new_zeros(count, rows, bits.shape[2])
        digits = words.index_add_(1, self._plane_rows, bits << self._plane_bits[:, None]).view(torch.uint8)
        gains = self.view_scales(message).float().gather(1, digits[:, 0].long())
        units = low_bit.from_exponents(exponents).mul_(2 * power_of_two)[:, None]
        basis = integers.view(torch.int8).view(count, -1, self._rank) * units
        return basis, digits[:, 1:], gains[:, None]


def _round_basis(basis: Tensor) -> tuple[Tensor, Tensor]:
    """Round ``[N, directions, rank]`` to 8-bit integers; return them, and each row's power of two."""
    largest = basis.abs().amax(1, keepdim=True)
    units = low_bit.floor_power_of_two(largest.mul_(2 / LARGEST_FACTOR).clamp_(min=SMALLEST_UNIT))
    return basis.div_(units).round_(), units
