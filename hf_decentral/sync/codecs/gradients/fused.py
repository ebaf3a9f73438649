"""Run ``int4`` and ``int8`` on a GPU in Triton kernels, if those agree with their twin in plain torch.

The kernels decode the twin's bits, so workers with and without Triton share a run. They may round an element
that lies between two levels the other way.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.quantizer import LEVELS, IntegerFormat, Quantizer
from hf_decentral.sync.codecs.gradients.tile_table import Tiles, TileTable
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, GradientRowRange
from hf_decentral.utils.log import warn_once

DEVICE_TYPES = ("cuda",)
RESIDUAL_DTYPE = torch.bfloat16
"""A residual is at most half a quantization step, so rounding it loses about a thousandth of one."""
_STRIP_ELEMENTS = 1 << 13  # what a program's registers hold; also the widest tile
_MOST_STRIPS = (1 << 16) - 1  # CUDA's limit for a grid's second axis
# A decoded product is exact, so a fused multiply-add gives the twin's bits.
_COMPILER_OPTIONS = {"num_warps": 8, "enable_fp_fusion": True}
_SCALES_BLOCK = 1024
_failed_devices: set[torch.device] = set()


class FusedQuantizer:
    """Sends the messages of :class:`Quantizer`, in three kernels to encode and one to decode."""

    def __init__(self, bits: int, height: int, width: int) -> None:
        from hf_decentral.sync.codecs.gradients import integer_kernels  # which loads Triton

        self._kernels: Any = integer_kernels
        self._bits = bits
        self._height = height
        self._width = width
        self._per_byte = 8 // bits
        self._message_bytes = IntegerFormat(bits).count_tile_bits(height, width) // 8
        self._columns = 1 << (width - 1).bit_length()
        self._rows = _STRIP_ELEMENTS // self._columns
        # Rounding and decoding have nothing to reduce, so their strips are smaller.
        self._word_rows = max(1, self._rows // 4)
        self._word_strips = math.ceil(height // self._per_byte / self._word_rows)
        self.view_scales = Quantizer(bits, height, width).view_scales

    def encode(self, tiles: Tensor | Tiles, residual: Tensor) -> Tensor:
        """Return the message for ``tiles + residual``, and store the new error in ``residual``."""
        source = Tiles([tiles.contiguous()]) if isinstance(tiles, Tensor) else tiles
        place = source.tensors[0], source.table, source.addresses
        count, height, width = residual.shape
        strips = math.ceil(height / self._rows)
        sizes = height, strips * width, strips
        maxima = [residual.new_empty(count, 2 * size, dtype=torch.float32) for size in sizes]
        keeps = residual.new_empty(count, dtype=torch.int32)
        message = residual.new_empty(count, self._message_bytes, dtype=torch.int8)
        output = keeps, message, self._message_bytes, height, width
        blocks = math.ceil(max(height, width) / _SCALES_BLOCK)
        with torch.cuda.device_of(residual):  # type: ignore[no-untyped-call]
            self._kernels.measure_strips[count, strips](
                *place, residual, *maxima, height, width, **self._get_options(source, self._rows)
            )
            self._kernels.choose_scales[count, blocks](
                *maxima, *output, strips, LEVELS[self._bits], _SCALES_BLOCK, **_COMPILER_OPTIONS
            )
            self._kernels.round_strips[count, self._word_strips](
                *place, residual, *output, self._per_byte, **self._get_options(source, self._word_rows)
            )
        return message

    def decode_into(self, target: Tiles, messages: Sequence[Tensor], weight: float, factor: float) -> None:
        """Write ``factor`` times the sum of one or two messages, each decoded with ``weight``."""
        first, *others = (message.contiguous() for message in messages)
        place = target.tensors[0], target.table, target.addresses
        received = first, others[0] if others else None, self._message_bytes, self._height, self._width
        options = self._get_options(target, self._word_rows)
        with torch.cuda.device_of(first):  # type: ignore[no-untyped-call]
            self._kernels.decode_strips[len(first), self._word_strips](
                *place, *received, float(weight), float(factor), self._per_byte, **options
            )
        torch.autograd.graph.increment_version(target.tensors)  # as torch's own copy would

    def decode(self, message: Tensor, weight: float = 1.0) -> Tensor:
        """Return a message's float32 tiles, multiplied by ``weight``."""
        return self._decode_to_new_tiles([message], weight)

    def decode_mean(self, first: Tensor, second: Tensor) -> Tensor:
        """Return the mean of the tiles in two messages."""
        return self._decode_to_new_tiles([first, second], 0.5)

    def _decode_to_new_tiles(self, messages: Sequence[Tensor], weight: float) -> Tensor:
        tiles = messages[0].new_empty(len(messages[0]), self._height, self._width, dtype=torch.float32)
        self.decode_into(Tiles([tiles]), messages, weight, 1.0)
        return tiles

    def _get_options(self, tiles: Tiles, rows: int) -> dict[str, int]:
        return {"ALIGNED": tiles.is_aligned, "ROWS": rows, "COLUMNS": self._columns, **_COMPILER_OPTIONS}


