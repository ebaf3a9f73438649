"""What the quantizers in Triton kernels share: their interface, and their check against plain torch.

They decode the bits of their twin, so workers with and without Triton share a run. They may encode
differently, as long as the message and the residual add up to the input.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, cast

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.tile_table import Tiles, TileTable
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, GradientRowRange, TileFormat
from hf_decentral.utils.kernel_check import has_triton, passes_check
from hf_decentral.utils.names import import_object

RESIDUAL_DTYPE = torch.bfloat16
failures: dict[torch.device, str] = {}


class FusedQuantizer(ABC):
    """Sends the messages of a format's quantizer, and reads and writes the gradients where they lie.

    Attributes:
        twin: that quantizer, in plain torch.
    """

    def __init__(self, fmt: TileFormat, height: int, width: int, device: torch.device) -> None:
        self.twin: Any = fmt.make_quantizer(height, width, device)
        self.view_scales = self.twin.view_scales
        self._format = fmt
        self._height = height
        self._width = width
        self._device = device
        self._message_bytes = fmt.count_tile_bits(height, width) // 8

    @staticmethod
    @abstractmethod
    def fits(height: int, width: int) -> bool:
        """Return whether the kernels can take tiles of this shape."""

    @abstractmethod
    def encode(self, tiles: Tensor | Tiles, residual: Tensor, *state: Any, **options: Any) -> Tensor:
        """Return the message for ``tiles + residual``, and store the new error in ``residual``."""

    @abstractmethod
    def decode_into(
        self, target: Tiles, messages: Sequence[Tensor], weight: float, factor: float, checksum: Tensor
    ) -> None:
        """Write ``factor`` times the sum of the messages, each decoded with ``weight``. If one shows an
        overflow, write NaN to ``checksum``.
        """

    def decode(self, message: Tensor, weight: float = 1.0) -> Tensor:
        """Return a message's float32 tiles, multiplied by ``weight``."""
        return self.decode_sum([message], weight)

    def decode_mean(self, first: Tensor, second: Tensor) -> Tensor:
        """Return the mean of the tiles in two messages."""
        return self.decode_sum([first, second], 0.5)

    def decode_sum(self, messages: Sequence[Tensor], weight: float) -> Tensor:
        """Return the sum of the messages' float32 tiles, each multiplied by ``weight``."""
        tiles = messages[0].new_empty(len(messages[0]), self._height, self._width, dtype=torch.float32)
        self.decode_into(Tiles([tiles]), messages, weight, 1.0, tiles.new_empty(1))
        return tiles

    def matches_twin(self) -> bool:
        """Send a matrix whose last tile is padded. Return whether its error is kept and about as small as
        the twin's, and one or two messages decode to the twin's bits.
        """
        tiles, located = self._draw_sample()
        turn = {"turn": 0} if self._format.takes_turn else {}
        twin_residual = torch.zeros_like(tiles)
        self.twin.encode(tiles.clone(), twin_residual, **self._format.make_state(twin_residual), **turn)
        checks = []
        for source in (located, tiles):
            residual = torch.zeros_like(tiles, dtype=RESIDUAL_DTYPE)
            message = self.encode(source, residual, **self._format.make_state(residual), **turn)
            error = tiles - self.twin.decode(message)
            checks.append(bool(error.norm() <= 1.05 * twin_residual.norm()))
            checks.append(bool((residual - error).abs().max() <= 2**-6 * tiles.abs().max()))

        pair = message, message.flip(0)
        self.decode_into(located, pair, 0.5, 1.0, tiles.new_empty(1))
        checks.append(self._holds(located, self.twin.decode_mean(*pair)))
        self.decode_into(located, [message], 1 / 3, 1.0, tiles.new_empty(1))
        checks.append(self._holds(located, self.twin.decode(message, 1 / 3)))
        checks.append(torch.equal(self.decode(message), self.twin.decode(message)))
        return all(checks)

    def _draw_sample(self) -> tuple[Tensor, Tiles]:
        """Return a random matrix of two tiles that lacks its last row, both packed and where it lies."""
        part = GradientRowRange("", 0, 2 * self._height - 1, self._width)
        chunk = GradientChunk((part,), (2, self._height, self._width), self._format)
        draw = torch.Generator(self._device).manual_seed(0)
        matrix = torch.randn(
            part.height * part.width, generator=draw, dtype=torch.float32, device=self._device
        )
        located = TileTable(chunk, matrix.device).locate({"": matrix})
        return chunk.pack_into_tiles({"": matrix}, torch.float32), cast("Tiles", located)

    def _holds(self, sample: Tiles, tiles: Tensor) -> bool:
        return torch.equal(sample.tensors[0], tiles.flatten()[: -self._width])


def fuse(fmt: TileFormat, height: int, width: int, device: torch.device) -> FusedQuantizer | None:
    """Return a checked quantizer in Triton, or None where this device or these tiles need the twin."""
    if not (fmt.fused_quantizer and has_triton(device)):
        return None
    fused: FusedQuantizer | None = None

    def matches_twin() -> bool:
        nonlocal fused
        kind = import_object(fmt.fused_quantizer)  # a broken Triton fails here
        fused = kind(fmt, height, width, device) if kind.fits(height, width) else None
        return fused is None or fused.matches_twin()

    is_right = passes_check(matches_twin, device, failures, "Gradients are quantized without Triton")
    return fused if is_right else None
