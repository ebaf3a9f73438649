"""Keep DDP's reducer in step on workers whose passes differ."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import Tensor, nn
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.sync.allreduce.reducer.owners import find_synchronizer
from hf_decentral.sync.allreduce.reducer.wrapper import TransparentWrapper
from hf_decentral.trainer.heads import unwrap_to_head


def _find_ddp_wrappers(models: Sequence[nn.Module]) -> list[DistributedDataParallel]:
    return [m for model in models for m in unwrap_to_head(model) if isinstance(m, DistributedDataParallel)]


@contextmanager
def fill_skipped_gradients(loss: Tensor, models: Sequence[nn.Module]) -> Iterator[None]:
    """End the backward pass of ``loss`` with a zero gradient for each parameter that torch's reducer awaits.

    A part of a micro-batch may skip a branch that the whole takes. A zero term in the loss would not do:
    under reentrant checkpointing, DDP would get those gradients twice.
    """
    wrappers = _find_ddp_wrappers(models)
    expected = [
        [param for param in wrapper._module_parameters if param.requires_grad]
        for wrapper in wrappers
        if not wrapper.find_unused_parameters and not find_synchronizer(wrapper)
    ]
    reached: set[int] = set()

    def record(key: int, gradient: Tensor) -> None:
        reached.add(key)

    def fill() -> None:
        for params in expected:
            skipped = [param for param in params if id(param) not in reached]
            # Of several models, a loss need not involve each.
            if skipped and (len(wrappers) == 1 or len(skipped) < len(params)):
                torch.autograd.backward(skipped, [p.new_zeros(()).expand_as(p) for p in skipped])

    with ExitStack() as hooks:
        for params in expected:
            for param in params:
                hooks.enter_context(param.register_hook(partial(record, id(param))))
        queue = Variable._execution_engine.queue_callback
        hooks.enter_context(loss.register_hook(lambda _: queue(fill)))  # type: ignore[no-untyped-call]
        yield


def broadcast_buffers(models: Sequence[nn.Module]) -> None:
    """Begin a step for the wrappers whose forward passes do not communicate. Collective."""
    for model in models:
        if isinstance(model, TransparentWrapper):
            model.broadcast_buffers_of_step()


def announce_last_pass(models: Sequence[nn.Module]) -> None:
    """Have the next backward pass average the gradients, even if this worker has skipped the model."""
    if len(models) == 1 and (synchronizer := find_synchronizer(models[0])):
        synchronizer.expect_all_workers()


def forget_interrupted_pass(models: Sequence[nn.Module]) -> None:
    """Give DDP one state on all workers, of which some have run the forward pass that synchronizes."""
    for wrapper in _find_ddp_wrappers(models):
        wrapper.reducer._reset_state()
        wrapper.require_forward_param_sync = True
        if synchronizer := find_synchronizer(wrapper):
            synchronizer.forget_forward()
