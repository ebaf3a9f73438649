"""Sparsifying codecs: top-k and random-k."""

from __future__ import annotations

import math
import random

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.sync.codecs.base import Codec, round_up_to_alignment, zero_non_finite_


class _Sparsifier(Codec):
    """Base class of codecs that send a fraction of the elements, and at least one."""

    def __init__(self, fraction: float) -> None:
        super().__init__()
        if not 0 < fraction <= 1:
            advice = "0.01 sends one element in a hundred"
            raise out_of_range_error("fraction", fraction, "more than 0 and at most 1", advice)
        self._fraction = fraction

    def contraction(self, numel: int) -> float:
        """Return the share of the input's squared norm that survives compression, which is the fraction of
        elements sent: a lower bound for top-k, and the expectation for random-k.
        """
        return count_selected_elements(self._fraction, numel) / max(1, numel)


class TopK(_Sparsifier):
    """Sends the largest elements by magnitude, with indices (Aji and Heafield 2017, arXiv 1704.05021)."""

    def size(self, numel: int) -> int:
        """Return the message size in bytes: four for the index and four for the value of each selected
        element.
        """
        return round_up_to_alignment(8 * count_selected_elements(self._fraction, numel))

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Write the indices and values of the largest elements of ``x`` to the message ``code``."""
        indices, values = self._split_message(code, x.numel())
        magnitudes = zero_non_finite_(
            torch.abs(x, out=self._get_scratch("magnitudes", x.numel(), x, x.dtype))
        )
        largest = torch.topk(magnitudes, len(indices), sorted=False).indices
        indices.copy_(largest)
        values.copy_(zero_non_finite_(x[largest]))

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Add ``weight`` times the sparse values in the message ``code`` to ``out``, at their indices."""
        indices, values = self._split_message(code, out.numel())
        return out.index_add_(0, indices, values.to(out.dtype), alpha=weight)

    def _split_message(self, message: Tensor, numel: int) -> tuple[Tensor, Tensor]:
        k = count_selected_elements(self._fraction, numel)
        return message[: 4 * k].view(torch.int32), message[4 * k : 8 * k].view(torch.float32)


class RandomK(_Sparsifier):
    """Sends a contiguous slice that starts at a random index and wraps around.

    Every element is in it with probability ``fraction``, as in random-k (Stich et al. 2018, arXiv
    1809.07599), but a slice needs no list of indices and no gather. The message begins with the start index.
    """

    def size(self, numel: int) -> int:
        """Return the message size in bytes: eight for the start index, and four for each selected value."""
        return round_up_to_alignment(8 + 4 * count_selected_elements(self._fraction, numel)) if numel else 0

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Write a random slice of ``x`` and its start index to the message ``code``; ``tick`` is the random
        seed.
        """
        if not x.numel():
            return
        start = random.Random(tick).randrange(x.numel())
        code[:8].view(torch.int64).fill_(start)
        first, rest = self._slice_with_wraparound(x, start)
        values = self._view_message_values(code, x.numel())
        values[: len(first)].copy_(first)
        values[len(first) :].copy_(rest)
        zero_non_finite_(values)

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Add ``weight`` times the values in the message ``code`` to the slice of ``out`` that they were
        taken from.
        """
        if not out.numel():
            return out
        values = self._view_message_values(code, out.numel())
        start = code[:8].view(torch.int64)
        if out.is_cuda:  # reading the start index would synchronize with the GPU
            run = torch.arange(len(values), device=out.device).add_(start).remainder_(out.numel())
            return out.index_add_(0, run, values.to(out.dtype), alpha=weight)
        first, rest = self._slice_with_wraparound(out, int(start))
        first.add_(values[: len(first)].to(out.dtype), alpha=weight)
        rest.add_(values[len(first) :].to(out.dtype), alpha=weight)
        return out

    def _slice_with_wraparound(self, x: Tensor, start: int) -> tuple[Tensor, Tensor]:
        end = start + count_selected_elements(self._fraction, x.numel())
        return x[start:end], x[: max(0, end - x.numel())]

    def _view_message_values(self, message: Tensor, numel: int) -> Tensor:
        return message[8 : 8 + 4 * count_selected_elements(self._fraction, numel)].view(torch.float32)


def count_selected_elements(fraction: float, numel: int) -> int:
    """Return how many of ``numel`` elements are sent: the fraction rounded up, and at least one."""
    return min(numel, max(1, math.ceil(fraction * numel)))
