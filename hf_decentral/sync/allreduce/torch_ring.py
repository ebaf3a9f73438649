"""Send DDP's buckets by torch's own All-Reduce while ``auto`` does not quantize them."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.allreduce.reducer.buckets import start_plain_mean
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.replicas.ddp import average_bucket

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.choice import RunConditions
    from hf_decentral.sync.replicas.torch_hooks import TorchHook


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
        count_bytes: Callable[[float], None],
    ) -> None:
        self._reducer = reducer
        self._group = group
        self._itemsize = itemsize
        self._script_hook: TorchHook | None = None
        self._ring_formats: set[str] = set()
        if group is not None:
            self._ring_formats = {PLAIN, "bf16"} if has_low_latency else {PLAIN}
        self._count_bytes = weakref.WeakMethod(count_bytes)
        self._means: list[torch.futures.Future[Tensor]] = []

    def compete_with(self, hook: TorchHook) -> None:
        """Let a script's hook send ``plain``, so that another format must be faster than it."""
        self._script_hook = hook
        self._ring_formats.add(PLAIN)
        mean = self._reducer._mean
        shapes = list(mean._shapes.values())
        mean.get_conditions = partial(_add_script_hook, mean.get_conditions, hook, shapes, self._itemsize)

    def __call__(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Start averaging a bucket, and return a future for the result."""
        mean = self._reducer._mean
        if bucket.index() == 0:
            self._means = []
            if mean.needs_first_format:
                mean.choose_first_format(bucket.buffer())
        if mean.sent_format not in self._ring_formats:
            return self._reducer.reduce(bucket)

        mean.flush_into(partial(self._reducer.split_bucket, bucket))
        if mean.sent_format == PLAIN and self._script_hook:
            shapes = [param.shape for param in bucket.parameters()]
            nbytes = self._script_hook.estimate_bytes(shapes, bucket.buffer().itemsize, steps=1)
            future = self._script_hook(bucket)
        elif mean.sent_format == PLAIN:
            future = start_plain_mean(bucket, self._group).then(lambda summed: summed.value()[0])
            nbytes = bucket.buffer().nbytes
        else:
            future = average_bucket(self._group, bucket, torch.bfloat16)
            nbytes = bucket.buffer().numel() * torch.bfloat16.itemsize
        if count_bytes := self._count_bytes():
            count_bytes(nbytes)

        self._means.append(future)
        if bucket.is_last():
            means = self._means
            self._means = []
            mean.finish_flushed_step(means)
        return future


def _add_script_hook(
    get_conditions: Callable[[], RunConditions],
    hook: TorchHook,
    shapes: Sequence[Sequence[int]],
    itemsize: int,
) -> RunConditions:
    conditions = get_conditions()
    nbytes = hook.estimate_bytes(shapes, itemsize, conditions.planned_steps)
    return conditions._replace(
        stock_itemsize=nbytes / sum(map(math.prod, shapes)),
        script_hook=hook.name,
        ring_latency=conditions.ring_latency or 0.0,
    )
