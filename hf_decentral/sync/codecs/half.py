"""Codecs that send half precision, while the weights keep their own dtype."""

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


class Half(Codec):
    """Casts each element to a 16-bit float.

    Args:
        dtype: ``torch.bfloat16`` or ``torch.float16``. Values beyond the dtype's range are clamped.
    """

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        self._dtype = dtype
        self._largest = torch.finfo(dtype).max

    def size(self, numel: int) -> int:
        """Return the message size in bytes: two per element, rounded up for alignment."""
        return round_up_to_alignment(2 * numel)

    def contraction(self, numel: int) -> float:
        """Return the worst-case share of the input's squared norm that survives the cast to 16 bits, for
        values within the dtype's range.
        """
        return 1.0 - (torch.finfo(self._dtype).eps / 2) ** 2

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Clamp ``x`` to the 16-bit dtype's range, and write it in that dtype to the message buffer
        ``code``.
        """
        half = code[: 2 * x.numel()].view(self._dtype)
        for span in iter_cache_sized_slices(x):
            buffer = self._get_scratch("x", span.stop - span.start, x, x.dtype).copy_(x[span])
            half[span].copy_(self._zero_non_finite(buffer).clamp_(-self._largest, self._largest))

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Add ``weight`` times the message's values to ``out``."""
        half = code[: 2 * out.numel()].view(self._dtype)
        for span in iter_cache_sized_slices(out):
            buffer = self._get_scratch("out", span.stop - span.start, out, out.dtype)
            add_scaled_without_fma_(out[span], buffer.copy_(half[span]), weight)
        return out


bf16 = partial(Half, torch.bfloat16)
fp16 = partial(Half, torch.float16)
