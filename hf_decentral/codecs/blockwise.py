"""Whole numbers of eight or four bits, with one scale for each block."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import torch
from torch import Tensor

from hf_decentral.codecs.base import Codec, add_unfused_, align_bytes, split_for_cache

BLOCK = 128  # numbers that share a scale: a quarter of a bit each
_SMALLEST = 1e-37  # a block of zeros must not divide by zero


class Blockwise(Codec):
    """Rounds to the nearest of ``2^bits - 1`` even steps between plus and minus the block's largest modulus.

    Blocks as in Dettmers et al. 2022 (arXiv 2110.02861), with even steps.
    """

    def __init__(self, bits: int) -> None:
        super().__init__()
        self._bits = bits
        self._top: int = 2 ** (bits - 1) - 1

    def size(self, numel: int) -> int:
        """See :meth:`Codec.size`."""
        blocks = -(-numel // BLOCK)
        return align_bytes(blocks * (4 + BLOCK * self._bits // 8))

    def contraction(self, numel: int) -> float:
        """Each number of a block is off by at most half a step, and the largest by nothing."""
        return 1.0 - max(0, min(numel, BLOCK) - 1) / (4.0 * self._top**2)

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """See :meth:`Codec.encode`."""
        for _ in self._encoded(x, code, tick):
            pass

    def lose_(self, x: Tensor, code: Tensor, tick: int) -> None:
        """See :meth:`Codec.lose_`."""
        for span, blocks, scales in self._encoded(x, code, tick):
            x[span].sub_(blocks.mul_(scales).view(-1)[: span.stop - span.start])

    def _encoded(self, x: Tensor, code: Tensor, tick: int) -> Iterator[tuple[slice, Tensor, Tensor]]:
        """Encode; of each chunk this gives the place, the rounded numbers ``[blocks, BLOCK]`` and scales."""
        for span in split_for_cache(x):
            scales, words = self._parts(code, x.numel(), span)
            room = self._room("x", scales.numel() * BLOCK, x, torch.float32)
            room[: span.stop - span.start].copy_(x[span])
            room[span.stop - span.start :].zero_()
            blocks = self._cleaned(room).view(-1, BLOCK)
            size = self._room("modulus", blocks.numel(), x, torch.float32).view_as(blocks)
            torch.amax(torch.abs(blocks, out=size), 1, out=scales)
            scales.div_(self._top).clamp_(min=_SMALLEST)
            self._round(blocks.div_(scales.unsqueeze(1)), tick)
            # As signed numbers: torch is several times slower in making unsigned ones.
            digits = self._room("digits", blocks.numel(), x, torch.int8).view_as(blocks).copy_(blocks)
            if self._bits == 8:
                words.view(torch.int8).copy_(digits)
            else:
                halves = digits.add_(8).view(torch.uint8).view(-1, 2, BLOCK // 2)
                torch.bitwise_left_shift(halves[:, 1], 4, out=words).bitwise_or_(halves[:, 0])
            yield span, blocks, scales.unsqueeze(1)

    def _round(self, blocks: Tensor, tick: int) -> None:
        blocks.round_()

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """See :meth:`Codec.add_`."""
        for span in split_for_cache(out):
            scales, words = self._parts(code, out.numel(), span)
            blocks = self._room("out", len(scales) * BLOCK, out, out.dtype).view(-1, BLOCK)
            if self._bits == 8:
                blocks.copy_(words.view(torch.int8))
            else:
                digits = self._room("digits", words.numel(), out, torch.uint8).view_as(words)
                blocks[:, : BLOCK // 2].copy_(torch.bitwise_and(words, 15, out=digits))
                blocks[:, BLOCK // 2 :].copy_(torch.bitwise_right_shift(words, 4, out=digits))
                blocks.sub_(8)
            blocks.mul_(scales.to(out.dtype).unsqueeze(1))
            add_unfused_(out[span], blocks.view(-1)[: span.stop - span.start], weight)
        return out

    def _parts(self, code: Tensor, numel: int, span: slice) -> tuple[Tensor, Tensor]:
        """The scales ``[blocks]`` and the digits ``[blocks, bytes]`` of a chunk; all scales come first."""
        blocks = -(-numel // BLOCK)
        first, last = span.start // BLOCK, -(-span.stop // BLOCK)
        wide = BLOCK * self._bits // 8
        words = code[4 * blocks : (4 + wide) * blocks].view(blocks, wide)
        return code[: 4 * blocks].view(torch.float32)[first:last], words[first:last]


class Stochastic(Blockwise):
    """Rounds up or down at random, so that the decoded value is unbiased."""

    spreads = True

    def _round(self, blocks: Tensor, tick: int) -> None:
        noise = self._room("modulus", blocks.numel(), blocks, torch.float32).view_as(blocks)
        noise.uniform_(generator=torch.Generator(blocks.device).manual_seed(tick))
        blocks.add_(noise).floor_().clamp_(-self._top, self._top)


int4 = partial(Blockwise, 4)
int8 = partial(Blockwise, 8)
