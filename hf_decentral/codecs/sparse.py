"""Few of the numbers: the largest, or some that the number of the message decides."""

from __future__ import annotations

import math
import random

import torch
from torch import Tensor

from hf_decentral.codecs.base import Codec, align_bytes, finite_
from hf_decentral.errors import out_of_range


class _Few(Codec):
    """Sends a share of the numbers, at least one of them."""

    def __init__(self, fraction: float) -> None:
        super().__init__()
        if not 0 < fraction <= 1:
            advice = "0.01 sends one number in a hundred"
            raise out_of_range("fraction", fraction, "more than 0 and at most 1", advice)
        self._fraction = fraction

    def contraction(self, numel: int) -> float:
        """The largest hold at least their share of the square, random ones just that in the mean."""
        return sent_count(self._fraction, numel) / max(1, numel)


class TopK(_Few):
    """The numbers of largest modulus, with their places (Aji and Heafield 2017, arXiv 1704.05021)."""

    def size(self, numel: int) -> int:
        """Four bytes for a place and four for a number."""
        return align_bytes(8 * sent_count(self._fraction, numel))

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """See :meth:`Codec.encode`."""
        places, values = self._parts(code, x.numel())
        modulus = finite_(torch.abs(x, out=self._room("modulus", x.numel(), x, x.dtype)))
        largest = torch.topk(modulus, len(places), sorted=False).indices
        places.copy_(largest)
        values.copy_(finite_(x[largest]))

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """See :meth:`Codec.add_`."""
        places, values = self._parts(code, out.numel())
        return out.index_add_(0, places, values.to(out.dtype), alpha=weight)

    def _parts(self, code: Tensor, numel: int) -> tuple[Tensor, Tensor]:
        k = sent_count(self._fraction, numel)
        return code[: 4 * k].view(torch.int32), code[4 * k : 8 * k].view(torch.float32)


class RandomK(_Few):
    """A run of numbers that begins at a random place and goes on at the beginning.

    Every number is in it with probability ``fraction``, as in random-k (Stich et al. 2018, arXiv 1809.07599);
    a run needs no list of places and is read straight out of memory. The message begins with the place.
    """

    def size(self, numel: int) -> int:
        """Eight bytes for the place and four for a number."""
        return align_bytes(8 + 4 * sent_count(self._fraction, numel)) if numel else 0

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """See :meth:`Codec.encode`."""
        if not x.numel():
            return
        place = random.Random(tick).randrange(x.numel())
        code[:8].view(torch.int64).fill_(place)
        first, rest = self._runs(x, place)
        values = self._values(code, x.numel())
        values[: len(first)].copy_(first)
        values[len(first) :].copy_(rest)
        finite_(values)

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """See :meth:`Codec.add_`."""
        if not out.numel():
            return out
        values = self._values(code, out.numel())
        place = code[:8].view(torch.int64)
        if out.is_cuda:  # the host shall not wait for the place
            run = torch.arange(len(values), device=out.device).add_(place).remainder_(out.numel())
            return out.index_add_(0, run, values.to(out.dtype), alpha=weight)
        first, rest = self._runs(out, int(place))
        first.add_(values[: len(first)].to(out.dtype), alpha=weight)
        rest.add_(values[len(first) :].to(out.dtype), alpha=weight)
        return out

    def _runs(self, x: Tensor, place: int) -> tuple[Tensor, Tensor]:
        end = place + sent_count(self._fraction, x.numel())
        return x[place:end], x[: max(0, end - x.numel())]

    def _values(self, code: Tensor, numel: int) -> Tensor:
        return code[8 : 8 + 4 * sent_count(self._fraction, numel)].view(torch.float32)


def sent_count(fraction: float, numel: int) -> int:
    """How many of ``numel`` numbers travel."""
    return min(numel, max(1, math.ceil(fraction * numel)))
