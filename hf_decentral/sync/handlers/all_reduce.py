"""Synchronization by All-Reduce of gradients: plain, in bf16, or quantized."""

from __future__ import annotations

import logging
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.sync.allreduce.look_ahead import is_stepping_in_no_sync
from hf_decentral.sync.allreduce.reducer.guard import ReducerGuard
from hf_decentral.sync.allreduce.reducer.owners import find_synchronizer
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, PLAIN, SPLIT, is_quantized
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.earlier_trainings import free_earlier_trainings
from hf_decentral.sync.handlers.parts.look_ahead import LookAheadOffsets
from hf_decentral.sync.handlers.parts.messages import SmallMessages
from hf_decentral.sync.handlers.state import RunState, StockJob
from hf_decentral.sync.handlers.tally import Traffic, TrafficCounters
from hf_decentral.sync.replicas import replicas
from hf_decentral.sync.replicas.ddp import (
    average_bucket,
    comm_hook,
    make_gradient_future,
    time_ddp_all_reduce_wait,
    wrap_ddp_pre_forward,
)
from hf_decentral.sync.replicas.handshake import broadcast_from_first_worker
from hf_decentral.sync.replicas.listeners import call_after_gradients_are_averaged
from hf_decentral.sync.replicas.module_hooks import CopySafeModuleHook
from hf_decentral.sync.replicas.parameters import (
    find_trained_models,
    get_trainable_params,
    get_trainable_shards,
)
from hf_decentral.sync.replicas.torch_hooks import TorchHook
from hf_decentral.sync.transport import ProcessTransport, find_host_of_each_worker
from hf_decentral.sync.transport.groups import (
    create_and_track_process_groups,
    create_ring_group,
    destroy_unused_groups,
)
from hf_decentral.sync.transport.stopwatch import Stopwatch
from hf_decentral.topology.base import Hosts
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import format_with_unit
from hf_decentral.utils.wrappers import unwrap_compiled

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
    from hf_decentral.sync.allreduce.low_bit_rule import RunConditions
    from hf_decentral.sync.allreduce.torch_ring import AutoFormatHook

logger = logging.getLogger(__name__)
_LARGE_BUFFER_BYTES = 4_000_000


