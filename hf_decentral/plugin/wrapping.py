"""Patch the methods of one Accelerator so that they call the plugin's handler."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils.operations import ConvertOutputsToFp32
from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.errors import CheckpointError, ParameterError
from hf_decentral.job.checkpoint.request import LoopResumeGuard
from hf_decentral.job.checkpoint.snapshot import clone_state_dict, get_full_state_dict
from hf_decentral.optimizers.conversion import convert_state_loaded_into_adam
from hf_decentral.plugin.backend import NodeBackend
from hf_decentral.plugin.lifecycle import RunLifecycle
from hf_decentral.sync.allreduce.reducer.owners import retire_synchronizers
from hf_decentral.sync.gossip.registry import find_gossip_handle, list_gossip_handles
from hf_decentral.sync.handlers.base import CurrentHandler
from hf_decentral.sync.replicas.listeners import add_step_listener
from hf_decentral.sync.replicas.parameters import count_trained_bytes, find_trained_models
from hf_decentral.sync.replicas.steps import is_nested_step
from hf_decentral.utils.combinations import GOSSIP, make_refusal
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import (
    AcceleratorLayer,
    Method,
    WrappedMethod,
    call_class_method,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)
from hf_decentral.utils.wrappers import unwrap_compiled

if TYPE_CHECKING:
    from hf_decentral.plugin.arrivals import Arrivals

CHECKPOINT_METHODS = "save_state", "load_state"


class BackwardAndReportPatches:
    """Notifies the handler and the report of an Accelerator's backward passes and the end of training."""

    _handler = CurrentHandler()

    def __init__(self, accelerator: Accelerator, lifecycle: RunLifecycle) -> None:
        self._accelerator = accelerator
        self._handler = lifecycle.handler
        self._lifecycle = lifecycle

    def install(self) -> None:
        """Wrap the Accelerator's methods. The Accelerator then keeps this object alive."""
        install_wrappers(self._accelerator, self._backward, self._free_memory, self._end_training)
        install_wrappers(self._accelerator, _call_no_sync_unwrapping_compiled)
        LoopResumeGuard(self._accelerator).install()

    @wraps_method(AcceleratorLayer.HANDLER, "backward")
    @_disable_dynamo
    def _backward(self, original: Method, loss: torch.Tensor, **kwargs: Any) -> None:
        if self._lifecycle.has_pending_checks:
            self._lifecycle.check_loop_before_backward(self._accelerator)
        self._handler.before_backward(loss, self._accelerator.scaler)
        with self._handler.backward_context(self._accelerator.sync_gradients):
            original(loss, **kwargs)

    @wraps_method(AcceleratorLayer.HANDLER, "free_memory")
    def _free_memory(self, original: Method, *objects: Any) -> Any:
        self._lifecycle.report.finish()
        self._handler.release_models_and_optimizers()
        return original(*objects)

    @wraps_method(AcceleratorLayer.HANDLER, "end_training")
    def _end_training(self, original: Method) -> None:
        # After an error the report is skipped, since it would wait for workers that may never answer.
        if sys.exc_info()[0] is not None:
            self._lifecycle.report.discard_statistics()
        self._lifecycle.report.finish()
        original()


@wraps_method(AcceleratorLayer.HANDLER, "no_sync")
def _call_no_sync_unwrapping_compiled(original: Method, model: nn.Module) -> Any:
    """Use DDP's ``no_sync()`` even after ``unwrap_model`` has hidden it from the compiled model."""
    return original(model if hasattr(model, "no_sync") else unwrap_compiled(model))


