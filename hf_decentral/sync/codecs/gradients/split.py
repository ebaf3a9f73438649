"""The format ``split``: a gradient's leading directions at once, and the signs of the rest a step later.

The first message is encoded as in ``subbit(32)``. Its last byte says whether a tile's signs are applied.
Both messages have the same tiles, and share one residual.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients import low_bit
from hf_decentral.sync.codecs.gradients.subbit import SubBitFormat, SubBitQuantizer
from hf_decentral.sync.codecs.gradients.tiles import (
    SCALE_BITS,
    TileQuantizer,
)

_FLAG_BYTES = 4  # a message is a whole number of int32 values


@dataclass(frozen=True)
class SplitFormat(SubBitFormat):
    """Low-rank factors of each tile, and a second message with the signs of its residual."""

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
    """Encodes the first message, and has the codec of the second as ``signs``."""

    def __init__(self, period: int, rank: int, height: int, width: int, device: torch.device) -> None:
        super().__init__(period, rank, height, width, device)
        self._fields[-1] += _FLAG_BYTES
        self.signs = SignCodec(height, width, device)


def view_flags(message: Tensor) -> Tensor:
    """Return the bytes ``[N, 1]`` of a first message that are 1 where a tile's signs are applied."""
    return message[:, -1:]


class SignCodec:
    """Compresses tiles into their signs, and a bf16 scale for each row and column.

    The product of two such scales is exact in float32, so all devices decode the same bits.
    """

    def __init__(self, height: int, width: int, device: torch.device) -> None:
        self._sides = [height, width]
        bit_values = 2 ** torch.arange(8, device=device)
        self._bit_values = bit_values.float()
        self._signs = (torch.arange(256, device=device)[:, None] // bit_values % 2 * 2 - 1).float()

    def encode(self, tiles: Tensor) -> Tensor:
        """Return the message ``[N, bytes]`` for tiles ``[N, height, width]``, which stay unchanged."""
        with low_bit.without_autocast(tiles):
            rows, columns = low_bit.fit_row_column_scales(tiles, scratch := torch.empty_like(tiles))
            words = torch.ge(tiles, 0, out=scratch).view(-1, 8) @ self._bit_values
        # No sign is zero, so rows and columns of zeros get a scale of zero.
        rows = torch.threshold(rows, low_bit.SMALLEST_ROW, 0.0)
        columns = torch.threshold(columns, low_bit.SMALLEST_COLUMN, 0.0)
        scales = torch.cat([rows.flatten(1), columns.flatten(1)], 1).bfloat16()
        return torch.cat([scales.view(torch.uint8), words.to(torch.uint8).view(len(tiles), -1)], 1)

    def add_decoded_(self, tiles: Tensor, message: Tensor, weight: Tensor | float = 1.0) -> Tensor:
        """Add a message to tiles, and return them. ``weight`` is 1, 0 or -1, or ``[N, 1]`` of those."""
        lines = sum(self._sides)
        rows, columns = torch.split(message.view(torch.bfloat16)[:, :lines].float(), self._sides, 1)
        signs = self._signs.index_select(0, message[:, 2 * lines :].int().flatten()).view_as(tiles)
        return tiles.addcmul_(signs.mul_((rows * weight)[:, :, None]), columns[:, None])
