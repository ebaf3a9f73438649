"""Keep DDP's own small collectives from adding round trips to a step. Their results stay the same.

Outside any communication hook, DDP broadcasts buffers before forward. With ``find_unused_parameters``, the
Trainer's default, it also sums a map of the used parameters on a ring, after the last bucket.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Any

import torch
from torch import Tensor
from torch._compile import _disable_dynamo
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.replicas.ddp import comm_hook
from hf_decentral.sync.transport.collectives import CollectivePipeline, Steps, UncountedRequest
from hf_decentral.sync.transport.link import tags
from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.sync.transport.link.core import Link, find_gloo_backend
from hf_decentral.sync.transport.routes import get_staged_backend
from hf_decentral.sync.transport.staged import ProcessGroup, make_completed_work

_SMALL_BYTES = 1 << 16  # up to which latency matters more than a copy for each worker
_first_tags = tags.iter_first_model_tags(tags.DDP_BUFFERS)


class UsedParametersGroup(ProcessGroup):  # type: ignore[misc]
    """Stands in for the group of DDP's reducer, and sends the map of used parameters with the last chunks."""

    def __init__(self, model: DistributedDataParallel, pipeline: CollectivePipeline) -> None:
        super().__init__(model.process_group.rank(), model.process_group.size())
        self._model = weakref.ref(model)
        self._group = model.process_group
        self._pipeline = pipeline
        self._finish: Callable[[], None] | None = None
        model.reducer._update_process_group(self)

    def call_once_map_is_sent(self, finish: Callable[[], None]) -> None:
        """Postpone the last bucket's wait for the pipeline until DDP has handed over its map."""
        model = self._model()
        # Both run the hook without that map, and under join() finished workers sum it on the real group.
        if model is None or model.static_graph or model._join_config.enable:
            return finish()
        if any(hook is not comm_hook for hook, _ in model._comm_hooks):
            return finish()  # a script's own hook may wait for the bucket
        self._finish = finish
        return Variable._execution_engine.queue_callback(self._run_postponed)  # if DDP got another group

    def _run_postponed(self) -> None:
        finish = self._finish
        self._finish = None
        if finish is not None:
            finish()

    @_disable_dynamo
    def allreduce(self, tensors: list[Tensor], opts: Any) -> Any:
        """Mark in the map what any worker has used."""
        if self._finish is None:
            return self._group.allreduce(tensors, opts)
        # As one more gradient: all that are in flight together must take the same hops.
        used = tensors[0].float()
        reducer = QuantizedReducer({"": used.shape}, None, self._pipeline.position, used.device)
        for chunk in reducer.chunks:
            collectives = reducer.iter_all_reduce_collectives(chunk, {"": used})
            self._pipeline.submit(_leave_uncounted(collectives), used)
        self._run_postponed()
        tensors[0].copy_(used > 0)
        return make_completed_work()

    def broadcast(self, tensors: list[Tensor], opts: Any) -> Any:
        """Broadcast on the real group."""
        return self._group.broadcast(tensors, opts)


def _leave_uncounted(collectives: Steps) -> Steps:
    with suppress(StopIteration):
        request = next(collectives)
        while True:
            request = collectives.send((yield UncountedRequest(*request)))


def broadcast_buffers_early(model: DistributedDataParallel) -> None:
    """Make worker 0 send a model's small buffers in one message, whose receive is posted a step ahead."""
    # NCCL needs no notice from the receiver. The Python reducer compiles the broadcast into its graph.
    uses_gloo = model.device_type == "cpu" or get_staged_backend()
    if uses_gloo and not model._use_python_reducer and (gloo := find_gloo_backend(model.process_group)):
        channel = Channel(Link(gloo, gloo.options._timeout), next(_first_tags))
        vars(model)["_distributed_broadcast_coalesced"] = _BufferBroadcast(model, channel)


class _BufferBroadcast:
    def __init__(self, model: DistributedDataParallel, channel: Channel) -> None:
        self._model = weakref.ref(model)
        self._group = model.process_group
        self._channel = channel
        self._original: Callable[..., None] = type(model)._distributed_broadcast_coalesced

    @_disable_dynamo
    def __call__(self, tensors: list[Tensor], buffer_size: int, authoritative_rank: int = 0) -> None:
        model = self._model()
        is_usual = model is not None and model.process_group is self._group and authoritative_rank == 0
        is_dense = all(
            type(x) is Tensor and x.layout is torch.strided and not x.is_quantized for x in tensors
        )
        if is_usual and is_dense and 0 < sum(x.nbytes for x in tensors) < _SMALL_BYTES:
            # The widest first, so that each is aligned.
            self._broadcast(sorted((x for x in tensors if x.numel()), key=lambda x: -x.itemsize))
        else:
            self._original(model, tensors, buffer_size, authoritative_rank)

    @torch.no_grad()
    def _broadcast(self, tensors: list[Tensor]) -> None:
        sizes = [x.nbytes for x in tensors]
        is_root = self._group.rank() == 0
        flat = torch.empty(sum(sizes), dtype=torch.uint8, device=tensors[0].device if is_root else "cpu")
        if not is_root:
            self._channel.start(receives=[(0, flat)], recurs=True).wait()
            flat = flat.to(tensors[0].device)
        for tensor, part in zip(tensors, torch.split(flat, sizes), strict=True):
            view = part.view(tensor.dtype).view(tensor.shape)
            target, source = (view, tensor) if is_root else (tensor, view)
            target.copy_(source)
        if is_root:
            self._channel.start(sends=product(self._channel.link.peers, [flat.cpu()])).wait()

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self._original, self._model())  # a copy of the model gets torch's own method
