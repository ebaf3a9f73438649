"""Blockwise quantization to 8-bit or 4-bit integers, with one scale per block."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from hf_decentral.sync.codecs.base import (
    Codec,
    add_scaled_without_fma_,
    iter_cache_sized_slices,
    round_up_to_alignment,
)

BLOCK = 128  # elements that share a scale: a quarter of a bit each
_MIN_SCALE = 1e-37  # a block of zeros must not divide by zero


class Blockwise(Codec):
    """Absmax quantization: rounds to the nearest of ``2^bits - 1`` evenly spaced levels per block.

    The blocks are those of Dettmers et al. 2022 (arXiv 2110.02861), but the levels are uniform.
    """

    def __init__(self, bits: int) -> None:
        super().__init__()
        self._bits = bits
        self._top: int = 2 ** (bits - 1) - 1

    def size(self, numel: int) -> int:
        """Return the message size in bytes for ``numel`` elements: a scale and the quantized integers of each
        block.
        """
        blocks = -(-numel // BLOCK)
        return round_up_to_alignment(blocks * (4 + BLOCK * self._bits // 8))

    def contraction(self, numel: int) -> float:
        """Return the worst-case share of the input's squared norm that survives quantization. It is reached
        when every element of a block but the largest is off by half a quantization step.
        """
        return 1.0 - max(0, min(numel, BLOCK) - 1) / (4.0 * self._top**2)

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Quantize ``x``, and write the scales and integers to the message buffer ``code``."""
        for span in iter_cache_sized_slices(x):
            scales, words = self._split_message(code, x.numel(), span)
            buffer = self._get_scratch("x", scales.numel() * BLOCK, x, torch.float32)
            buffer[: span.stop - span.start].copy_(x[span])
            buffer[span.stop - span.start :].zero_()
            blocks = self._zero_non_finite(buffer).view(-1, BLOCK)
            if x.device.type == "cuda":  # needs no second buffer, but is slow on a CPU
                torch.linalg.vector_norm(blocks, torch.inf, dim=1, out=scales)
            else:
                magnitudes = self._get_scratch("magnitudes", blocks.numel(), x, torch.float32).view_as(blocks)
                torch.amax(torch.abs(blocks, out=magnitudes), 1, out=scales)
            scales.div_(self._top).clamp_(min=_MIN_SCALE)
            self._round_to_integers(blocks.div_(scales.unsqueeze(1)), tick)
            # Signed, since torch converts to unsigned integers several times more slowly.
            digits = self._get_scratch("digits", blocks.numel(), x, torch.int8).view_as(blocks).copy_(blocks)
            if self._bits == 8:
                words.view(torch.int8).copy_(digits)
            else:
                halves = digits.add_(8).view(torch.uint8).view(-1, 2, BLOCK // 2)
                torch.bitwise_left_shift(halves[:, 1], 4, out=words).bitwise_or_(halves[:, 0])

    def _round_to_integers(self, blocks: Tensor, seed: int) -> None:
        blocks.round_()

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Add ``weight`` times the dequantized message to ``out``."""
        for span in iter_cache_sized_slices(out):
            scales, words = self._split_message(code, out.numel(), span)
            blocks = self._get_scratch("x", len(scales) * BLOCK, out, out.dtype).view(-1, BLOCK)
            if self._bits == 8:
                blocks.copy_(words.view(torch.int8))
            else:
                digits = self._get_scratch("digits", words.numel(), out, torch.uint8).view_as(words)
                blocks[:, : BLOCK // 2].copy_(torch.bitwise_and(words, 15, out=digits))
                blocks[:, BLOCK // 2 :].copy_(torch.bitwise_right_shift(words, 4, out=digits))
                blocks.sub_(8)
            blocks.mul_(scales.to(out.dtype).unsqueeze(1))
            add_scaled_without_fma_(out[span], blocks.view(-1)[: span.stop - span.start], weight)
        return out

    def _split_message(self, message: Tensor, numel: int, span: slice) -> tuple[Tensor, Tensor]:
        """Return the views of a message that hold the scales ``[blocks]`` and the integers
        ``[blocks, bytes]`` of the elements in the slice ``span``.

        In the message, all scales come first.
        """
        blocks = -(-numel // BLOCK)
        first = span.start // BLOCK
        last = -(-span.stop // BLOCK)
        block_bytes = BLOCK * self._bits // 8
        words = message[4 * blocks : (4 + block_bytes) * blocks].view(blocks, block_bytes)
        return message[: 4 * blocks].view(torch.float32)[first:last], words[first:last]


class StochasticBlockwise(Blockwise):
    """Blockwise quantization with stochastic rounding, so that the decoded values are unbiased."""

    spreads = True

    def _round_to_integers(self, blocks: Tensor, seed: int) -> None:
        noise = self._get_scratch("magnitudes", blocks.numel(), blocks, torch.float32).view_as(blocks)
        noise.uniform_(generator=torch.Generator(blocks.device).manual_seed(seed))
        blocks.add_(noise).floor_().clamp_(-self._top, self._top)


int4 = partial(Blockwise, 4)
int8 = partial(Blockwise, 8)
