"""Send an unquantized format that ``auto`` has chosen by torch's own All-Reduce, where latency is low."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.codecs.gradients.formats import is_quantized


class ChosenFormatHook:
    """Passes buckets to a reducer, or to torch's hooks once ``auto`` has chosen plain or bf16 for near hosts.

    Torch's ring copies less than the reducer, but each bucket waits for several round trips.
    """

    def __init__(
        self,
        reducer: QuantizedAllReduce,
        run_ring: Callable[[str, Any], torch.futures.Future[Tensor]],
        count_bytes: Callable[[int], None],
    ) -> None:
        self._reducer = reducer
        self._run_ring = run_ring
        self._count_bytes = weakref.WeakMethod(count_bytes)

    def __call__(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Start averaging a bucket, and return a future for the result."""
        mean = self._reducer._mean
        buffer = bucket.buffer()
        if is_quantized(mean.averaging):
            return self._reducer.reduce(bucket)
        mean.flush_into(buffer, self._reducer.get_gradient_sizes(bucket).items())
        if count_bytes := self._count_bytes():
            count_bytes(buffer.numel() * (torch.bfloat16 if mean.averaging == "bf16" else buffer).itemsize)
        return self._run_ring(mean.averaging, bucket)
