"""``SyncHandler``: the interface through which the plugin, the Trainer and checkpoints sync the workers."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from statistics import fmean
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.sync.gossip import registry
from hf_decentral.sync.gossip.averaging.rules import mark_ddp_ignored_tensors
from hf_decentral.sync.gossip.stream.streams import Streams
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.earlier_trainings import record_end_of_training
from hf_decentral.sync.handlers.parts.look_ahead import LookAheadOffsets
from hf_decentral.sync.handlers.parts.messages import SmallMessages
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.handlers.tally import StepStatistics, Traffic
from hf_decentral.sync.replicas import replicas
from hf_decentral.sync.replicas.parameters import (
    find_trained_models,
    forward_step_hooks_to_inner_optimizer,
    get_script_optimizer,
    get_trainable_shards,
)
from hf_decentral.sync.transport import ProcessTransport, messages
from hf_decentral.sync.transport.groups import create_ring_group
from hf_decentral.sync.transport.lost import (
    WorkerStatusStore,
    is_connection_error,
    summarize_distributed_error,
)
from hf_decentral.sync.transport.processes import gather_from_all_processes

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
    from hf_decentral.sync.allreduce.reducer.join import NodeJoin
    from hf_decentral.sync.gossip.handle import Gossip
    from hf_decentral.sync.gossip.reads.model import OneModel
    from hf_decentral.sync.transport.nodes import Node


class SyncHandler:
    """The gradient-sync handler, which keeps the workers' models in sync in place of DDP's All-Reduce.

    ``DecentralizedPlugin.attach`` creates one from the settings, and ``plugin.handler`` returns it. Its
    subclasses implement gossip, All-Reduce with or without compression, and fault-tolerant training. The
    Accelerator calls the handler in ``prepare`` and ``backward``, so a script needs it only to exchange small
    values, such as a validation loss, through :meth:`gather` and :meth:`mean`.
    """

    # These defaults describe workers that all hold equal weights, as under DDP; subclasses override them.
    replicas_differ = False
    """Whether each worker has its own weights, loss and optimizer state."""
    reduces_gradients = False
    """Whether gradients are averaged between the workers."""
    may_average_gradients = True
    """Whether they are, or may be later, if only inside a node."""
    measures_distance = True
    """Whether the distance between the workers' parameters can be computed."""
    node: Node | None = None
    """The processes that average their gradients with this one by DDP, and gossip as one worker."""
    one_model: OneModel | None = None
    """Gives a script that reads its model the workers' mean; None unless several workers gossip."""
    successor: SyncHandler | None = None
    """The handler that has replaced this one, while ``method=auto`` uses the other engine."""

    def __init__(self, config: SyncConfig) -> None:
        self.config = config
        self.state = RunState()
        self.has_full_weights = True  # whether one process can read the model without the others
        self.tally = StepStatistics()
        self.models: list[nn.Module] = []
        self.optimizers: list[Optimizer] = []
        self.quantized_reducers: weakref.WeakKeyDictionary[nn.Module, QuantizedAllReduce] = (
            weakref.WeakKeyDictionary()
        )
        self._step_hooks: list[RemovableHandle] = []

        # This callback saves the last complete step if a stop signal arrives in a long wait for other hosts.
        self.save_on_signal: Callable[[], object] | None = None
        # This context surrounds each average of all workers' weights, so that topology="auto" can choose
        # streamed gossip before a slow one.
        self.full_average_context: Callable[[], AbstractContextManager[None]] = nullcontext

        # The handler delegates to these helpers, which are defined below and in parts/.
        self.traffic = Traffic(self)
        self.messages = SmallMessages(self)
        self.ddp = DDPGroup(self)
        self.checkpoints = CheckpointSupport(self)
        self.look_ahead = LookAheadOffsets(self)
        self.streams = Streams(self)

    def continue_from(self, earlier: SyncHandler) -> None:
        """Take over a run's state, counters and connections from a handler that has no models left."""
        self.state = earlier.state
        self.tally = earlier.tally
        self.has_full_weights = earlier.has_full_weights
        self.save_on_signal = earlier.save_on_signal
        self.traffic.continue_from(earlier.traffic)
        self.messages = earlier.messages
        self.messages.handler = self
        self.successor = None
        earlier.successor = self

    @property
    def uses_stock_all_reduce(self) -> bool:
        """Whether gradients are averaged by torch's unmodified All-Reduce, with no compression or gossip."""
        return False

    @property
    def writes_final_outputs(self) -> bool:
        """Whether this launch should write the run's final outputs; in fault-tolerant training only one host
        does.
        """
        return True

    @property
    def num_separate_workers(self) -> int:
        """The number of workers, where the replicas of a node that gossips as one count once."""
        return len(self.state.nodes) or self.config.workers

    # ---- setup and teardown: all collective ----

    def group_node_processes_into_one_worker(self, model: nn.Module) -> None:
        """Set :attr:`node`, once the machines are known and before the first model is wrapped."""

    def prepare_ddp(self, model: DistributedDataParallel) -> None:
        """Set up gradient communication for a model that was just wrapped in DDP."""

    def replaces_fsdp_all_reduce(self, reduce_dtype: torch.dtype | None) -> bool:
        """Return whether this handler does the communication between workers, so that FSDP2 must only shard
        inside each worker.
        """
        return True

    def prepare_fsdp(self, model: nn.Module) -> None:
        """Set up communication between workers for a model that FSDP2 has sharded."""

    def prepare_optimizer(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> None:
        """Register a new optimizer for synchronization; ``models`` are all models prepared so far."""
        forward_step_hooks_to_inner_optimizer(optimizer)
        self._step_hooks += self.tally.register_statistics_hooks(optimizer, self.traffic.read_counters)
        self.optimizers.append(optimizer)
        self.state.optimizer_types = [type(get_script_optimizer(prepared)) for prepared in self.optimizers]
        self.state.optimizer_refs = [weakref.ref(prepared) for prepared in self.optimizers]
        self._step_hooks.append(self.look_ahead.prepare_optimizer(optimizer, models))
        self.state.trained_models.update(find_trained_models(optimizer, models))
        self.look_ahead.watch_passes()

    @property
    def is_learning_rate_zero(self) -> bool:
        """Whether no optimizer's next step would train."""
        return all(group.get("lr") == 0 for optimizer in self.optimizers for group in optimizer.param_groups)

    def quantizes_gradients_of(self, optimizer: Optimizer) -> bool:
        """Return whether this optimizer's gradients are quantized between hosts."""
        quantized_models = find_trained_models(optimizer, list(self.quantized_reducers))
        return bool(quantized_models) and self.config.workers > 1

    def prepare_model(self, model: nn.Module) -> None:
        """Register a new model for synchronization; call it after preparing the model's optimizers."""
        mark_ddp_ignored_tensors(model)
        registry.notify_averaging_rules_changed()
        self.models.append(model)
        for optimizer in self.optimizers:
            self.state.trained_models.update(find_trained_models(optimizer, [model]))
        self.look_ahead.watch_passes()

    def release_models_and_optimizers(self) -> None:
        """Drop the references to models and optimizers. Their hooks stay, so the caller can train on."""
        self.traffic.store_sent_bytes_and_waited_seconds()
        while self._step_hooks:
            self._step_hooks.pop().remove()
        if self.models:
            record_end_of_training()
        self.models = []
        self.optimizers = []
        self.state.trained_models.clear()
        self.look_ahead.release_optimizers()

    def close(self) -> None:
        """Stop synchronizing the current models, and free the threads and process groups. New models may be
        prepared afterwards.
        """
        self.release_models_and_optimizers()
        self.messages.close()

    # ---- training ----

    def iterate_steps(
        self, start: int, total: int, stateful: Mapping[str, Any], shared_settings: Mapping[str, object]
    ) -> Iterable[int]:
        """Return the step numbers that a training loop should run, by default ``range(start, total)``.

        Args:
            stateful: further training state, such as a scheduler, by name; sent to hosts that join late.
            shared_settings: the settings that must be equal on all hosts, by their name in error messages.
        """
        return range(start, total)

    def averages_gradients_of(self, module: nn.Module) -> bool:
        """Return whether this step averages the gradients of the model inside a DDP wrapper."""
        return self.reduces_gradients

    def before_backward(self, loss: Tensor, scaler: GradScaler | None) -> None:
        """Receive the unscaled loss just before the backward pass. A hook for subclasses that need it; does
        nothing by default.
        """

    @contextmanager
    def backward_context(self, sync_gradients: bool) -> Iterator[None]:
        """Return the context for a backward pass, which raises :class:`PeerLost` for a lost worker;
        ``sync_gradients`` is False while gradients only accumulate.
        """
        with self.translate_errors(), self.tally.time_part("backward"):
            yield

    def discard_gradients_if_worker_lost(self, expected_workers: int) -> bool:
        """Return whether the last gradient mean lacks one of ``expected_workers`` workers; it must then be
        redone.
        """
        return False

    def keeps_replicas_equal(self, optimizer: Optimizer) -> bool:
        """Return whether this optimizer's parameters should be equal on all workers."""
        return True

    def request_replica_check(self) -> None:
        """Ask the next step to compare the workers' weights and repair any drift; by default do nothing."""

    @contextmanager
    def averaged(self, model: nn.Module) -> Iterator[nn.Module]:
        """Return a context in which the model holds the mean of all workers. Collective."""
        with self.look_ahead.mark_evaluation():
            yield model

    def average_parameters(self, model: nn.Module) -> None:
        """Give every worker the mean of all workers' values of a model, permanently. Collective."""
        self.look_ahead.remove_offsets(model)

        # The float32 master weights are compared too, since they may differ between workers even if the
        # model's lower-precision weights are equal.
        is_averaging_needed = self.find_diverged_tensors(model, whole=True) or any(
            handle.slices.master_weights_differ_across_workers(handle.transport) for handle in self.handles
        )
        if is_averaging_needed:
            for handle in self.handles:
                handle.average_parameters(model)

    def find_diverged_tensors(self, model: nn.Module, whole: bool = False) -> list[Tensor]:
        """Return a model's tensors that differ between workers and that gossip does not average, such as
        BatchNorm's statistics. Collective.

        Args:
            whole: also check the parameters that gossip averages.
        """
        if self.config.workers == 1:
            return []
        handles = self.handles
        if not handles:
            return []

        # The import is local, since only runs that gossip need this module.
        from hf_decentral.sync.gossip import consensus

        return consensus.find_diverged_tensors(model, handles[0].transport_for_unsliced_tensors, whole)

    @property
    def handles(self) -> list[Gossip]:
        """The :class:`Gossip` objects of this handler's optimizers, oldest first; empty without gossip."""
        return []

    def exchanges_parameters(self, model: nn.Module) -> bool:
        """Return whether a decentralized optimizer averages any of this model's parameters by gossip."""
        param_ids = {id(p) for p in model.parameters()}
        return any(handle.averages_any_of(param_ids) for handle in self.handles)

    # ---- state ----

    def state_dict(self) -> list[dict[str, Tensor]]:
        """Return this process's synchronization state, such as quantization residuals, one dict per model."""
        return []

    def load_state_dict(self, state: Iterable[dict[str, Tensor]]) -> None:
        """Restore this process's synchronization state from :meth:`state_dict`."""

    # ---- collectives ----

    def gather(self, value: Any) -> list[Any]:
        """Return a list of every process's value, in the order of their ranks. Collective.

        The value may be a number, text, tensor or array, or a container or dataclass of them. Unlike
        ``plugin.gather``, this method does not pickle, so it runs no code that another machine sends.

        Raises:
            MismatchError: a value of another type.
            PeerLost: a worker did not answer within the deadline.
        """
        transport = self._find_open_transport()
        if transport is not None:
            return gather_from_all_processes(transport, value)
        with self.translate_errors():
            return messages.gather(value) if self.config.workers > 1 else [value]

    def mean(self, value: float) -> float:
        """Return the mean of a number over all processes, bitwise equal on all. Collective."""
        return fmean(self.gather(value))

    def gather_between_hosts(self, local_vectors: list[list[float]]) -> list[list[float]]:
        """Return the given vectors together with those of a fault-tolerant run's other hosts. Collective.

        Any other run has a single launch, so it gets the given vectors back.

        Args:
            local_vectors: equally long lists of numbers from this launch, such as one for each worker with
                its speed and label counts.
        """
        return local_vectors

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Turn an error of torch.distributed into a :class:`PeerLost` that names the worker."""
        try:
            yield
        except RuntimeError as error:
            if self.config.workers == 1 or not is_connection_error(error) or not dist.is_initialized():
                raise
            transport = self._find_open_transport()
            if transport is not None:
                raise transport.make_peer_lost_error(error) from error

            other_ranks = [rank for rank in range(dist.get_world_size()) if rank != dist.get_rank()]
            status_store = WorkerStatusStore(dist.get_rank(), "before")
            cause = summarize_distributed_error(error)
            raise status_store.make_peer_lost_error(other_ranks, -1, cause) from error

    def _find_open_transport(self) -> ProcessTransport | None:
        # A gossiping optimizer's transport is preferred, since it knows in which step the other workers wait.
        for handle in self.handles:
            if isinstance(handle.transport, ProcessTransport):
                return handle.transport
        return self.messages.transport_if_open


class DDPGroup:
    """The processes with which DDP averages this one's gradients: all, unless a node is one worker."""

    def __init__(self, handler: SyncHandler) -> None:
        self.handler = handler

    @property
    def is_used(self) -> bool:
        """Whether models are wrapped in DistributedDataParallel."""
        return self.handler.reduces_gradients

    def open_join(self) -> NodeJoin | None:
        """Return the object that lets a node's processes run unequal numbers of backward passes.

        Each training needs a new one. It is None unless a node is one worker. Collective.
        """
        return None

    def release(self) -> None:
        """Free a node's group, once the handler is closed and trains no further model. Collective."""

    def create_process_group(self, model: DistributedDataParallel) -> Any:
        """Return a new group of these processes, for a model's gradients. Collective."""
        return create_ring_group(model, self.handler.config.comm_timeout)

    def gather(self, value: Any) -> list[Any]:
        """Return a value of each of these processes. Collective among them."""
        return self.handler.gather(value)

    def set_averaged_parameters(self, module: nn.Module, params: Mapping[str, Tensor]) -> None:
        """Expect other parameters from the model inside a DDP wrapper, as after unfreezing. Collective."""
        for ddp_model, reducer in self.handler.quantized_reducers.items():
            if ddp_model.module is module:
                reducer.set_parameters(params)


class CheckpointSupport:
    """Makes a worker's weights and optimizer state ready for a checkpoint, and checks them."""

    def __init__(self, handler: SyncHandler) -> None:
        self.handler = handler

    def gather_moments(self) -> AbstractContextManager[None]:
        """Return a context in which optimizer moments that a node has sliced are full again. Collective."""
        return nullcontext()

    def find_drifted_processes(self) -> list[int]:
        """Return the ranks whose weights have drifted from the first worker's under All-Reduce. Collective.

        It only detects drift, so that it is quick even after a stop signal. The next training step repairs
        the weights.
        """
        handler = self.handler
        optimizers = filter(handler.keeps_replicas_equal, handler.optimizers)
        params = (param for optimizer in optimizers for param in get_trainable_shards(optimizer))
        # Processes that hold the same shard share a mesh, so its lowest rank identifies the shard.
        mesh = handler.config.mesh
        shard_id = 0 if mesh is None else int(mesh.mesh.min())

        drifted_ranks = replicas.find_drifted_ranks(params, shard_id, handler.gather)
        if drifted_ranks:
            handler.request_replica_check()
        return drifted_ranks


class CurrentHandler:
    """An attribute for objects that outlive a handler. It gives the handler's successor, if it has one."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __set__(self, holder: object, handler: SyncHandler) -> None:
        vars(holder)[self._name] = handler

    def __get__(self, holder: object, owner: type) -> SyncHandler:
        handler: SyncHandler = vars(holder)[self._name]
        return handler.successor or handler
