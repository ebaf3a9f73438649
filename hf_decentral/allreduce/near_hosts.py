"""Send an unquantized format that ``auto`` has chosen by torch's own All-Reduce, where latency is low."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.allreduce.hooks import QuantizedAllReduce
from hf_decentral.codecs.gradients.formats import is_quantized
from hf_decentral.transport.groups import create_and_track_process_groups
from hf_decentral.transport.layout import get_staged_backend


def create_ring_group(model: DistributedDataParallel, comm_timeout: float) -> Any:
    """Return a group of all workers that, unlike the default one, has ``comm_timeout``. Collective."""
    timeout = timedelta(seconds=comm_timeout)
    create = partial(torch.distributed.new_group, timeout=timeout, backend=get_staged_backend())
    group = create_and_track_process_groups(create, owner=model)
    if model.device_type == "cuda":  # or NCCL would allocate its buffers during backward
        torch.distributed.all_reduce(torch.zeros(1, device=model.device), group=group)
    return group


class ChosenFormatHook:
    """Passes buckets to a reducer, or to torch's hooks once ``auto`` has chosen plain or bf16 for near hosts.

    Torch's ring copies less than the reducer, but each bucket waits for several round trips.
    """

    def __init__(
        self,
        reducer: QuantizedAllReduce,
        model: DistributedDataParallel,
        run_ring: Callable[[str, Any], torch.futures.Future[Tensor]],
        count_bytes: Callable[[int], None],
    ) -> None:
        self._reducer, self._run_ring, self._count_bytes = reducer, run_ring, weakref.WeakMethod(count_bytes)
        named = model.module.named_parameters()
        self._sizes = {id(p): (name, p.numel() * (2 if p.is_complex() else 1)) for name, p in named}

    def __call__(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Start averaging a bucket, and return a future for the result."""
        mean, buffer = self._reducer._mean, bucket.buffer()
        if is_quantized(mean.averaging):
            return self._reducer.reduce(bucket)
        mean.flush_into(buffer, (self._sizes[id(p)] for p in bucket.parameters()))
        if count_bytes := self._count_bytes():
            count_bytes(buffer.numel() * (torch.bfloat16 if mean.averaging == "bf16" else buffer).itemsize)
        return self._run_ring(mean.averaging, bucket)
