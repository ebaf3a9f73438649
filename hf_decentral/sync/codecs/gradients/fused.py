"""What the quantizers in Triton kernels share: their interface, and their check against plain torch.

They decode the bits of their twin, so workers with and without Triton share a run. They may encode
differently, as long as the message and the residual add up to the input.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from itertools import product
from typing import Any, cast

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.tile_table import DTYPES, Tiles, TileTable
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, GradientRowRange, TileFormat
from hf_decentral.utils.kernel_check import has_triton, passes_check
from hf_decentral.utils.names import import_object

RESIDUAL_DTYPE = torch.bfloat16
# Each dtype of gradients, at an aligned address and one element after it. A kernel has a branch for each.
_CHECKED_FORMS = list(product(DTYPES, (0, 1)))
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
        # They stand in for absent arguments, since None would need another compiled kernel.
        self._no_tiles = torch.empty(1, dtype=torch.float32, device=device)
        self._no_table = torch.empty(1, dtype=torch.int64, device=device)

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
        self.decode_into(Tiles.of(tiles), messages, weight, 1.0, tiles.new_empty(1))
        return tiles

    def _list_tile_arguments(self, tiles: Tiles) -> tuple[Tensor | int | None, ...]:
        """Return the first arguments of ``kernel_parts.locate``."""
        if tiles.table is None:
            return tiles.tensors[0], self._no_table, self._no_table, tiles.form
        return self._no_tiles, tiles.table, tiles.addresses, tiles.form

    def matches_twin(self) -> bool:
        """Send a matrix whose last tile is padded, in each form. Return whether its error is kept and about
        as small as the twin's, and one or two messages decode to the twin's bits.
        """
        tiles = self._draw_sample()
        forms = [self._locate_sample(tiles, dtype, offset) for dtype, offset in _CHECKED_FORMS]
        turn = {"turn": 0} if self._format.takes_turn else {}
        twin_residual = torch.zeros_like(tiles)
        self.twin.encode(tiles.clone(), twin_residual, **self._format.make_state(twin_residual), **turn)
        checks = []
        for source in (*forms, Tiles.of(tiles)):
            residual = torch.zeros_like(tiles, dtype=RESIDUAL_DTYPE)
            message = self.encode(source, residual, **self._format.make_state(residual), **turn)
            error = tiles - self.twin.decode(message)
            checks.append(bool(error.norm() <= 1.05 * twin_residual.norm()))
            checks.append(bool((residual - error).abs().max() <= 2**-6 * tiles.abs().max()))

        pair = message, message.flip(0)
        mean = self.twin.decode_mean(*pair)
        for located in forms:
            self.decode_into(located, pair, 0.5, 1.0, tiles.new_empty(1))
            checks.append(self._holds(located, mean))
        checks.append(torch.equal(self.decode(message, 1 / 3), self.twin.decode(message, 1 / 3)))
        return all(checks)

    def _draw_sample(self) -> Tensor:
        """Return two tiles of a random matrix that lacks its last row. Each dtype holds them exactly."""
        draw = torch.Generator(self._device).manual_seed(0)
        shape = 2, self._height, self._width
        tiles = torch.randn(shape, generator=draw, dtype=torch.float32, device=self._device)
        tiles[-1, -1] = 0
        return tiles.bfloat16().half().float()

    def _locate_sample(self, tiles: Tensor, dtype: torch.dtype, offset: int) -> Tiles:
        """Copy the sample into a gradient that begins ``offset`` elements after an aligned address."""
        part = GradientRowRange("", 0, 2 * self._height - 1, self._width)
        chunk = GradientChunk((part,), (2, self._height, self._width), self._format)
        gradient = tiles.new_empty(offset + part.height * part.width, dtype=dtype)[offset:]
        gradient.copy_(tiles.flatten()[: -self._width])
        return cast("Tiles", TileTable(chunk, gradient.device).locate({"": gradient}))

    def _holds(self, sample: Tiles, tiles: Tensor) -> bool:
        gradient = sample.tensors[0]
        return torch.equal(gradient, tiles.flatten()[: -self._width].to(gradient.dtype))


def align(message: Tensor, alignment: int) -> Tensor:
    """Return a message that is contiguous and aligned, as a kernel assumes. A reducer's needs no copy."""
    message = message.contiguous()
    return message.clone() if message.data_ptr() % alignment else message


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