def fuse(fmt: IntegerFormat, height: int, width: int, device: torch.device) -> FusedQuantizer | None:
    """Return a checked quantizer in Triton, or None where this device or these tiles need the twin."""
    if device.type not in DEVICE_TYPES or device in _failed_devices or find_spec("triton") is None:
        return None
    if width > _STRIP_ELEMENTS or height > _MOST_STRIPS:
        return None
    try:
        fused = FusedQuantizer(fmt.bits, height, width)
        with torch.no_grad():
            if not _matches_twin(fused, fmt, height, width, device):
                raise ArithmeticError("its kernels disagree with plain torch")
    except Exception as error:  # a missing or broken compiler fails in many ways
        _failed_devices.add(device)
        reason = str(error).strip().partition("\n")[0]
        warn_once(f"Gradients are quantized without Triton, which is slower: {reason}")
        return None
    return fused


def _matches_twin(
    fused: FusedQuantizer, fmt: IntegerFormat, height: int, width: int, device: torch.device
) -> bool:
    """Send a matrix whose last tile is padded, both from where it lies and packed. Return whether its error
    is kept and about as small as the twin's, and one or two messages decode to the twin's bits.
    """
    twin = Quantizer(fmt.bits, height, width)
    chunk = GradientChunk((GradientRowRange("", 0, 2 * height - 1, width),), (2, height, width), fmt)
    draw = torch.Generator(device).manual_seed(0)
    matrix = torch.randn((2 * height - 1) * width, generator=draw, dtype=torch.float32, device=device)
    tiles = chunk.pack_into_tiles({"": matrix}, torch.float32)
    located = TileTable(chunk, device).locate({"": matrix})
    if located is None:
        return False

    twin_residual = torch.zeros_like(tiles)
    twin.encode(tiles, twin_residual)
    checks = []
    for source in (located, tiles):
        residual = torch.zeros_like(tiles, dtype=RESIDUAL_DTYPE)
        message = fused.encode(source, residual)
        error = tiles - twin.decode(message)
        checks.append(bool(error.norm() <= 1.05 * twin_residual.norm()))
        checks.append(torch.allclose(residual.float(), error, torch.finfo(RESIDUAL_DTYPE).eps, atol=1e-6))

    pair = message, message.flip(0)
    expected = torch.empty_like(matrix)
    cases = (pair, 0.5, twin.decode_mean(*pair)), ([message], 1 / 3, twin.decode(message, 1 / 3))
    for messages, weight, decoded in cases:
        chunk.unpack_from_tiles(decoded, {"": expected})
        fused.decode_into(located, messages, weight, 1.0)
        checks.append(torch.equal(matrix.view(torch.int32), expected.view(torch.int32)))
    checks.append(torch.equal(fused.decode(message), twin.decode(message)))
    return all(checks)
