"""Send DDP's buckets by torch's own All-Reduce while ``auto`` does not quantize them."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import torch
from torch import Tensor

from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.allreduce.reducer.buckets import start_plain_mean
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.replicas.ddp import average_bucket

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.low_bit_rule import RunConditions
    from hf_decentral.sync.replicas.torch_hooks import TorchHook


class _Traffic(Protocol):
    ring_bytes: float

    def time_wait(self) -> AbstractContextManager[None]: ...


class AutoFormatHook:
    """Passes buckets to a reducer, or averages them on torch's ring.

    In ``plain`` it takes the ring or the script's hook, so that the run has the stock job's bits. In ``bf16``
    it takes the ring between near hosts: that copies less than the reducer, but each bucket waits for several
    round trips.

    Args:
        group: the ring's; None if the link needs the reducer's several connections.
        itemsize: that of the gradients.
    """

    def __init__(
        self,
        reducer: QuantizedAllReduce,
        group: Any,
        itemsize: int,
        has_low_latency: bool,
        traffic: _Traffic,
    ) -> None:
        self._reducer = reducer
        self._group = group
        self._itemsize = itemsize
        self._script_hook: TorchHook | None = None
        self._ring_formats: set[str] = set()
        if group is not None:
            self._ring_formats = {PLAIN, "bf16"} if has_low_latency else {PLAIN}
        self._traffic = weakref.ref(traffic)
        self._means: list[torch.futures.Future[Tensor]] = []

    def compete_with(self, hook: TorchHook) -> None:
        """Let a script's hook send ``plain``, so that another format must be faster than it."""
        self._script_hook = hook
        self._ring_formats.add(PLAIN)
        mean = self._reducer._mean
        shapes = list(mean.shapes.values())
        mean.get_conditions = partial(_add_script_hook, mean.get_conditions, hook, shapes, self._itemsize)

    def __call__(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Start averaging a bucket, and return a future for the result."""
        mean = self._reducer._mean
        if bucket.index() == 0:
            self._means = []
            if mean.needs_first_format:
                mean.choose_first_format(bucket.buffer())
        if mean.averaging not in self._ring_formats:
            return self._reducer.reduce(bucket)

        mean.flush_into(partial(self._reducer.split_bucket, bucket))
        traffic = self._traffic()
        time_wait = traffic.time_wait if traffic else nullcontext
        if mean.overlaps:
            future, nbytes = self._start_mean(bucket)
        else:
            with time_wait():
                future, nbytes = self._start_mean(bucket)
                future.wait()
        if traffic:
            traffic.ring_bytes += nbytes

        self._means.append(future)
        if bucket.is_last():
            futures = self._means
            self._means = []
            # The reducer would wait right after this hook. Here, the wait falls into the step that caused it.
            with time_wait():
                means = [own.wait() for own in futures]
            mean.finish_flushed_step(means[-1])
        return future

    def _start_mean(self, bucket: Any) -> tuple[torch.futures.Future[Tensor], float]:
        """Return the future of a bucket's mean on the ring, and its bytes."""
        gradients = bucket.buffer()
        if self._reducer._mean.averaging != PLAIN:
            nbytes = gradients.numel() * torch.bfloat16.itemsize
            return average_bucket(self._group, bucket, torch.bfloat16), nbytes
        if self._script_hook:
            shapes = [param.shape for param in bucket.parameters()]
            return self._script_hook(bucket), self._script_hook.estimate_bytes(
                shapes, gradients.itemsize, steps=1
            )
        return start_plain_mean(bucket, self._group).then(lambda summed: summed.value()[0]), gradients.nbytes


def _add_script_hook(
    get_conditions: Callable[[], RunConditions],
    hook: TorchHook,
    shapes: Sequence[Sequence[int]],
    itemsize: int,
) -> RunConditions:
    conditions = get_conditions()
    nbytes = hook.estimate_bytes(shapes, itemsize, conditions.planned_steps)
    return conditions._replace(plain_itemsize=nbytes / sum(map(math.prod, shapes)), script_hook=hook.name)
