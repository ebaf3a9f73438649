"""Connect one Accelerator's models and optimizers to the synchronizers of ``sync/allreduce/reducer/``."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from datetime import timedelta
from functools import partial
from typing import Any, cast

from accelerate import Accelerator
from accelerate.utils import DistributedDataParallelKwargs, DynamoBackend
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral.job.config.settings import Settings
from hf_decentral.optimizers.conversion import convert_state_loaded_into_adam
from hf_decentral.plugin.backend import NodeBackend
from hf_decentral.plugin.ddp_backend import build_ddp_kwargs
from hf_decentral.plugin.outside_weights import (
    OutsideWeights,
    make_outside_weights_error,
    select_outside_weights,
)
from hf_decentral.sync.allreduce.reducer.join import NodeJoin, close_latest_join
from hf_decentral.sync.allreduce.reducer.owners import (
    find_synchronizer,
    keep_with_model,
    remove_owner,
    retire_synchronizers,
    stop_keeping,
)
from hf_decentral.sync.allreduce.reducer.synchronizer import GradientSynchronizer
from hf_decentral.sync.allreduce.reducer.wrapper import (
    TransparentWrapper,
    attach_synchronizer,
    has_reducer,
    mark_as_gossiping,
    rebuild_wrapper,
)
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.replicas.listeners import add_step_listener
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.utils.patching import (
    AcceleratorLayer,
    Method,
    Overlay,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)
from hf_decentral.utils.wrappers import unwrap_compiled

_LAYER = AcceleratorLayer.GRADIENT_SYNC
_WrapperRef = weakref.ref[DistributedDataParallel]


class DDPSynchronizerPatches:
    """Gives a ``GradientSynchronizer`` to each model that an Accelerator wraps in DDP.

    It also tells those synchronizers about the run's optimizers and workers. A "wrapper" here is a
    ``DistributedDataParallel``, and a "training" is all that is prepared between two ``free_memory()`` calls.

    A wrapper still averages its gradients after ``free_memory()``. No collective may depend on whether the
    model of an earlier training has been garbage-collected, since that can differ between workers.
    """

    _handler = CurrentHandler()

    def __init__(
        self, accelerator: Accelerator, handler: SyncHandler, settings: Settings, backend: NodeBackend
    ) -> None:
        # The reference is weak, so that a model which the script keeps does not keep the Accelerator alive.
        self._accelerator_ref = weakref.ref(accelerator)
        self._handler = handler
        self._settings = settings
        is_alone = settings.has_one_worker(accelerator.num_processes)
        self._workers_share_batch = settings.same_batch and not is_alone
        self._current_wrappers: list[_WrapperRef] = []
        self._earlier_wrappers: list[_WrapperRef] = []
        self._freed_optimizers: list[weakref.ref[Optimizer]] = []
        # DDP wrappers that are trained again without prepare() are not held by the Accelerator, so this list
        # keeps them alive until free_memory().
        self._reused_wrappers: list[DistributedDataParallel] = []
        self._was_memory_freed = False
        self._is_sharded = bool(backend.sharding)
        self._outside_weights = OutsideWeights(handler, self._workers_share_batch)
        self._node_join: NodeJoin | None = None

    def install(self) -> None:
        """Wrap the Accelerator's methods, and listen to the optimizers' steps."""
        install_wrappers(
            self._accelerator,
            self._prepare,
            self._prepare_model,
            self._backward,
            self._unscale_gradients,
            self._free_memory,
        )
        add_step_listener(self)

    def follow_gossip(self) -> None:
        """Make the prepared wrappers average only inside a node, or not at all, for gossip. Collective."""
        node = self._handler.node
        for wrapper in _list_live_referents(self._current_wrappers):
            if node is None:
                retire_synchronizers(wrapper.module)
                mark_as_gossiping(wrapper)
                continue
            remove_owner(wrapper)
            wrapper._comm_hooks.clear()
            vars(wrapper).update(process_group=node.group, find_unused_parameters=True)
            attach_synchronizer(wrapper, self, self._get_or_open_node_exchange_order())
            for synchronizer in self._list_synchronizers([weakref.ref(wrapper)]):
                synchronizer.has_local_gradients = False  # All-Reduce has averaged any that there are

    def follow_all_reduce(self, models: Sequence[nn.Module]) -> None:
        """Build the prepared wrappers again, in place, for a run that has left gossip. Collective."""
        accelerator = self._accelerator
        close_latest_join()
        self._node_join = None
        for wrapper in map(unwrap_compiled, models):
            if issubclass(type(wrapper), DistributedDataParallel):
                wrapper = cast(DistributedDataParallel, wrapper)
                options = build_ddp_kwargs(self._handler, accelerator.ddp_handler, wrapper.module)
                rebuild_wrapper(wrapper, options.to_kwargs())
                self._set_up_wrapper(wrapper, options)

    @property
    def _accelerator(self) -> Any:
        return self._accelerator_ref()

    def _list_synchronizers(self, refs: list[_WrapperRef]) -> list[GradientSynchronizer]:
        wrappers = _list_live_referents(refs) if self._handler.config.workers > 1 else []
        synchronizers = [find_synchronizer(wrapper) for wrapper in wrappers]
        return list(dict.fromkeys(filter(None, synchronizers)))

    def _get_or_open_node_exchange_order(self) -> NodeJoin | None:
        """Return the ``NodeJoin`` of the current training; None unless the node is one worker. Collective."""
        if self._node_join is not None and self._was_memory_freed:
            self._node_join.close()
            self._node_join = None
        self._node_join = self._node_join or self._handler.ddp.open_join()
        return self._node_join

    def _track_ddp_wrapper(self, wrapper: DistributedDataParallel) -> None:
        """Add a wrapper to the training, and drop those that it has replaced."""
        if self._was_memory_freed:
            self._earlier_wrappers += self._current_wrappers
            self._current_wrappers = []
            self._was_memory_freed = False
        synchronizer = find_synchronizer(wrapper)
        for refs in (self._current_wrappers, self._earlier_wrappers):
            for known_wrapper in _list_live_referents(refs):
                other = find_synchronizer(known_wrapper)
                if other is None or other is synchronizer or other.is_retired:
                    stop_keeping(known_wrapper)
                    refs.remove(weakref.ref(known_wrapper))
        if synchronizer:
            synchronizer.runs.add(self)
            self._current_wrappers.append(weakref.ref(wrapper))

    def _register_reused_ddp_wrappers(self, optimized: list[Tensor]) -> None:
        """Register wrappers that are trained again without ``prepare``, as in a second ``train()``."""
        registered = list(map(unwrap_compiled, [*self._handler.models, *self._accelerator._models]))
        for wrapper in _list_live_referents(self._current_wrappers):
            if wrapper not in registered and not set(optimized).isdisjoint(wrapper.parameters()):
                self._handler.prepare_model(wrapper)
                self._reused_wrappers.append(wrapper)
                stop_keeping(wrapper)

    # ---- the Accelerator's methods ----

    @wraps_method(_LAYER, "prepare")
    def _prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        models = [item for item in (*args, *self._accelerator._models) if isinstance(item, nn.Module)]
        optimized = [p for item in args if isinstance(item, Optimizer) for p in get_params(item)]
        outside = select_outside_weights(optimized, models) if self._workers_share_batch else {}
        if outside and self._is_sharded:
            raise make_outside_weights_error(outside)
        if not self._handler.ddp.is_used or self._is_sharded:
            # These models get no new DDP wrapper, so an earlier wrapper must stop averaging their gradients.
            for model in models:
                retire_synchronizers(model)

        prepared = original(*args, **kwargs)

        if optimized and (type(self._handler) is AllReduceHandler or self._handler.node):
            self._register_reused_ddp_wrappers(optimized)
        if outside and self._can_average_weights_outside_model():
            self._outside_weights.broadcast(outside)
        return prepared

    @wraps_method(_LAYER, "prepare_model")
    def _prepare_model(
        self,
        original: Method,
        model: nn.Module,
        device_placement: bool | None = None,
        evaluation_mode: bool = False,
    ) -> Any:
        accelerator = self._accelerator
        options = accelerator.ddp_handler or DistributedDataParallelKwargs()
        uncompiled = unwrap_compiled(model)
        if isinstance(uncompiled, DistributedDataParallel) and not evaluation_mode:
            self._track_ddp_wrapper(uncompiled)  # an earlier prepare() has wrapped this model

        # Accelerate calls register_comm_hook() after it wraps a model in DDP, and before it compiles it.
        ddp_handler = Overlay(options, register_comm_hook=partial(self._set_up_wrapper, options=options))
        with temporarily_set_attributes(accelerator, ddp_handler=ddp_handler):
            return original(model, device_placement=device_placement, evaluation_mode=evaluation_mode)

    def _set_up_wrapper(
        self, wrapper: DistributedDataParallel, options: DistributedDataParallelKwargs
    ) -> None:
        if not has_reducer(wrapper):
            return
        attach_synchronizer(wrapper, self, self._get_or_open_node_exchange_order())
        self._track_ddp_wrapper(wrapper)
        synchronizer = find_synchronizer(wrapper)
        if synchronizer and len(self._current_wrappers) > 1 and self._handler.config.workers > 1:
            # Each further model gets its own process group, since workers that use different parameters
            # may send two models' gradient buckets in different orders.
            synchronizer.averager.group = self._handler.ddp.create_process_group(wrapper)
        options.register_comm_hook(wrapper)
        is_compiled = self._accelerator.state.dynamo_plugin.backend != DynamoBackend.NO
        # Scripts for one GPU expect the bare model, so the wrapper must behave like it.
        if self._settings.same_batch and synchronizer and not is_compiled:
            wrapper.__class__ = TransparentWrapper

    @wraps_method(_LAYER, "backward")
    @_disable_dynamo
    def _backward(self, original: Method, loss: Tensor, **kwargs: Any) -> None:
        ends_step = self._accelerator.sync_gradients
        current = self._list_synchronizers(self._current_wrappers)
        for synchronizer in current:
            # A gossip run on the same model may have switched its gradient averaging off; this run needs it.
            synchronizer.is_retired = False
        with self._outside_weights.watch_training_backward(loss), ExitStack() as stack:
            for synchronizer in self._list_synchronizers(self._current_wrappers + self._earlier_wrappers):
                is_only_model = len(self._current_wrappers) == 1 and synchronizer in current
                stack.enter_context(synchronizer.declare_backward(ends_step, is_only_model))
            original(loss, **kwargs)

    @wraps_method(_LAYER, "unscale_gradients")
    @_disable_dynamo
    def _unscale_gradients(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """Average the gradients that are not averaged yet, since Accelerate calls this before it clips."""
        for synchronizer in self._list_synchronizers(self._current_wrappers):
            synchronizer.average_local_gradients()
        original(*args, **kwargs)

    @wraps_method(_LAYER, "free_memory")
    def _free_memory(self, original: Method, *objects: Any) -> Any:
        prepared = [wrapped.optimizer for wrapped in self._accelerator._optimizers]
        self._freed_optimizers += map(weakref.ref, prepared)
        for wrapper in _list_live_referents(self._current_wrappers):
            keep_with_model(wrapper, [self._accelerator, *_list_live_referents(self._freed_optimizers)])
        for synchronizer in self._list_synchronizers(self._current_wrappers):
            synchronizer.averager.release_memory()
        self._reused_wrappers = []
        self._was_memory_freed = True
        self._outside_weights = OutsideWeights(self._handler, self._workers_share_batch)
        return original(*objects)

    # ---- optimizers ----

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Start averaging any weights outside the model that a second optimizer is about to update."""
        convert_state_loaded_into_adam(optimizer)
        adopted = self._outside_weights.adopt_optimizer_if_in_loss(optimizer)
        if adopted:
            if not self._can_average_weights_outside_model():
                raise make_outside_weights_error(adopted)
            self._outside_weights.broadcast(adopted)
            first = self._list_synchronizers(self._current_wrappers)[0]
            first.has_local_gradients = True
            first.average_local_gradients()

    def _can_average_weights_outside_model(self) -> bool:
        if type(self._handler) is not AllReduceHandler:
            return False
        return bool(self._list_synchronizers(self._current_wrappers))

    def _list_optimizers(self) -> list[Optimizer]:
        optimizers = self._outside_weights.list_optimizers() + _list_live_referents(self._freed_optimizers)
        return list(dict.fromkeys(optimizers))

    # ---- the methods that a GradientSynchronizer calls ----

    @property
    def timeout(self) -> timedelta | None:
        """How long a worker waits for another; plain All-Reduce keeps the deadline of torch."""
        handler = self._handler
        return None if handler.uses_stock_all_reduce else timedelta(seconds=handler.config.comm_timeout)

    @property
    def has_optimizers(self) -> bool:
        """Whether the script has ever given this run an optimizer."""
        return bool(self._freed_optimizers or self._outside_weights.list_optimizers())

    def has_optimizer(self, optimizer: Optimizer) -> bool:
        """Return whether this optimizer belongs to the run, so that all workers step it."""
        return optimizer in self._list_optimizers()

    def gather(self, value: Any) -> list[Any]:
        """Return a value of each process with which gradients are averaged. Collective."""
        return self._handler.ddp.gather(value)

    def translate_errors(self) -> AbstractContextManager[None]:
        """Return a context in which a broken connection raises an error that names the worker."""
        return self._handler.translate_errors()

    def time_wait(self) -> AbstractContextManager[None]:
        """Return a context whose duration the report counts as waiting."""
        return self._handler.traffic.time_wait()

    def averages_gradients(self, module: nn.Module) -> bool:
        """Return whether gradients are averaged in this step, which they are not while workers gossip."""
        return self._handler.averages_gradients_of(module)

    def list_params_of_optimizers(self) -> list[Tensor]:
        """Return the parameters of the run's optimizers."""
        return [p for optimizer in self._list_optimizers() for p in get_params(optimizer)]

    def list_params_of_model_optimizers(self, module: nn.Module) -> list[Tensor]:
        """Return the parameters of those optimizers that train a model."""
        inside = set(module.parameters())
        by_optimizer = map(get_params, self._list_optimizers())
        return [p for params in by_optimizer if not inside.isdisjoint(params) for p in params]

    def list_params_of_optimizers_and_models(self) -> list[Tensor]:
        """Return the parameters of the run's optimizers and models."""
        return [
            *self.list_params_of_optimizers(),
            *(p for model in self._handler.models for p in model.parameters()),
        ]

    def find_optimized_weights_outside_ddp(self, module: nn.Module) -> dict[str, Tensor]:
        """Return the optimized weights that no wrapper has, if this is the model that averages them."""
        first = self._list_synchronizers(self._current_wrappers[:1])
        is_first = bool(first) and first[0].module is module
        return self._outside_weights.find_averaged() if is_first else {}

    def prepare_comm_hook_for_params(self, module: nn.Module, params: Mapping[str, Tensor]) -> None:
        """Prepare the model's communication hook for buckets of these parameters. Collective."""
        self._handler.ddp.set_averaged_parameters(module, params)


def _list_live_referents[T](refs: list[weakref.ref[T]]) -> list[T]:
    targets = [ref() for ref in refs]
    return [target for target in targets if target is not None]