class AllReduceHandler(SyncHandler):
    """Synchronizes workers by averaging their gradients, under DistributedDataParallel or FSDP2.

    Attributes:
        adds_bucket_views: whether the gradients are views of DDP's buckets without the script's asking.
        on_forward: a callback that runs before DDP communicates at the start of a forward pass.
    """

    reduces_gradients = True
    adds_bucket_views = False
    traffic: _GradientTraffic
    look_ahead: _ForwardPassLookAhead

    def __init__(self, config: SyncConfig) -> None:
        super().__init__(config)
        self._wire_dtype = torch.bfloat16 if config.averaging == "bf16" else None
        self.traffic = _GradientTraffic(self)
        self.messages = _AlwaysOpenMessages(self)
        self.look_ahead = _ForwardPassLookAhead(self)
        self._hook_handles: list[RemovableHandle] = []
        self._warned_of_local_steps = False
        self.on_forward: Callable[[], None] = lambda: None
        self._all_reduce_counts: weakref.WeakKeyDictionary[nn.Module, int] = weakref.WeakKeyDictionary()
        self._passes_at_last_step: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        self._quantized_buckets = weakref.WeakKeyDictionary[object, tuple[weakref.ref[nn.Module], int]]()
        self._models_to_check: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._reducer_guards: weakref.WeakKeyDictionary[nn.Module, ReducerGuard] = weakref.WeakKeyDictionary()

    @property
    def uses_stock_all_reduce(self) -> bool:
        """Whether gradients are averaged by torch's unmodified All-Reduce, with no compression or gossip."""
        return self.config.averaging == "plain" and not self.replicas_differ

    def prepare_ddp(self, model: DistributedDataParallel) -> None:
        """Register the DDP communication hook that averages the model's gradients: plain, in bf16, or
        quantized.
        """
        hook_state = _CommHookState(self, model)
        synchronizer = find_synchronizer(model)
        if not self._should_quantize():
            group = synchronizer.averager.group if synchronizer else None
            dtype = torch.bfloat16 if self.config.averaging == "bf16" else None
            hook_state.hook = partial(average_bucket, group, dtype=dtype)
            hook_state.is_plain = self._wire_dtype is None
            model.register_comm_hook(hook_state, comm_hook)
            return

        reducer = self._create_quantized_all_reduce(model)
        if synchronizer and self.adds_bucket_views and model.device.type == "cuda":
            synchronizer.averager.frees_buckets = True
        reducer.prepare_ddp_model(model)
        hook_state.hook = reducer.reduce
        if synchronizer and model.bucket_bytes_cap_default:
            from hf_decentral.sync.allreduce.buckets import suggest_bucket_mb

            megabytes = min(self.config.bucket_mb, suggest_bucket_mb(model))
            self._quantized_buckets[reducer] = weakref.ref(model), round(megabytes * 2**20)

        if self.config.averaging == AUTO_FORMAT:
            from hf_decentral.sync.allreduce.torch_ring import AutoFormatHook

            ring = None
            if self._may_use_torch_ring(model):
                with self.translate_errors():
                    ring = create_ring_group(model, self.config.comm_timeout)
            itemsize = max(param.itemsize for param in model.parameters() if param.requires_grad)
            hook_state.hook = hook_state.auto_hook = AutoFormatHook(
                reducer, ring, itemsize, self.state.has_low_latency, self.traffic
            )
        model.register_comm_hook(hook_state, comm_hook)

    def _may_use_torch_ring(self, model: nn.Module) -> bool:
        """Return whether ``auto`` leaves plain gradients to torch, which has one connection to each peer."""
        needs_several = read_launch_info().connections > 1  # to fill a distant link
        is_auto = self.config.averaging == AUTO_FORMAT
        return is_auto and isinstance(model, DistributedDataParallel) and not needs_several

    def has_script_comm_hook(self) -> bool:
        """Return whether a script's own communication hook has taken the place of this handler's."""
        wrappers = [model for model in map(unwrap_compiled, self.models) if model in self.quantized_reducers]
        hooks = [getattr(model, "_comm_hooks", None) for model in wrappers]
        return any(own is not None and not (own and own[0][0] is comm_hook) for own in hooks)

    def stop_compressing(self) -> None:
        """Average plain gradients from now on, as the stock job does. Collective."""
        self.config = replace(self.config, averaging=PLAIN, look_ahead=None)
        for reducer in self.quantized_all_reduces:
            reducer.set_format(PLAIN)

    def stop_averaging(self) -> list[QuantizedAllReduce]:
        """Leave the prepared models and optimizers ready for another method, and drop them. Collective.

        Returns:
            The reducers, which still owe their residuals to the next gradients.
        """
        models = [*map(unwrap_compiled, self.models), *self.state.trained_models]
        reducers = self.quantized_all_reduces
        self.look_ahead.stop(models)
        self.traffic.store_sent_bytes_and_waited_seconds()
        for reducer in reducers:
            reducer.hand_over()
        for model in models:
            vars(model).pop("_pre_forward", None)
        self.state.chosen_formats = []
        self.release_models_and_optimizers()
        self.quantized_reducers.clear()
        return reducers

    def _schedule_replica_check(self, model: DistributedDataParallel) -> None:
        """If a periodic or requested check is due, compare the workers' weights at the end of this backward
        pass, and repair any difference.
        """
        # Under join_uneven_inputs, workers that have run out of data fall behind on purpose.
        if not model._join_config.enable and self._advance_replica_check_schedule(model):
            call_after_gradients_are_averaged(partial(self._repair_replicas, model))

    def _advance_replica_check_schedule(self, model: nn.Module) -> bool:
        """Count one gradient All-Reduce of a model, and return whether to compare the workers' weights after
        it.
        """
        # All-Reduces are counted, since a worker that skipped an optimizer step must still join the check.
        count = self._all_reduce_counts.get(model, 0) + 1
        self._all_reduce_counts[model] = count
        requested = model in self._models_to_check
        self._models_to_check.discard(model)
        return self.config.workers > 1 and (requested or replicas.is_replica_check_due(count))

    def request_replica_check(self) -> None:
        """Make the workers compare their weights after the next gradient All-Reduce, and repair any
        difference. All workers must call it in the same step.
        """
        self._models_to_check.update(map(unwrap_compiled, self.models))

    def _repair_replicas(self, model: nn.Module) -> None:
        """Compare the parameters that All-Reduce should keep equal, and overwrite those that have drifted
        with worker 0's, and their optimizer states too. Collective.
        """
        params = self._find_replicated_params(model)
        transport = self.messages.transport
        with self.look_ahead.use_real_weights():
            fingerprints = transport.gather(replicas.compute_param_fingerprints(params.values()))
            drift = replicas.find_replica_drift(params, fingerprints)
            if not drift:
                return
            drifted = [params[name] for name in drift.names]
            broadcast_from_first_worker(transport, [p.data for p in drifted])
            self.look_ahead.zero_offsets(drifted)

        # The import is local, since few runs ever drift.
        from hf_decentral.sync.replicas.optimizer_repair import repair_optimizer_states

        has_equal_states = repair_optimizer_states(transport, self.optimizers, drifted)
        if transport.local == (0,):
            step = self._all_reduce_counts[model]
            replicas.warn_replicas_resynchronized(
                drift, step, f"workers {drift.replicas}", "worker 0", has_equal_states
            )

    def _find_replicated_params(self, model: nn.Module) -> dict[str, Tensor]:
        """Return the trained parameters that should be equal on all workers, by name."""
        gossiped_ids = {
            id(p)
            for optimizer in self.optimizers
            if not self.keeps_replicas_equal(optimizer)
            for p in get_trainable_params(optimizer)
        }
        ignored_names = getattr(model, "parameters_to_ignore", ())
        module = model.module if isinstance(model, DistributedDataParallel) else model
        return {
            name: p
            for name, p in module.named_parameters()
            if p.requires_grad and name not in ignored_names and id(p) not in gossiped_ids
        }

    @contextmanager
    def backward_context(self, sync_gradients: bool) -> Iterator[None]:
        """Return the context for a backward pass, which raises :class:`PeerLost` for a lost worker. Under
        FSDP2 it also runs the periodic check that the workers' weights are equal.
        """
        with super().backward_context(sync_gradients):
            yield
            if sync_gradients and self.config.mesh is not None:
                for model in map(unwrap_compiled, self.models):
                    if model in self.quantized_reducers and self._advance_replica_check_schedule(model):
                        self._repair_replicas(model)

    def _make_should_reduce_callback(self, model: DistributedDataParallel) -> Callable[[], bool]:
        return lambda: True

    def replaces_fsdp_all_reduce(self, reduce_dtype: torch.dtype | None) -> bool:
        """Return whether this handler averages gradients between workers in place of FSDP2, which it does
        only to quantize them.
        """
        self._wire_dtype = reduce_dtype
        return not self.uses_stock_all_reduce and self._should_quantize()

    def prepare_fsdp(self, model: nn.Module) -> None:
        """Attach a quantized All-Reduce to an FSDP2 model, to average its gradients between workers."""
        if unwrap_compiled(model) not in self.quantized_reducers:
            self._create_quantized_all_reduce(model).attach(model)
        self.models.append(model)

    def prepare_slices(self, slices: nn.Module) -> QuantizedAllReduce:
        """Return a quantized All-Reduce for this process's slices of a model, which the caller runs."""
        self.models.append(slices)
        return self._create_quantized_all_reduce(slices)

    def _should_quantize(self) -> bool:
        hosts = self.messages.find_worker_hosts()
        return is_quantized(self.config.averaging) and may_span_multiple_hosts(hosts)

    def _create_quantized_all_reduce(self, model: nn.Module) -> QuantizedAllReduce:
        # The import is local, since only runs that quantize need this module.
        from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce

        free_earlier_trainings([model])
        destroy_unused_groups(self.gather)
        config = self.config
        timeout = timedelta(seconds=self.config.comm_timeout)
        hosts = self.messages.find_worker_hosts()
        reducer = create_and_track_process_groups(
            partial(QuantizedAllReduce, config.averaging, hosts, timeout, config.mesh)
        )
        itemsize = 0
        if self._may_use_torch_ring(model):
            itemsize = max(param.itemsize for param in model.parameters() if param.requires_grad)
        reducer._mean.get_conditions = partial(
            _get_run_conditions, self.state, _count_link_users(hosts), itemsize
        )
        reducer._mean.get_other_waits = partial(
            _read_other_waits, self.traffic.stopwatch, self.messages.transport_if_open
        )
        self.quantized_reducers[unwrap_compiled(model)] = reducer
        return reducer

    def read_conditions(self, itemsize: int) -> RunConditions:
        """Return the conditions under which a model with gradients of this size would be averaged."""
        return _get_run_conditions(self.state, 1.0, itemsize)

    def prepare_model(self, model: nn.Module) -> None:
        """Register a model for gradient averaging, and make its DDP forward pass raise :class:`PeerLost` if a
        worker stops responding.
        """
        super().prepare_model(model)
        wrap_ddp_pre_forward(model, partial(self._wrap_ddp_pre_forward, weakref.ref(unwrap_compiled(model))))
        wrapper = unwrap_compiled(model)
        if isinstance(wrapper, DistributedDataParallel):
            self._reducer_guards[wrapper] = ReducerGuard(wrapper)
            if self.state.machines.is_reporter and self.state.machines.num_hosts > 1:
                _warn_if_ddp_sends_large_buffers(wrapper)

    @contextmanager
    def _wrap_ddp_pre_forward(self, model_ref: weakref.ref[nn.Module]) -> Iterator[None]:
        self.on_forward()
        with self.translate_errors(), self.traffic.time_wait():  # DDP broadcasts buffers here
            yield
        model = model_ref()
        if model is None or not torch.is_grad_enabled():
            return
        self._reducer_guards[model].is_wrapper_used = True
        if model in self.quantized_reducers and self.averages_gradients_of(model.get_submodule("module")):
            mean = self.quantized_reducers[model]._mean
            mean.record_forward()
            synchronizer = find_synchronizer(model)
            if synchronizer and mean.averaging != PLAIN:
                synchronizer.averager.divide_first_bucket()
        self.look_ahead.apply_offsets_if_training(model)
        if not self._sends_residuals_at_backward:
            # The residuals are sent after DDP's buffers, which would otherwise queue behind them.
            self._send_residuals(model)

    @property
    def _sends_residuals_at_backward(self) -> bool:
        """Whether ``auto`` has chosen ``split`` for a loop, which may run a forward pass on one worker."""
        return SPLIT in self.state.chosen_formats and not self.state.has_trainer

    def _send_residuals(self, model: nn.Module) -> None:
        """Send the residuals while the link is idle, but not before the first pass has fixed their layout."""
        synchronizer = find_synchronizer(model)
        is_settled = synchronizer is None or synchronizer.averager.has_averaged
        if is_settled and model in self.quantized_reducers and model.training:
            self.quantized_reducers[model].send_residuals()

    def before_backward(self, loss: Tensor, scaler: GradScaler | None) -> None:
        """Time how long torch's reducer waits at the end of backward; a synchronizer times itself."""
        super().before_backward(loss, scaler)
        wrappers = [model for model in map(unwrap_compiled, self.models) if model in self._reducer_guards]
        if len(wrappers) == 1:
            wrapper = wrappers[0]
            if self._sends_residuals_at_backward or not self._reducer_guards[wrapper].is_wrapper_used:
                self._send_residuals(wrapper)
            if self.uses_stock_all_reduce and wrapper.require_backward_grad_sync:
                # The stock All-Reduce has no communication hook that would count it.
                self._all_reduce_counts[wrapper] = self._all_reduce_counts.get(wrapper, 0) + 1

        if wrappers and self.tally.remote_workers is not None and loss.device.type in ("cpu", "cuda"):
            times_itself = all(map(find_synchronizer, wrappers))
            if times_itself or time_ddp_all_reduce_wait(loss, self.traffic.stopwatch):
                self.traffic.times_ddp = True

    @_disable_dynamo
    def _check_gradients_are_averaged(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        """Stop before a step whose gradients torch's reducer has missed."""
        if self.config.workers == 1 or not self.keeps_replicas_equal(optimizer):
            return
        # A script wraps its model again after unfreezing, so only the latest wrapper counts.
        wrappers: list[Any] = [
            model for model in map(unwrap_compiled, self.models) if model in self._reducer_guards
        ]
        for model in {model.module: model for model in wrappers}.values():
            has_all_workers = model.process_group.size() == self.config.workers
            if has_all_workers and model.require_backward_grad_sync and not find_synchronizer(model):
                self._reducer_guards[model].check_step(optimizer, self.gather)

    def prepare_optimizer(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> None:
        """Register an optimizer, and count the gradient bytes that are all-reduced for each of its steps."""
        super().prepare_optimizer(optimizer, models)
        self._passes_at_last_step[optimizer] = self._count_passes_for(optimizer)
        self._hook_handles.append(optimizer.register_step_pre_hook(self._check_gradients_are_averaged))
        self._hook_handles.append(optimizer.register_step_pre_hook(self._record_optimizer_step))
        self._hook_handles.append(optimizer.register_step_post_hook(self._count_gradient_bytes))
        if self.look_ahead.is_used and self.config.workers > 1:
            trained_models = find_trained_models(optimizer, models)
            self._hook_handles += self.look_ahead.watch_forward_passes(optimizer, trained_models)

    @_disable_dynamo
    def _count_gradient_bytes(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if is_stepping_in_no_sync(optimizer, self.models):
            self.tally.reset()  # such a script communicates by itself, so the counts would be wrong
            is_first_rank = torch.distributed.get_rank() == 0
            if is_first_rank and not self.uses_stock_all_reduce and not self._warned_of_local_steps:
                self._warned_of_local_steps = True
                logger.warning(
                    "averaging=%r is not used while the optimizer steps inside no_sync(), and the report "
                    "leaves those steps out. For local steps with less traffic, use the algorithm local_sgd.",
                    self.config.averaging,
                )

        if self.quantized_all_reduces:
            return  # a quantized All-Reduce counts its own bytes
        shards = get_trainable_shards(optimizer)
        if self._wire_dtype is None:
            nbytes = sum([shard.nbytes for shard in shards])
        else:
            width = self._wire_dtype.itemsize
            nbytes = sum([min(shard.nbytes, width * shard.numel()) for shard in shards])
        self.traffic.ring_bytes += self.tally.passes * nbytes

    def release_models_and_optimizers(self) -> None:
        """Drop the references to the prepared models and optimizers, and stop counting their gradient
        traffic.
        """
        while self._hook_handles:
            self._hook_handles.pop().remove()
        super().release_models_and_optimizers()

    def close(self) -> None:
        """Stop averaging the current models' gradients, and free their quantization residuals and process
        groups.
        """
        self.traffic.store_sent_bytes_and_waited_seconds()
        for reducer in self.quantized_all_reduces:
            reducer.close()
        for model in self.models:
            self.quantized_reducers.pop(unwrap_compiled(model), None)
        super().close()

    @property
    def quantized_all_reduces(self) -> list[QuantizedAllReduce]:
        """The quantized All-Reduce of each model that has one."""
        return list(filter(None, map(self.quantized_reducers.get, map(unwrap_compiled, self.models))))

    def state_dict(self) -> list[dict[str, Tensor]]:
        """Return each model's quantization residuals (rounding errors carried into the next step) for a
        checkpoint.
        """
        return [reducer.state_dict() for reducer in self.quantized_all_reduces]

    def load_state_dict(self, state: Iterable[dict[str, Tensor]]) -> None:
        """Restore the quantization residuals (rounding errors carried into the next step) from a checkpoint,
        or clear them if it has none.
        """
        residuals = iter(state)
        for reducer in self.quantized_all_reduces:
            reducer.load_state_dict(next(residuals, {}))
        self.record_chosen_formats()
        self.look_ahead.watch_passes()  # the checkpoint's format may look ahead

    @_disable_dynamo
    def _record_optimizer_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        passes = self._count_passes_for(optimizer)
        self.tally.passes = max(1, passes - self._passes_at_last_step.get(optimizer, passes))
        self._passes_at_last_step[optimizer] = passes
        self.look_ahead.record_optimizer_step()
        for reducer in self.quantized_all_reduces:
            reducer._mean.record_optimizer_step()
            if reducer in self._quantized_buckets:
                # Stock DDP's buckets are given up while auto quantizes, since smaller ones overlap more.
                model_ref, nbytes = self._quantized_buckets[reducer]
                model = model_ref()
                synchronizer = None if model is None else find_synchronizer(model)
                if synchronizer:
                    synchronizer.averager.limit_buckets(
                        nbytes if is_quantized(reducer._mean.averaging) else None
                    )
        self.record_chosen_formats()

    def _count_passes_for(self, optimizer: Optimizer) -> int:
        models = self.models if len(self.models) == 1 else find_trained_models(optimizer, self.models)
        return max(map(self._count_averaged_passes, map(unwrap_compiled, models)), default=0)

    def _count_averaged_passes(self, model: nn.Module) -> int:
        if model not in self._reducer_guards:  # the model is sharded, and has no DDP wrapper
            return self.quantized_reducers[model]._mean.passes if model in self.quantized_reducers else 0
        synchronizer = find_synchronizer(model)
        return synchronizer.averager.passes if synchronizer else self._all_reduce_counts.get(model, 0)

    def record_chosen_formats(self) -> None:
        """Copy the models' formats, and the latest choice, to the run's state."""
        self.state.chosen_formats = [reducer._mean.chosen for reducer in self.quantized_all_reduces]
        observers = filter(None, (reducer._mean.observer for reducer in self.quantized_all_reduces))
        choices = [(own.choice, own.link) for own in observers if own.choice and own.link]
        if choices and choices[-1][0] is not self.state.choice:
            choice, link = choices[-1]
            bandwidth = link.bits_per_second * _count_link_users(self.messages.find_worker_hosts())
            self.state.record_choice(choice, link._replace(bits_per_second=bandwidth))


class _GradientTraffic(Traffic):
    """Adds the gradients' traffic. That of unquantized gradients is estimated as a ring All-Reduce's."""

    handler: AllReduceHandler
    ring_bytes = 0.0
    times_ddp = False

    @property
    def sent_bytes(self) -> float:
        workers = self.handler.config.workers
        return super().sent_bytes + 2 * (workers - 1) / workers * self.ring_bytes

    def read_counters(self) -> TrafficCounters:
        sent, waited, share, averaged = super().read_counters()
        reducers = self.handler.quantized_all_reduces
        remote = self.handler.tally.remote_workers or ()
        sent += share * self.ring_bytes + sum(reducer.count_bytes_sent_to(remote) for reducer in reducers)
        return TrafficCounters(sent, waited, share, averaged)

    def read_waited_seconds(self) -> float | None:
        is_timed = self.times_ddp or (self.handler.quantized_all_reduces and not self.ring_bytes)
        return super().read_waited_seconds() if is_timed else None

    def _list_objects_that_count_traffic(self) -> Sequence[object]:
        return [*self.handler.handles, *self.handler.quantized_all_reduces]


class _ForwardPassLookAhead(LookAheadOffsets):
    """Applies the look-ahead's offsets whenever a forward pass that trains begins."""

    handler: AllReduceHandler
    _is_pass_in_train_mode = False
    _was_last_step_in_train_mode = False

    def watch_forward_passes(
        self, optimizer: Optimizer, models: Sequence[nn.Module]
    ) -> list[RemovableHandle]:
        """Make the models' training passes look ahead."""
        before_forward = CopySafeModuleHook(lambda module, _: self.apply_offsets_if_training(module))
        hooks = []
        for model in map(unwrap_compiled, models):
            # The handler already sees the forward passes of a DDP wrapper.
            if not isinstance(model, DistributedDataParallel):
                hooks.append(model.register_forward_pre_hook(before_forward, prepend=True))
        return hooks

    @_disable_dynamo
    def apply_offsets_if_training(self, model: nn.Module) -> None:
        """Apply the offsets before a forward pass that trains. Some loops never call ``train()``."""
        if torch.is_grad_enabled():
            self._is_pass_in_train_mode = getattr(model, "module", model).training
            if self._is_pass_in_train_mode or not self._was_last_step_in_train_mode:
                self.apply_offsets(model)

    def record_optimizer_step(self) -> None:
        """Note in which mode this loop runs the passes that train."""
        self._was_last_step_in_train_mode = self._is_pass_in_train_mode


class _AlwaysOpenMessages(SmallMessages):
    """Opens the transport even if the hosts are given, so that small collectives time out and use no GPU."""

    _found_hosts: Hosts = None

    def find_worker_hosts(self) -> Hosts:
        if self.handler.config.workers > 1 and (self.transport_if_open is None or self._found_hosts is None):
            self._found_hosts = find_host_of_each_worker(self.transport)
        return self.handler.config.hosts or self._found_hosts


def _warn_if_ddp_sends_large_buffers(ddp: DistributedDataParallel) -> None:
    """Warn if DDP sends large buffers in every step, such as GPTQ's frozen weights."""
    size = sum(buffer.numel() * buffer.itemsize for buffer in getattr(ddp, "modules_buffers", ()))
    if size >= _LARGE_BUFFER_BYTES and ddp.will_sync_module_buffers():  # type: ignore[no-untyped-call]
        logger.warning(
            "DDP sends the model's buffers, %s, to all machines in every step. If they are constant, "
            "pass --ddp_broadcast_buffers false to a Trainer, or broadcast_buffers=False to DDP.",
            format_with_unit(size, "B"),
        )


class _CommHookState:
    """The state object of DDP's communication hook, which either averages a gradient bucket over the workers
    or returns it unchanged.

    DDP holds it in C++, unseen by the garbage collector, so it refers to the model and handler only weakly.

    Attributes:
        hook: starts to average a bucket.
        auto_hook: the same, if that chooses a format.
        is_plain: whether ``hook`` compresses nothing.
        yields_to_script: whether a script may register a hook of its own in place of this one.
    """

    hook: Callable[[Any], torch.futures.Future[Tensor]]
    auto_hook: AutoFormatHook | None = None
    is_plain = False

    def __init__(self, handler: AllReduceHandler, model: DistributedDataParallel) -> None:
        self.yields_to_script = handler.state.began_under_auto
        self._run_state = handler.state
        self._handler = weakref.ref(handler)
        self._model = weakref.ref(model)
        self._should_reduce = handler._make_should_reduce_callback(model)
        self._reduces = False

    def take_torch_hook(self, hook: TorchHook) -> None:
        """Run a compression hook that the script registers, compete with it, or replace it."""
        if self.is_plain:
            self.hook = hook
        elif self.auto_hook is not None:
            self.auto_hook.compete_with(hook)
            self._run_state.script_hook = hook.name
        else:
            hook.warn_of_replacement()

    @_disable_dynamo
    def reduce(self, bucket: Any) -> torch.futures.Future[Tensor]:
        if bucket.index() == 0:
            self._reduces = self._should_reduce()
            handler = self._handler()
            model = self._model()
            if self._reduces and handler is not None and model is not None:
                handler._schedule_replica_check(model)

        if self._reduces:
            return self.hook(bucket)
        future = make_gradient_future(bucket.buffer())
        future.set_result(bucket.buffer())
        return future

    def __getstate__(self) -> dict[str, Any]:
        return {}  # DDP pickles its hooks, but its copy does not call them


def _get_run_conditions(state: RunState, link_users: float, plain_itemsize: int) -> RunConditions:
    conditions = state.get_run_conditions(link_users, can_use_idle_link=True)
    if state.stock != StockJob():  # the model is sharded
        return conditions._replace(sharded_itemsize=torch.bfloat16.itemsize * state.stock.relative_traffic)
    return conditions._replace(plain_itemsize=plain_itemsize)


def _read_other_waits(stopwatch: Stopwatch, transport: ProcessTransport | None) -> float:
    """Return the seconds in the collectives of torch and the Trainer. Every method keeps the script's."""
    return stopwatch.seconds + (transport.waited_seconds if transport else 0.0)


def _count_link_users(hosts: Hosts) -> float:
    """Return how many senders' bytes cross the busiest link. On unequal hosts each worker is a sender."""
    sizes = list(Counter(hosts or ()).values())
    workers = sum(sizes)
    return max(size * (workers - size) for size in sizes) / (workers - 1) if len(set(sizes)) > 1 else 1.0


def may_span_multiple_hosts(hosts: Hosts) -> bool:
    """Return whether gradients should be quantized: True unless all workers are known to share one host."""
    return hosts is None or len(set(hosts)) > 1
