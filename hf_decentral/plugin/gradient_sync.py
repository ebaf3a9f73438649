"""Connect one Accelerator's models and optimizers to the synchronizers of ``gradients/``."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from datetime import timedelta
from functools import partial
from typing import Any

from accelerate import Accelerator
from accelerate.utils import DistributedDataParallelKwargs, DynamoBackend
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral.config.settings import Settings
from hf_decentral.gradients.averager import make_update_in_backward_error
from hf_decentral.gradients.sharded import ShardedUsageCheck
from hf_decentral.gradients.synchronizer import GradientSynchronizer
from hf_decentral.gradients.wrapper import TransparentWrapper, attach_synchronizer, find_synchronizer
from hf_decentral.handlers.all_reduce import AllReduceHandler
from hf_decentral.handlers.base import SyncHandler
from hf_decentral.plugin.outside_weights import (
    OutsideWeights,
    make_outside_weights_error,
    select_outside_weights,
)
from hf_decentral.transport import messages
from hf_decentral.transport.groups import create_ring_group
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import Overlay, temporarily_set_attributes
from hf_decentral.workers.parameters import get_params
from hf_decentral.workers.step_listeners import add_step_listener

_Method = Callable[..., Any]
_WRAPPED = ("prepare", "prepare_model", "backward", "unscale_gradients", "free_memory")


class GradientSyncPatches:
    """Gives each model that an Accelerator wraps in DDP a synchronizer, and is its ``Run``.

    Each wrapper is named after the method that it wraps, and takes that method as its first argument.
    """

    def __init__(self, accelerator: Accelerator, handler: SyncHandler, settings: Settings) -> None:
        # Weak, since a wrapper that the script keeps must not keep the Accelerator's other objects alive.
        self._accelerator = weakref.proxy(accelerator)
        self._handler, self._settings = handler, settings
        self._shares_batch = settings.same_batch and not settings.has_one_worker(accelerator.num_processes)
        self._forget_models()
        for name in _WRAPPED:
            setattr(accelerator, name, partial(getattr(self, f"_{name}"), getattr(accelerator, name)))
        add_step_listener(self)

    def _forget_models(self) -> None:
        self._wrappers: list[weakref.ref[DistributedDataParallel]] = []
        self._outside = OutsideWeights(self._handler, self._shares_batch)
        self._sharded_usage = ShardedUsageCheck()

    def _list_synchronizers(self) -> list[GradientSynchronizer]:
        wrappers = [ref() for ref in self._wrappers] if self._handler.config.workers > 1 else []
        return [found for model in wrappers if model is not None and (found := find_synchronizer(model))]

    # ---- the Accelerator's methods ----

    def _prepare(self, original: _Method, *args: Any, **kwargs: Any) -> Any:
        models = [item for item in (*args, *self._accelerator._models) if isinstance(item, nn.Module)]
        optimized = [p for item in args if isinstance(item, Optimizer) for p in get_params(item)]
        outside = select_outside_weights(optimized, models) if self._shares_batch else {}
        if outside and self._accelerator.is_fsdp2:
            raise make_outside_weights_error(outside)
        prepared = original(*args, **kwargs)
        if outside and self._can_average_outside_weights():
            self._outside.broadcast(outside)
        return prepared

    def _prepare_model(self, original: _Method, *args: Any, **kwargs: Any) -> Any:
        accelerator = self._accelerator
        options = accelerator.ddp_handler or DistributedDataParallelKwargs()
        is_compiled = accelerator.state.dynamo_plugin.backend != DynamoBackend.NO

        def set_up(model: DistributedDataParallel) -> None:
            attach_synchronizer(model, self)
            if self._list_synchronizers() and (synchronizer := find_synchronizer(model)):
                # Workers that use different parameters may send two models' buckets in different orders.
                synchronizer.averager.group = create_ring_group(model, self._handler.config.comm_timeout)
            options.register_comm_hook(model)
            self._wrappers.append(weakref.ref(model))
            # Alone, a compiled model is wrapped too.
            if self._settings.same_batch and find_synchronizer(model) and not is_compiled:
                model.__class__ = TransparentWrapper

        # Accelerate makes this call between wrapping a model and compiling it.
        with temporarily_set_attributes(accelerator, ddp_handler=Overlay(options, register_comm_hook=set_up)):
            return original(*args, **kwargs)

    @_disable_dynamo
    def _backward(self, original: _Method, loss: Tensor, **kwargs: Any) -> None:
        synchronizers = self._list_synchronizers()
        ends_step = self._accelerator.sync_gradients
        if self._shares_batch and self._accelerator.is_fsdp2:
            models = self._accelerator._models
            self._sharded_usage.check_pass(models, loss, ends_step, self._gather_from_sharing_processes)
        with self._outside.watch_training_pass(loss), ExitStack() as stack:
            for synchronizer in synchronizers:
                stack.enter_context(synchronizer.declare_backward(ends_step, len(synchronizers) == 1))
            original(loss, **kwargs)

    def _gather_from_sharing_processes(self, value: Any) -> list[Any]:
        """Gather from the processes that exchange gradients, which under gossip are those of one worker."""
        if not self._handler.replicas_differ:
            return self.gather(value)
        return messages.gather(value, self._accelerator.torch_device_mesh["dp_shard_cp"].get_group())

    @_disable_dynamo
    def _unscale_gradients(self, original: _Method, *args: Any, **kwargs: Any) -> None:
        """Average what is still local. Accelerate calls this before it clips."""
        for synchronizer in self._list_synchronizers():
            synchronizer.average_local_gradients()
        original(*args, **kwargs)

    def _free_memory(self, original: _Method, *objects: Any) -> Any:
        for synchronizer in self._list_synchronizers():
            synchronizer.bypasses_wrapper = False  # the model may get another wrapper
        self._forget_models()
        return original(*objects)

    # ---- optimizers ----

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Average the gradients that an optimizer is about to apply, if they are still local."""
        synchronizers = self._list_synchronizers()
        if adopted := self._outside.adopt_if_in_loss(optimizer):
            if not self._can_average_outside_weights():
                raise make_outside_weights_error(adopted)
            self._outside.broadcast(adopted)
            synchronizers[0].has_local_gradients = True
            synchronizers[0].average_local_gradients()
        known = self._outside.list_optimizers()
        for synchronizer in synchronizers:
            if synchronizer.may_have_local_gradients or synchronizer.is_in_backward:
                # Beside the run's optimizers, one worker may have another, as for test-time training.
                _average_before_step(synchronizer, optimizer, optimizer in known or not known)
            synchronizer.record_step()

    def _can_average_outside_weights(self) -> bool:
        return type(self._handler) is AllReduceHandler and bool(self._list_synchronizers())

    # ---- what synchronizers ask of their run ----

    @property
    def timeout(self) -> timedelta | None:
        """How long a worker waits for another; plain All-Reduce keeps the deadline of torch."""
        handler = self._handler
        return None if handler.uses_stock_all_reduce else timedelta(seconds=handler.config.comm_timeout)

    def gather(self, value: Any) -> list[Any]:
        """Return a value of each worker. Collective."""
        return self._handler.gather(value)

    def translate_errors(self) -> AbstractContextManager[None]:
        """Return a context in which a broken connection raises an error that names the worker."""
        return self._handler.translate_errors()

    def time_wait(self) -> AbstractContextManager[None]:
        """Return a context whose duration the report counts as waiting."""
        return self._handler.time_communication_wait()

    def averages_gradients(self, module: nn.Module) -> bool:
        """Return whether gradients are averaged in this step, which they are not while workers gossip."""
        return self._handler.averages_gradients_of(module)

    def list_optimized(self) -> list[Tensor]:
        """Return the parameters of the run's optimizers."""
        return self._outside.list_optimized()

    def find_outside_weights(self, module: nn.Module) -> dict[str, Tensor]:
        """Return the optimized weights that no wrapper has, if this is the model that averages them."""
        is_first = [synchronizer.module for synchronizer in self._list_synchronizers()[:1]] == [module]
        return self._outside.find_averaged() if is_first else {}

    def set_averaged_parameters(self, module: nn.Module, params: Mapping[str, Tensor]) -> None:
        """Prepare the model's communication hook for buckets of these parameters. Collective."""
        self._handler.set_averaged_parameters(module, params)


def _average_before_step(
    synchronizer: GradientSynchronizer, optimizer: Optimizer, is_on_all_workers: bool
) -> None:
    if set(get_params(optimizer)).isdisjoint(synchronizer.averager.parameters.list_trainable()):
        return
    if synchronizer.is_in_backward:
        raise make_update_in_backward_error()
    if is_on_all_workers and synchronizer.average_local_gradients():
        warn_once(
            "Some gradients were averaged only in optimizer.step(), so what read or clipped them before saw "
            "one worker's. Use accelerator.backward(), or clip with accelerator.clip_grad_norm_()."
        )
