"""The formats ``int1`` and ``int2``: which tiles and which rank the quantizer of ``low_bit.py`` gets."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients import tiles
from hf_decentral.sync.codecs.gradients.low_bit import LowBitQuantizer, compute_tile_norms
from hf_decentral.sync.codecs.gradients.quantizer import IntegerFormat
from hf_decentral.sync.codecs.gradients.tiles import (
    GradientChunk,
    GradientRowRange,
    TileFormat,
    TileQuantizer,
)

_FACTOR_BITS = 8
_LARGEST_TILE = 1 << 20  # elements; factors weigh less in large tiles
_GPU_CHUNK = 1 << 25  # elements; a chunk takes over 100 kernels, whatever its size
_LOWEST_RANK = 4
_HIGHEST_RANK = 32
_OVERHEAD = 0.55  # bits per element for factors, scales and padding, which set the rank
WORTHWHILE = 0.8  # of the bytes in 4 bits; matrices that would need more are sent in 4 bits


@dataclass(frozen=True)
class LowBitFormat(TileFormat):
    """Low-rank factors of each tile, and the remainder in 1 or 2 bits per element."""

    bits: int
    rank: int = _LOWEST_RANK
    adapter: TileFormat | None = None

    needs_float64 = True

    def scale_chunk_size(self, size: int) -> int:
        """Enlarge the chunks, since one takes twice the operations of ``int4`` and a third of its bytes."""
        if size <= tiles.LARGEST_ON_CPU:
            return max(size * 4 // 3, 2 * min(size, tiles.SMALLEST_CHUNK))
        # At least four chunks remain, so that sending still starts in the middle of backward.
        return max(size * 4 // 3, min(size * 5 // 2, _GPU_CHUNK))

    def plan_chunk(self, parts: tuple[GradientRowRange, ...], workers: int) -> GradientChunk:
        """Choose the highest rank that fits the overhead, or 4 bits where factors would save few bytes."""
        fallback = IntegerFormat(4).plan_chunk(parts, workers)
        chunk = tiles.find_best_tiling(parts, workers, self, unit=4, largest=_LARGEST_TILE)
        if chunk.message_bits > WORTHWHILE * fallback.message_bits:
            return fallback
        budget = (self.bits + _OVERHEAD) * sum(part.height * part.width for part in parts)
        ranks = range(_HIGHEST_RANK, self.rank, -1)
        ranked = (replace(chunk, format=replace(self, rank=rank)) for rank in ranks)
        return next((higher for higher in ranked if higher.message_bits <= budget), chunk)

    def count_tile_bits(self, height: int, width: int) -> int:
        """Count the levels, and each row's and column's scale, exponent and factors."""
        per_line = tiles.SCALE_BITS + _FACTOR_BITS * (self.rank + 1)
        return self.bits * height * width + per_line * (height + width)

    def make_quantizer(self, height: int, width: int, device: torch.device) -> TileQuantizer:
        """Return a :class:`LowBitQuantizer`."""
        return LowBitQuantizer(self.bits, self.rank, height, width, device)

    def make_state(self, residual: Tensor) -> dict[str, Tensor]:
        """Estimate the norm of each tile's last gradient, which shows spikes, by that of its residual."""
        return {"norms": compute_tile_norms(residual)}


int1 = partial(LowBitFormat, 1)
int2 = partial(LowBitFormat, 2)
