"""The format ``split``: a gradient's leading directions at once, and the signs of the rest a step later.

The first message is encoded as in ``subbit(32)``. Its last byte says whether a tile's signs are applied.
Both messages have the same tiles, and share one residual.

A byte of signs holds one element from each eighth of a tile's rows, so that packing and unpacking run along
whole rows. The product of a row's and a column's bf16 scale is exact in float32, so all devices decode the
same bits, compiled or not.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients import low_bit
from hf_decentral.sync.codecs.gradients.compiling import reuse_if_eager
from hf_decentral.sync.codecs.gradients.subbit import SubBitFormat, SubBitQuantizer
from hf_decentral.sync.codecs.gradients.tiles import (
    SCALE_BITS,
    TileQuantizer,
)

_FLAG_BYTES = 4  # a message is a whole number of int32 values
_SIGN_BIT = -(2**31)  # of a float32, as an int32


@dataclass(frozen=True)
class SplitFormat(SubBitFormat):
    """Low-rank factors of each tile, and a second message with the signs of its residual."""

    fused_quantizer = ".sync.codecs.gradients.fused_subbit.FusedSplitQuantizer"

    def count_tile_bits(self, height: int, width: int) -> int:
        """Count the first message."""
        return super().count_tile_bits(height, width) + 8 * _FLAG_BYTES

    def count_residual_bits(self, height: int, width: int) -> int:
        """Count the signs, and a scale for each row and column."""
        return height * width + SCALE_BITS * (height + width)

    def make_quantizer(self, height: int, width: int, device: torch.device) -> TileQuantizer:
        """Return a :class:`SplitQuantizer`."""
        return SplitQuantizer(self.period, self.rank, height, width, device)


class SplitQuantizer(SubBitQuantizer):
    """Encodes the first message as ``subbit`` does, and the second as signs with row and column scales."""

    def __init__(self, period: int, rank: int, height: int, width: int, device: torch.device) -> None:
        super().__init__(period, rank, height, width, device)
        self.fields[-1] += _FLAG_BYTES
        self._shifts = torch.arange(8, dtype=torch.int32, device=device).view(8, 1, 1)

    def encode(
        self,
        tiles: Tensor,
        residual: Tensor,
        norms: Tensor,
        basis: Tensor,
        turn: int,
        signs: Tensor | None = None,
    ) -> Tensor:
        """Return the first message. If this step has sent the residual's ``signs``, subtract them first, and
        flag them as applied.
        """
        if signs is None:
            return self._encode(tiles, residual, norms, basis, turn)
        # DDP discards the mean of an unused parameter, and the rest of a spike would undo its clipping.
        tile_norms = low_bit.compute_tile_norms(tiles)
        is_applied = (low_bit.LATE_SPIKE * tile_norms > norms).flatten(1)
        self.add_signs_(residual, signs, -is_applied.float())
        message = self._encode(tiles, residual, norms, basis, turn, tile_norms)
        view_flags(message).copy_(is_applied)
        return message

    def decode_with_signs(self, messages: Sequence[Tensor], signs: Sequence[Tensor]) -> Tensor:
        """Return the mean of one or two senders' first messages, and of the signs that they apply."""
        joined = torch.cat(list(messages))
        weights = view_flags(joined).float().div_(len(messages))
        return self.add_signs_(self._decode(joined, len(messages)), torch.cat(list(signs)), weights)

    def encode_signs(self, tiles: Tensor) -> Tensor:
        """Return the second message ``[N, bytes]`` for tiles ``[N, height, width]``, which stay unchanged."""
        scratch = torch.empty_like(tiles)
        eighths = tiles.view(len(tiles), 8, -1)
        with low_bit.without_autocast(tiles):
            rows, columns = self._run(low_bit.fit_row_column_scales, tiles, scratch)
            words = self._run(_pack_signs, eighths, self._places.view(1, 8, 1), scratch.view_as(eighths))
        # No sign is zero, so rows and columns of zeros get a scale of zero.
        rows = torch.threshold(rows, low_bit.SMALLEST_ROW, 0.0)
        columns = torch.threshold(columns, low_bit.SMALLEST_COLUMN, 0.0)
        scales = torch.cat([rows.flatten(1), columns.flatten(1)], 1).bfloat16()
        return torch.cat([scales.view(torch.uint8), words.flatten(1).to(torch.uint8)], 1)

    def add_signs_(self, tiles: Tensor, signs: Tensor, weight: Tensor | float = 1.0) -> Tensor:
        """Add the second messages of one or two senders to ``N`` tiles, and return them.

        Args:
            signs: ``[senders * N, bytes]``.
            weight: zero or a signed power of two, or ``[senders * N, 1]`` of those.
        """
        count = len(tiles)
        lines = self._height + self._width
        scales = signs.view(torch.bfloat16)[:, :lines].float()
        rows = (scales[:, : self._height] * weight).view(-1, count, 8, self._height // 8, 1)
        columns = scales[:, self._height :].view(-1, count, 1, 1, self._width)
        words = signs[:, 2 * lines :].int().view(-1, count, 1, self._height // 8, self._width)
        self._run(_add_signs_, tiles.view(count, 8, -1, self._width), words, rows, columns, self._shifts)
        return tiles

    def _matches_eager(self, eager: Any, tiles: Tensor, for_means: bool) -> bool:
        return super()._matches_eager(eager, tiles, for_means) and self._signs_match(eager, tiles, for_means)

    def _signs_match(self, eager: SplitQuantizer, tiles: Tensor, for_means: bool) -> bool:
        signs = self.encode_signs(tiles)
        expected = eager.encode_signs(tiles)
        first_word = 2 * (self._height + self._width)
        # Another order of summation may round a scale the other way.
        scales = [message[:, :first_word].view(torch.bfloat16) for message in (signs, expected)]
        if not torch.allclose(scales[0], scales[1], rtol=0.02):
            return False
        if not torch.equal(signs[:, first_word:], expected[:, first_word:]):
            return False
        batches = [signs, torch.cat([signs, signs.flip(0)])] if for_means else [signs]
        return all(
            torch.equal(self.add_signs_(tiles.clone(), batch), eager.add_signs_(tiles.clone(), batch))
            for batch in batches
        )


def view_flags(message: Tensor) -> Tensor:
    """Return the bytes ``[N, 1]`` of a first message that are 1 where a tile's signs are applied."""
    return message[:, -1:]


def _pack_signs(eighths: Tensor, places: Tensor, scratch: Tensor) -> Tensor:
    """Return the words ``[N, 1, elements / 8]`` whose set bits mark negative elements."""
    bits = torch.lt(eighths, 0, out=reuse_if_eager(scratch))
    return low_bit.sum_weighted_rows(bits.float(), places)


def _add_signs_(eighths: Tensor, words: Tensor, rows: Tensor, columns: Tensor, shifts: Tensor) -> None:
    """Add each sender's signs, times their scales, to tiles ``[N, 8, height / 8, width]``."""
    bits = torch.empty_like(eighths, dtype=torch.int32)
    for sender in range(len(words)):
        if torch.compiler.is_compiling():  # the compiler would not vectorize the views below
            signed_rows = rows[sender] * (1 - 2 * (words[sender] >> shifts & 1))
        else:
            torch.bitwise_right_shift(words[sender], shifts, out=bits)
            # The product wraps around, so only the lowest bit counts, and flips the sign of the row's scale.
            torch.add(rows[sender].view(torch.int32), bits, alpha=_SIGN_BIT, out=bits)
            signed_rows = bits.view(torch.float32)
        eighths.addcmul_(signed_rows, columns[sender])
