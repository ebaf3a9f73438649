"""Quantization of gradient tiles with error feedback (Karimireddy et al. 2019, arXiv 1901.09847).

An element is sent as an integer, times its row's scale, times its column's scale. Each of the three
has at most 8 significant bits, so their product is exact in float32: every device decodes the same bits,
compiled or not, and replicas stay equal.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.compiling import CompilableQuantizer
from hf_decentral.sync.codecs.gradients.tiles import (
    SCALE_BITS,
    GradientChunk,
    GradientRowRange,
    TileFormat,
    TileQuantizer,
    find_best_tiling,
)

# The largest integer by the bits; not 127, which scales that were rounded down could turn into 128.
LEVELS = {8: 126, 4: 7}
# The product of these two smallest scales is still a normal float32.
SMALLEST_ROW = 1e-25
SMALLEST_COLUMN = 1e-12
# A residual is at most half a quantization step. If it exceeds this many steps of the next gradient, that has
# fallen to less than a fifth: there was a spike, and feeding its residual back would undo the clipping.
STALE_STEPS = 2.5
_LARGEST_TILE = 1 << 17  # elements; in larger tiles an outlier would coarsen more of its neighbours
SILENT = 2.0**60  # a scale with which everything rounds to zero


def _find_absmax(tiles: Tensor) -> Tensor:
    """Return the largest absolute value ``[N, 1]`` of each tile."""
    if tiles.is_cpu:  # its kernel for this norm takes twenty times as long
        return torch.maximum(tiles.amax((1, 2)), -tiles.amin((1, 2)))[:, None]
    largest: Tensor = torch.linalg.vector_norm(tiles, torch.inf, (1, 2))
    return largest[:, None]


def _compute_scales(tiles: Tensor, levels: int) -> Tensor:
    """Return the row and column scales ``[N, height + width]`` of tiles ``[N, height, width]``."""
    size = tiles.abs()
    rows = size.amax(2).clamp_(min=SMALLEST_ROW)
    columns = size.div_(rows[:, :, None]).amax(1).div_(levels).clamp_(min=SMALLEST_COLUMN)
    return torch.cat([rows, columns], 1)


def _quantize(tiles: Tensor, scales: Tensor, packed: bool) -> Tensor:
    """Round ``tiles`` to integer multiples of their row and column scales, and overwrite them with the
    rounding error. Return the integers, two per byte value if ``packed``.
    """
    _, height, width = tiles.shape
    rows = scales[:, :height, None]
    columns = scales[:, None, -width:]
    step = rows * columns
    integers = torch.div(tiles, step, out=step).round_()
    # Packed, a byte holds an element of the tile's upper half and one of its lower half.
    half = height // 2
    if packed:
        words = integers[:, :half].add(integers[:, half:], alpha=16)
    else:
        words = integers.clone() if torch.compiler.is_compiling() else integers.to(torch.int8)
    tiles.addcmul_(integers.mul_(columns), rows, value=-1)
    return words


def _dequantize(messages: Sequence[tuple[Tensor, Tensor]], packed: bool) -> Tensor:
    """Return the sum ``[N, height, width]`` of gradient tiles, each given as quantized integers and their row
    and column scales; ``packed`` means two 4-bit integers per value.
    """
    first, *others = messages
    total = [half.mul_(rows) for half, rows in _scale_columns(*first, packed)]
    for message in others:
        # A product is exact, so a fused multiply-add gives the same bits.
        total = [x.addcmul_(*y) for x, y in zip(total, _scale_columns(*message, packed), strict=True)]
    return torch.cat(total, 1) if packed else total[0]


def _scale_columns(integers: Tensor, scales: Tensor, packed: bool) -> list[tuple[Tensor, Tensor]]:
    """Return the integers times their columns' scales, and their rows' scales: for the upper and the lower
    halves of the tiles, or for the whole tiles if not ``packed``.
    """
    _, half, width = integers.shape
    rows = scales[:, :-width, None]
    columns = scales[:, None, -width:]
    if not packed:
        # The integers are a copy. Compiled code needs no temporary, and would have to write them back.
        scaled = integers.mul(columns) if torch.compiler.is_compiling() else integers.mul_(columns)
        return [(scaled, rows)]
    high = integers.mul(1 / 16).round_()
    low = integers.sub(high, alpha=16)
    return [(low.mul_(columns), rows[:, :half]), (high.mul_(columns), rows[:, half:])]


class Quantizer(CompilableQuantizer):
    """Quantizes a batch of equally shaped gradient sub-matrices (tiles) to 8 or 4 bits, with row and column
    scales and error feedback. Each tile becomes one row of bytes.

    A NaN or infinite element makes its row's scale non-finite, so every worker sees the overflow, as with
    uncompressed All-Reduce.
    """

    def __init__(self, bits: int, height: int, width: int) -> None:
        super().__init__(height, width)
        self._bits = bits

    def encode(self, tiles: Tensor, residual: Tensor) -> Tensor:
        """Quantize ``N`` gradient tiles with error feedback: return the message ``[N, bytes]`` for
        ``tiles + residual``, and store the new quantization error in ``residual``.
        """
        levels = LEVELS[self._bits]
        largest = self._run(_find_absmax, tiles)
        # An unused parameter sends zeros and keeps its residual, which DDP would otherwise discard.
        unused = largest == 0
        keep = unused | (self._run(_find_absmax, residual) <= largest * (STALE_STEPS / levels))
        total = torch.addcmul(tiles, residual, keep[:, :, None], out=residual)
        # Casts stay outside compiled code, which may drop a rounding, and converts bytes slowly on CPUs.
        scales = self._run(_compute_scales, total, levels).masked_fill_(unused, SILENT).bfloat16()
        words = self._run(_quantize, total, scales.float(), self._bits == 4).to(torch.int8)
        return torch.cat([scales.view(torch.int8), words.flatten(1)], 1)

    def decode(self, message: Tensor, weight: float = 1.0) -> Tensor:
        """Dequantize a message into float32 gradient tiles ``[N, height, width]``, multiplied by
        ``weight``.
        """
        return self._run(_dequantize, [self._unpack_integers_and_scales(message, weight)], self._bits == 4)

    def decode_mean(self, first: Tensor, second: Tensor) -> Tensor:
        """Return the mean of the tiles in two messages, rounded once, so that every device agrees."""
        messages = [self._unpack_integers_and_scales(message, 0.5) for message in (first, second)]
        return self._run(_dequantize, messages, self._bits == 4)

    def _unpack_integers_and_scales(self, message: Tensor, weight: float) -> tuple[Tensor, Tensor]:
        scales = self.view_scales(message).float()
        if weight != 1:
            scales[:, : self._height].mul_(weight)
        words = message[:, scales.shape[1] * torch.bfloat16.itemsize :].view(len(message), -1, self._width)
        return words.float(), scales

    def view_scales(self, message: Tensor) -> Tensor:
        """Return a view of the row and column quantization scales in a message,
        ``[tiles, height + width]``.
        """
        return message.view(torch.bfloat16)[:, : self._height + self._width]


@dataclass(frozen=True)
class IntegerFormat(TileFormat):
    """Integers of 8 or 4 bits, with a scale for each row and column of a tile."""

    bits: int

    fused_quantizer = ".sync.codecs.gradients.integer_kernels.FusedIntegerQuantizer"

    def plan_chunk(self, parts: tuple[GradientRowRange, ...], workers: int) -> GradientChunk:
        """Choose the tile shape that sends the fewest bytes."""
        return find_best_tiling(parts, workers, self, unit=2, largest=_LARGEST_TILE)

    def count_tile_bits(self, height: int, width: int) -> int:
        """Count the integers and the scales."""
        return self.bits * height * width + SCALE_BITS * (height + width)

    def make_quantizer(self, height: int, width: int, device: torch.device) -> TileQuantizer:
        """Return a :class:`Quantizer`."""
        return Quantizer(self.bits, height, width)


int4 = partial(IntegerFormat, 4)
int8 = partial(IntegerFormat, 8)
