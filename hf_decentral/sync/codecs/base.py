"""The Codec interface: lossy compression of a vector into a message whose size is known in advance."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from math import frexp

import torch
from torch import Tensor

Span = tuple[int, tuple[int, ...]]
"""A parameter's offset in its bucket, and its shape."""

ALIGN_BYTES = 16  # every message is a multiple of it, so that rows of messages may be viewed in any dtype
CHUNK = 1 << 17  # elements; half a megabyte of float32 stays in a processor's second-level cache


class Codec(ABC):
    """Base class of lossy vector compressors.

    The averaging method handles the compression error: it keeps it and sends it later (error feedback). That
    needs a codec whose error is smaller than its input; see :meth:`contraction`.

    Attributes:
        spreads: whether NaN and infinity reach the receiver. If True they arrive as NaN, and nearby elements
            may too; use that for parameters, where a zero would hide the fault. If False they are sent as
            zero and nearby elements stay intact; use that for parameter differences.
    """

    spreads = False

    def __init__(self) -> None:
        self._scratch: dict[tuple[int, int, str, torch.device, torch.dtype], Tensor] = {}

    def fit(self, layout: Sequence[Span]) -> Codec:
        """Return a codec adapted to the offsets and shapes of the parameters in a flat bucket; ``self`` if
        they do not matter.
        """
        return self

    @abstractmethod
    def size(self, numel: int) -> int:
        """Return the size in bytes of the compressed message for a vector of ``numel`` elements."""

    @abstractmethod
    def contraction(self, numel: int) -> float:
        """Return the share ``delta`` of a vector's squared norm that the compression ``C`` is sure to
        preserve: ``||x - C(x)||^2 <= (1 - delta) ||x||^2`` for any ``x`` of ``numel`` elements.

        For a random codec this holds in expectation over the random seed (Karimireddy et al. 2019, arXiv
        1901.09847).
        """

    @abstractmethod
    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Compress ``x`` into the message ``code``.

        Args:
            x: ``[P]``, float32 or float64.
            code: ``[size(P)]`` bytes (uint8), overwritten.
            tick: the number of earlier messages; random codecs use it as their seed.
        """

    @abstractmethod
    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Decode the message ``code``, and add ``weight`` times the result to ``out`` in place.

        Args:
            out: ``[P]``, float32 or float64.
            code: ``[size(P)]`` bytes, as :meth:`encode` wrote them.
            weight: the factor by which the decoded values are multiplied.
        """

    def against(self, own: Tensor, row: int) -> Codec:
        """Return the codec with which one worker decodes its neighbours' messages. Override it if decoding is
        relative to the worker's own message; the default returns ``self``.

        Args:
            own: the message ``[size(P)]`` that this worker sent in the same round.
            row: the index of the worker among those of this process.
        """
        return self

    def _zero_non_finite(self, x: Tensor) -> Tensor:
        """Zero the elements that are not finite, in place, unless this codec propagates them."""
        return x if self.spreads else zero_non_finite_(x)

    def _get_scratch(self, name: str, numel: int, like: Tensor, dtype: torch.dtype) -> Tensor:
        """Return a reusable scratch tensor, one per thread and stream, since those may run concurrently."""
        stream = torch.cuda.current_stream(like.device).cuda_stream if like.is_cuda else 0
        key = (threading.get_ident(), stream, name, like.device, dtype)
        buffer = self._scratch.get(key)
        if buffer is None or buffer.numel() < numel:
            buffer = self._scratch[key] = torch.empty(numel, dtype=dtype, device=like.device)
        return buffer[:numel]


SMALL_BUCKET_BYTES = 4096
"""Below this many bytes of parameters, padding alone can make a message larger than its input."""


def round_up_to_alignment(size: int) -> int:
    """Round a size up to a multiple of :data:`ALIGN_BYTES`."""
    return -(-size // ALIGN_BYTES) * ALIGN_BYTES


def iter_cache_sized_slices(x: Tensor) -> Iterator[slice]:
    """Yield slices that split a vector into pieces that fit the CPU's cache; on an accelerator, yield a
    single slice.
    """
    step = CHUNK if x.device.type == "cpu" else max(1, x.numel())
    for begin in range(0, x.numel(), step):
        yield slice(begin, min(begin + step, x.numel()))


def add_scaled_without_fma_(out: Tensor, values: Tensor, weight: float) -> None:
    """Add ``weight * values`` to ``out`` without a fused multiply-add, so that every processor rounds alike;
    ``values`` may be overwritten.
    """
    if abs(frexp(weight)[0]) == 0.5:  # a power of two: the product is exact, fused or not
        out.add_(values, alpha=weight)
    else:
        out.add_(values.mul_(weight))


def zero_non_finite_(x: Tensor) -> Tensor:
    """Replace elements that are not finite by zero, in place."""
    return x.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
