"""Modulo quantization: few bits suffice if the receiver holds nearly the same values."""

from __future__ import annotations

import random
from copy import copy

import torch
from torch import Tensor

from hf_decentral.sync.codecs.base import Codec, iter_cache_sized_slices, round_up_to_alignment

BLOCK = 128  # elements whose digits are packed together


class Modulo(Codec):
    """Sends each element's quantization index modulo ``2^bits - 1`` (Moniqua, arXiv 2002.11787).

    A receiver can decode only the difference from its own vector: see :meth:`against`. No scale is sent, and
    the error is less than one quantization step, ``bound / (2^bits - 1)``. The highest bit pattern is
    reserved for elements that are not finite, which arrive as NaN.

    The quantization grid is shifted by a random offset that all workers share. So equal vectors give equal
    messages, and the error is zero in expectation (Lu and De Sa 2020).

    Args:
        bound: the modulus, in parameter units; differences below half of it are decoded correctly.
        workers: number of workers that decode in this process.

    Attributes:
        widest: the largest difference that each worker has decoded, ``[workers]`` in float32; the caller may
            reset it. It is at most ``bound / 2``, whatever the true difference.
    """

    spreads = True

    def __init__(self, bits: int, bound: float, workers: int = 1) -> None:
        super().__init__()
        self._bits = bits
        self._levels: int = 2**bits - 1
        self._step = bound / self._levels
        self.widest = torch.zeros(workers)
        self._own: Tensor | None = None
        self._row = 0

    def to(self, device: torch.device) -> Modulo:
        """Move the codec's only tensor, the largest decoded differences, to ``device``, and return
        ``self``.
        """
        self.widest = self.widest.to(device)
        return self

    def size(self, numel: int) -> int:
        """Return the message size in bytes: ``bits`` per element, padded to whole blocks."""
        return round_up_to_alignment(-(-numel // BLOCK) * BLOCK * self._bits // 8)

    def contraction(self, numel: int) -> float:
        """Return 0 as the guaranteed share of the input's squared norm that survives compression, since the
        rounding error does not shrink with the input.
        """
        return 0.0

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Quantize ``x``, and write each element's index modulo the number of levels to the message
        ``code``.
        """
        offset = random.Random(tick).random()
        for span in iter_cache_sized_slices(x):
            words = self._slice_message(code, span)
            digits = self._get_scratch("digits", len(words) * 8 // self._bits, x, torch.uint8)
            buffer = self._get_scratch("x", span.stop - span.start, x, x.dtype).copy_(x[span])
            buffer.div_(self._step).add_(offset).floor_().remainder_(self._levels)
            digits[: len(buffer)].copy_(buffer.nan_to_num_(nan=self._levels))
            digits[len(buffer) :].zero_()
            if self._bits == 8:
                words.copy_(digits)
                continue
            halves = digits.view(-1, 2, BLOCK // 2)
            packed = words.view(-1, BLOCK // 2)
            torch.bitwise_left_shift(halves[:, 1], 4, out=packed)
            packed.bitwise_or_(halves[:, 0])

    def against(self, own: Tensor, row: int) -> Codec:
        """Return a codec for the local worker ``row`` that decodes each received message as its difference
        from ``own``, the message that this worker sent.
        """
        bound = copy(self)
        bound._own = own
        bound._row = row
        return bound

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Add ``weight`` times the decoded difference between the message ``code`` and this worker's own
        message to ``out``, and record the largest difference in :attr:`widest`.

        Only a codec returned by :meth:`against` knows the worker's own message; any other adds nothing. The
        own message itself decodes to zero.
        """
        own = self._own
        if own is None or code.data_ptr() == own.data_ptr():
            return out
        widest = self.widest[self._row]
        for span in iter_cache_sized_slices(out):
            theirs, mine = (
                self._unpack_indices(word, span, out, name) for word, name in ((code, "a"), (own, "b"))
            )
            buffer = self._get_scratch("theirs", len(theirs), out, out.dtype).copy_(theirs)
            turns = self._get_scratch("turns", len(theirs), out, out.dtype).copy_(mine)
            buffer.sub_(turns)
            torch.div(buffer, self._levels, out=turns).round_()  # an odd number of levels: never half-way
            buffer.sub_(turns, alpha=self._levels)
            unknown = self._get_scratch("unknown", len(theirs), out, torch.bool)
            torch.eq(torch.maximum(theirs, mine, out=mine), self._levels, out=unknown)
            low, high = torch.aminmax(buffer.masked_fill_(unknown, 0.0))
            torch.maximum(widest, torch.maximum(-low, high).to(widest.dtype) * self._step, out=widest)
            out[span].add_(buffer.masked_fill_(unknown, torch.nan), alpha=weight * self._step)
        return out

    def _slice_message(self, message: Tensor, span: slice) -> Tensor:
        """Return the bytes of a message that encode the elements in the slice ``span``, rounded up to whole
        blocks.
        """
        begin = span.start
        end = span.start + -(-(span.stop - span.start) // BLOCK) * BLOCK
        return message[begin * self._bits // 8 : end * self._bits // 8]

    def _unpack_indices(self, message: Tensor, span: slice, like: Tensor, scratch_name: str) -> Tensor:
        """Return the quantization indices of the elements in the slice ``span``, unpacked from a message to
        one byte each in a scratch tensor.
        """
        words = self._slice_message(message, span)
        digits = self._get_scratch(scratch_name, len(words) * 8 // self._bits, like, torch.uint8)
        if self._bits == 8:
            digits.copy_(words)
        else:
            halves = digits.view(-1, 2, BLOCK // 2)
            packed = words.view(-1, BLOCK // 2)
            halves[:, 0].copy_(packed).bitwise_and_(15)
            halves[:, 1].copy_(packed).bitwise_right_shift_(4)
        return digits[: span.stop - span.start]
