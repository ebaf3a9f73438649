"""The format of an adapter below 4 bits: which tiles and directions the quantizer of ``narrow.py`` gets."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from dataclasses import dataclass, replace
from functools import cache
from itertools import product

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.adapters import WIDE
from hf_decentral.sync.codecs.gradients.low_bit import compute_tile_norms
from hf_decentral.sync.codecs.gradients.low_bit_format import WORTHWHILE
from hf_decentral.sync.codecs.gradients.narrow import NarrowQuantizer, count_field_bytes
from hf_decentral.sync.codecs.gradients.quantizer import IntegerFormat
from hf_decentral.sync.codecs.gradients.tiles import (
    GradientChunk,
    GradientRowRange,
    TileFormat,
    TileQuantizer,
)

_DECAY = 1.3  # with its residual, a gradient's k-th direction has about k ** -1.3 of the first one's energy
_SAVED_ERROR = 0.637, 0.244, 0.082, 0.026  # by each further bit, for a unit Gaussian (Max 1960)
_GAIN_BITS = 3
_FEWEST_WIDTHS = 2, 1, 1  # coarser gains lose far less than a single direction does
LONGEST_TILE = 1 << 12  # columns; further ones would save little, and share the gains' sizes


@dataclass(frozen=True)
class NarrowFormat(TileFormat):
    """The strongest directions of narrow matrices of one shape.

    Attributes:
        budget: the most bits an element, with scales and padding. Tiny matrices and ranks below 8 need more.
        widths: the bits of a column's gain, and then of each direction.
        is_tall: whether the rank is the matrices' width.
    """

    budget: float
    widths: tuple[int, ...] = _FEWEST_WIDTHS
    is_tall: bool = False

    needs_float64 = True
    can_send_residual = True
    fused_quantizer = ".sync.codecs.gradients.narrow_kernels.FusedNarrowQuantizer"

    def plan_chunk(self, parts: tuple[GradientRowRange, ...], workers: int) -> GradientChunk:
        """Choose the most directions' bits that fit the budget, in the tiles that send the fewest bytes."""
        _, _, height, width = parts[0]
        fmt = replace(self, is_tall=height > width)
        limit = self.budget * len(parts) * height * width
        shapes = fmt._list_chunk_shapes(len(parts), min(height, width), max(height, width), workers)

        def find_smallest(widths: tuple[int, ...]) -> GradientChunk:
            chunks = (GradientChunk(parts, shape, replace(fmt, widths=widths)) for shape in shapes)
            return min(chunks, key=lambda chunk: chunk.message_bits)

        choices = _list_widths(fmt._orient(*shapes[0][1:])[0])
        if fitting := bisect_right(choices, limit, key=lambda widths: find_smallest(widths).message_bits):
            return find_smallest(choices[fitting - 1])
        fewest = find_smallest(choices[0])
        fallback = IntegerFormat(4).plan_chunk(parts, workers)
        return fewest if fewest.message_bits <= WORTHWHILE * fallback.message_bits else fallback

    def _list_chunk_shapes(
        self, count: int, rank: int, columns: int, workers: int
    ) -> list[tuple[int, int, int]]:
        """Return shapes with ever more tiles along the long side; one of them needs no tile of padding."""
        across = math.ceil(rank / WIDE)
        fewest = math.ceil(columns / LONGEST_TILE)
        shapes = []
        for along in range(fewest, fewest + workers):
            long = 8 * math.ceil(columns / along / 8)  # a byte holds a bit of eight columns
            tiles = count * across * math.ceil(columns / long)
            shapes.append((tiles + -tiles % workers, *self._orient(math.ceil(rank / across), long)))
        return shapes

    def count_tile_bits(self, height: int, width: int) -> int:
        """Count all fields of a message."""
        return 8 * sum(count_field_bytes(self.widths, *self._orient(height, width)))

    def make_quantizer(self, height: int, width: int, device: torch.device) -> TileQuantizer:
        """Return a :class:`NarrowQuantizer`."""
        return NarrowQuantizer(self.widths, *self._orient(height, width), self.is_tall, device)

    def make_state(self, residual: Tensor) -> dict[str, Tensor]:
        """Estimate the norm of each tile's last gradient, which shows spikes, by that of its residual."""
        return {"norms": compute_tile_norms(residual)}

    def _orient(self, height: int, width: int) -> tuple[int, int]:
        return (width, height) if self.is_tall else (height, width)


@cache
def _list_widths(rank: int) -> list[tuple[int, ...]]:
    """Return the widths of ever larger messages. Each further bit goes where it saves the most error."""
    bits = sorted(product(range(rank), _SAVED_ERROR), key=lambda bit: -bit[1] / (bit[0] + 1) ** _DECAY)
    counted = (Counter(direction for direction, _ in bits[:count]) for count in range(2, len(bits) + 1))
    return [_FEWEST_WIDTHS, *((_GAIN_BITS, *own.values()) for own in counted)]