class PrepareAndSavePatches:
    """Patches one Accelerator's methods so that they synchronize the workers through the run's handler.

    Optimizers are registered with the handler at the end of ``prepare``, when models are on their device. One
    that was not prepared, but trains a prepared model, is registered at its first step.

    Args:
        lifecycle: starts the run at the first prepared model, and checks it.
        average_parameters: a function that replaces each worker's parameters by the mean of all workers.
        check_agreement: a function that raises unless all workers have the same settings.
        auto: the chooser for ``topology="auto"``; None for other topologies.
    """

    _handler = CurrentHandler()

    def __init__(
        self,
        accelerator: Accelerator,
        lifecycle: RunLifecycle,
        average_parameters: Callable[[], None],
        check_agreement: Callable[[], None],
        auto: Any,
        backend: NodeBackend,
    ) -> None:
        self._accelerator = accelerator
        self._handler = lifecycle.handler
        self._average_parameters = average_parameters
        self._check_workers_sync_alike = check_agreement
        self._topology_chooser = auto
        self._lifecycle = lifecycle
        self._backend = backend
        self._is_in_prepare = False  # prepare() calls prepare_model() and the like, and may call itself
        self._new_models: list[nn.Module] = []
        self._saves_average = True
        self._arrivals: Arrivals | None = None

    def install(self) -> None:
        """Wrap the Accelerator's methods. The Accelerator then keeps this object alive."""
        accelerator = self._accelerator
        install_wrappers(accelerator, self._prepare, self._prepare_model, self._prepare_optimizer)
        install_wrappers(accelerator, self._free_memory, self._end_training)
        if not self._backend.stock_sharding:
            install_wrappers(accelerator, self._get_state_dict, self._save_model)
        if self._handler.replicas_differ:
            self._install_for_gossip()

    def _install_for_gossip(self) -> None:
        from hf_decentral.plugin.arrivals import Arrivals  # only gossip needs it

        self._arrivals = Arrivals(self._handler)
        install_wrappers(self._accelerator, self._wait_for_everyone, _no_sync, self._join_uneven_inputs)
        add_step_listener(self)

    def follow_handler(self, auto: Any, models: Sequence[nn.Module]) -> None:
        """Register the prepared objects again, with the handler that the run has taken. Collective.

        Args:
            models: those that the earlier handler had.
        """
        self._topology_chooser = auto
        if self._arrivals is None:
            self._install_for_gossip()
        if not self._backend.sharding:  # a sharded model is known by its optimizer
            self._new_models = list(models)
        self._register_new_objects_with_handler()

    @wraps_method(AcceleratorLayer.PLUGIN, "prepare")
    def _prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        models = [item for item in args if isinstance(item, nn.Module)]
        self._lifecycle.report.announce_loop_batch(self._accelerator, args)
        if models:
            self._check_settings_and_start_run(nn.ModuleList(models))

        with temporarily_set_attributes(self, _is_in_prepare=True):
            result = self._backend.prepare(original, *args, **kwargs)

        self._register_new_objects_with_handler()
        if models:
            self._lifecycle.compare_machines_after_prepare(self._accelerator)
        else:
            self._lifecycle.publish_prepared(self._accelerator)
        return result

    def _check_settings_and_start_run(self, model: nn.Module) -> None:
        if not self._handler.state.has_trainer and not self._backend.stock_sharding:
            refuse_patched_checkpoint_methods(self._accelerator)
        for handle in list_gossip_handles():  # an earlier training may have swapped its mean into this model
            handle.restore_local_weights()
        if not self._handler.may_average_gradients:
            retire_synchronizers(model)  # or an earlier training's wrapper would average its gradients
        self._check_workers_sync_alike()
        self._lifecycle.start(model, self._accelerator.device, self._backend.stock_sharding)

    @wraps_method(AcceleratorLayer.PLUGIN, "prepare_optimizer")
    def _prepare_optimizer(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        prepared = original(*args, **kwargs)
        self._register_new_objects_with_handler()
        return prepared

    @wraps_method(AcceleratorLayer.PLUGIN, "prepare_model")
    def _prepare_model(
        self,
        original: Method,
        model: nn.Module,
        device_placement: bool | None = None,
        evaluation_mode: bool = False,
    ) -> Any:
        prepare = partial(self._prepare_without_double_autocast, original)
        if evaluation_mode:
            prepared = prepare(model, device_placement=device_placement, evaluation_mode=True)
        else:
            if not self._is_in_prepare:
                self._check_settings_and_start_run(model)
            prepared = self._backend.prepare_model(prepare, model, device_placement=device_placement)
            self._new_models.append(prepared)
            # Loops written for DDP call model.no_sync(), which a model without a DDP wrapper lacks.
            if not self._handler.uses_stock_all_reduce and not hasattr(prepared, "no_sync"):
                prepared.no_sync = nullcontext
        self._register_new_objects_with_handler()
        return prepared

    def _prepare_without_double_autocast(self, original: Method, model: nn.Module, **options: Any) -> Any:
        """Undo the autocast of an earlier ``prepare``, unless the script has wrapped ``forward`` since."""
        adds_autocast = self._accelerator.native_amp and not getattr(model, "_is_accelerate_prepared", False)
        if adds_autocast and isinstance(getattr(model.forward, "__wrapped__", None), ConvertOutputsToFp32):
            model.forward = getattr(model, "_original_forward", model.forward)
        return original(model, **options)

    def _register_new_objects_with_handler(self) -> None:
        """Register newly prepared models and optimizers with the synchronization handler. Collective."""
        if self._is_in_prepare:
            return
        for prepared in self._accelerator._optimizers:
            if self._register_optimizer_with_handler(prepared.optimizer) and prepared.scaler is not None:
                self._add_gradient_overflow_hook(prepared)
        self._lifecycle.report.announce_loop_optimizers(*self._handler.optimizers)

        new_models = self._new_models
        self._new_models = []
        for model in new_models:
            # If the model is compiled, the handler may already know the DDP wrapper inside it.
            if unwrap_compiled(model) not in map(unwrap_compiled, self._handler.models):
                self._handler.prepare_model(model)
        if self._arrivals is not None:
            self._arrivals.watch_loaders()

    def _register_optimizer_with_handler(self, optimizer: Optimizer) -> bool:
        """Register an optimizer with the synchronization handler; return True if this made it gossip."""
        if optimizer in self._handler.optimizers:
            return False
        previous_handle = find_gossip_handle(optimizer)
        models = self._accelerator._models
        self._handler.prepare_optimizer(optimizer, models)
        if find_gossip_handle(optimizer) is previous_handle:
            return False
        if self._topology_chooser is not None:
            others = [prepared.optimizer for prepared in self._accelerator._optimizers]
            max_param_bytes = max(map(count_trained_bytes, [optimizer, *others]))
            model = find_trained_models(optimizer, models)[0]
            self._topology_chooser.start_timing(optimizer, model, max_param_bytes)
        return True

    def _add_gradient_overflow_hook(self, prepared_optimizer: AcceleratedOptimizer) -> None:
        """Add a hook that sets the optimizer's ``step_was_skipped`` after a gradient overflow.

        It is set only if all workers skip the step together. Schedulers and step counters read the flag, and
        would otherwise get out of step between workers.
        """

        @_disable_dynamo
        def mark_skipped(optimizer: Optimizer, args: Any, kwargs: Any) -> None:
            handle = find_gossip_handle(optimizer)
            if handle is not None and handle.overflowed and self._handler.keeps_replicas_equal(optimizer):
                prepared_optimizer._accelerate_step_called = False

        prepared_optimizer.optimizer.register_step_pre_hook(mark_skipped)

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Register an optimizer that bypassed ``prepare()``, so that its steps are synchronized as in DDP."""
        convert_state_loaded_into_adam(optimizer)
        if find_gossip_handle(optimizer) is not None or is_nested_step():
            return
        if optimizer in self._handler.optimizers:
            return  # the script itself has turned off gossip for this optimizer
        if any(prepared.optimizer is optimizer for prepared in self._accelerator._optimizers):
            raise ParameterError(
                "an optimizer was prepared, but no prepared model has its parameters",
                "the optimizer gossips from prepare() on, and needs its model there",
                "pass both to one call: model, optimizer = accelerator.prepare(model, optimizer)",
            )
        models = find_trained_models(optimizer, self._accelerator._models)
        if models and self._handler.config.workers > 1:
            from hf_decentral.sync.gossip import consensus

            # The workers' weights differ only if a checkpoint was loaded. All then continue from their mean.
            consensus.average_diverged_tensors(nn.ModuleList(models), self._handler.messages.transport)
        self._register_optimizer_with_handler(optimizer)

    @wraps_method(AcceleratorLayer.PLUGIN, "free_memory")
    def _free_memory(self, original: Method, *objects: Any) -> Any:
        # Scripts often save the model right after free_memory(), so it must hold the averaged weights.
        self._average_parameters()
        if self._topology_chooser is not None:
            self._topology_chooser.reset()
        return original(*objects)

    @wraps_method(AcceleratorLayer.PLUGIN, "get_state_dict")
    def _get_state_dict(
        self, original: Method, model: nn.Module, unwrap: bool = True, average: bool | None = None
    ) -> Any:
        """Return the state dict, by default of the workers' mean, without torch.compile's prefixes.

        It is collective only for a sharded model.
        """
        accelerator = self._accelerator

        def read(model: nn.Module, unwrap: bool = True) -> Any:
            plain = accelerator.unwrap_model(model, keep_torch_compile=False) if unwrap else model
            return get_full_state_dict(plain, accelerator.is_local_main_process)

        def read_through_overrides() -> Any:
            if is_patched(accelerator, "get_state_dict"):
                # A patch calls Accelerate's own version, which is right only if the model is not sharded.
                if not self._backend.sharding:
                    plain = accelerator.unwrap_model(model, keep_torch_compile=False) if unwrap else model
                    return original(plain, unwrap)
                warn_once(
                    "A patch of Accelerator.get_state_dict() is not called for a model that each node "
                    "shards. If the script needs it, override that method in a subclass."
                )
            return call_with_replaced_method(accelerator, "get_state_dict", read, model, unwrap=unwrap)

        average = self._saves_average if average is None else average
        one_model = self._handler.one_model
        if one_model is None:
            return read_through_overrides()
        if not average:
            with one_model.use_local_weights():
                state = read_through_overrides()
                return clone_state_dict(state) if self._backend.has_full_weights else state
        if not self._handler.exchanges_parameters(model):
            one_model.before_copy(model)
            return read_through_overrides()
        if not self._backend.has_full_weights and one_model.is_equal:
            self._average_parameters()  # no process can tell by itself whether the script has written shards
        one_model.read()
        if one_model.is_swapped_in:
            return clone_state_dict(read_through_overrides())
        return read_through_overrides()

    @wraps_method(AcceleratorLayer.PLUGIN, "save_model")
    def _save_model(
        self,
        original: Method,
        model: nn.Module,
        save_directory: Any,
        *args: Any,
        average: bool = True,
        **kwargs: Any,
    ) -> Any:
        """Save the model, by default the workers' mean."""
        with temporarily_set_attributes(self, _saves_average=average):
            return original(model, save_directory, *args, **kwargs)

    @wraps_method(AcceleratorLayer.PLUGIN, "end_training")
    def _end_training(self, original: Method) -> None:
        """Average the parameters; after an error, wait for no other worker."""
        if sys.exc_info()[0] is None and dist.is_initialized() and self._handler.replicas_differ:
            self._average_parameters()
        original()

    @wraps_method(AcceleratorLayer.PLUGIN, "wait_for_everyone")
    def _wait_for_everyone(self, original: Method) -> None:
        """Wait for all workers, and give them their mean: for good, or as a read while a stream trains on."""
        original()
        handler = self._handler
        with handler.full_average_context():  # topology="auto" may choose the stream here
            is_link_slow = handler.streams.lag_steps > 0
        if not is_link_slow or any(handler.gather(handler.is_learning_rate_zero)):
            self._average_parameters()
        elif self._arrivals is not None:
            self._arrivals.read_at_barrier()

    @wraps_method(AcceleratorLayer.PLUGIN, "join_uneven_inputs")
    def _join_uneven_inputs(self, original: Method, *args: Any, **kwargs: Any) -> NoReturn:
        raise make_refusal(GOSSIP, "join_uneven_inputs()")


@wraps_method(AcceleratorLayer.PLUGIN, "no_sync")
@contextmanager
def _no_sync(original: Method, *args: Any, **kwargs: Any) -> Iterator[None]:
    """Mark the backward passes inside as this worker's own, which others need not run."""
    from hf_decentral.sync.handlers.skipped_steps import skipped_steps  # only gossip needs it

    with original(*args, **kwargs), temporarily_set_attributes(skipped_steps, is_local=True):
        yield


def call_with_replaced_method(
    accelerator: Accelerator, name: str, replacement: Method, /, *args: Any, **kwargs: Any
) -> Any:
    """Call a method so that a subclass's override runs, and its ``super()`` reaches ``replacement``."""
    stock = vars(Accelerator)[name]
    if getattr(type(accelerator), name) is stock:
        return replacement(*args, **kwargs)

    def call_replacement(instance: Accelerator, /, *args: Any, **kwargs: Any) -> Any:
        if instance is not accelerator:
            return stock(instance, *args, **kwargs)
        setattr(Accelerator, name, stock)  # The replacement may call it.
        try:
            return replacement(*args, **kwargs)
        finally:
            setattr(Accelerator, name, call_replacement)

    # The class is changed, since an override may call Accelerator.save_state(self) in place of super().
    setattr(Accelerator, name, call_replacement)
    try:
        return call_class_method(accelerator, name, *args, **kwargs)
    finally:
        setattr(Accelerator, name, stock)


def is_patched(accelerator: Accelerator, name: str) -> bool:
    """Return whether the script has assigned its own function to a method, before the plugin wrapped it."""
    method = getattr(accelerator, name)
    unwrapped = method.__wrapped__ if isinstance(method, WrappedMethod) else None
    is_instance_patched = unwrapped is not None and getattr(unwrapped, "__self__", None) is not accelerator
    # The globals tell where a function was defined, even if functools.wraps has copied its __module__.
    module = getattr(vars(Accelerator)[name], "__globals__", {}).get("__name__")
    return is_instance_patched or module not in (Accelerator.__module__, __name__)


def refuse_patched_checkpoint_methods(accelerator: Accelerator) -> None:
    """Raise if a patch of ``save_state`` or ``load_state`` would have to be skipped.

    It holds Accelerate's own function, which knows nothing of the workers' states.
    """
    for name in CHECKPOINT_METHODS:
        if is_patched(accelerator, name):
            raise CheckpointError(
                f"the script has assigned its own function to Accelerator.{name}",
                "each worker has state of its own, which Accelerate's version of that method leaves out",
                f"override {name}() in a subclass of Accelerator, or put that code around the call or into "
                f"accelerator.register_{name}_pre_hook()",
            )
