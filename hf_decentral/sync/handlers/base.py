"""The interface through which the plugin, the Trainer and checkpoints keep workers synchronized."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.errors import DecentralizedError
from hf_decentral.sync.allreduce.reducer.join import NodeJoin
from hf_decentral.sync.gossip import registry
from hf_decentral.sync.gossip.averaging.rules import mark_ddp_ignored_tensors
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.earlier_trainings import record_end_of_training
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.handlers.tally import StepStatistics, TrafficCounters
from hf_decentral.sync.replicas import replicas
from hf_decentral.sync.replicas.parameters import (
    find_trained_models,
    get_script_optimizer,
    get_trainable_shards,
)
from hf_decentral.sync.transport import ProcessTransport, find_host_of_each_worker, messages
from hf_decentral.sync.transport.groups import create_ring_group
from hf_decentral.sync.transport.lost import (
    WorkerStatusStore,
    is_connection_error,
    summarize_distributed_error,
)
from hf_decentral.sync.transport.processes import (
    compute_ring_traffic_factor,
    gather_from_all_processes,
    open_transport,
)
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.sync.transport.stopwatch import Stopwatch
from hf_decentral.topology.base import Hosts
from hf_decentral.utils.combinations import ELASTIC, make_refusal

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
    from hf_decentral.sync.gossip.handle import Gossip
    from hf_decentral.sync.transport.nodes import Node


class SyncHandler:
    """Base class for keeping workers' models in sync, by gossip or All-Reduce. The default methods assume
    that all workers hold equal weights.

    Attributes:
        replicas_differ: whether each worker has its own weights, loss and optimizer state.
        reduces_gradients: whether gradients are averaged between the workers.
        node: the processes with which this one averages its gradients by DDP, to gossip as one; or None.
        models: the prepared models that are being trained.
        optimizers: the prepared optimizers.
        state: the machines, link, chosen formats and shares of the run.
        tally: the step times and traffic for the report at the end of a run.
        traffic, messages, ddp, checkpoints: the parts that serve the report, small messages, DDP and saves.
        measures_distance: whether the distance between the workers' parameters can be computed.
        save_on_signal: a callback that saves the last complete step if a stop signal arrives during a long
            wait for other hosts.
        has_training_ended: returns whether this worker has taken its last step; None if that is unknown.
        stays_ahead: whether steps end at the look-ahead's point, since only a Trainer reads the weights.
        while_moving_weights: returns the context in which the look-ahead moves them outside a step.
    """

    replicas_differ = False
    reduces_gradients = False
    measures_distance = True
    stays_ahead = False
    node: Node | None = None

    def __init__(self, config: SyncConfig) -> None:
        self.config = config
        self.models: list[nn.Module] = []
        self.optimizers: list[Optimizer] = []
        self.state = RunState()
        self.tally = StepStatistics()
        self.save_on_signal: Callable[[], object] | None = None
        self.has_training_ended: Callable[[], bool | None] = lambda: None
        self.while_moving_weights: Callable[[], AbstractContextManager[object]] = nullcontext
        self._looking_ahead: list[Callable[[nn.Module, bool, Any], None]] = []
        self._clear_offsets: Callable[[list[Optimizer], list[Tensor]], bool] = lambda *_: False
        self._step_hooks: list[RemovableHandle] = []
        self._reducers: weakref.WeakKeyDictionary[nn.Module, QuantizedAllReduce] = weakref.WeakKeyDictionary()
        self.traffic = Traffic(self)
        self.messages = SmallMessages(self)
        self.ddp = DDPGroup(self)
        self.checkpoints = CheckpointSupport(self)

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
    def separate_workers(self) -> int:
        """The number of workers, where the replicas of a node that gossips as one count once."""
        return len(self.state.nodes) or self.config.workers

    # ---- setup and teardown: all collective ----

    def join_node(self, model: nn.Module) -> None:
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
        from hf_decentral.sync.allreduce import look_ahead

        _expose_inner_step_hooks(optimizer)
        self._step_hooks += self.tally.watch_optimizer(optimizer, self.traffic.read_counters)
        self.optimizers.append(optimizer)
        self.state.optimizer_types = [type(get_script_optimizer(o)) for o in self.optimizers]
        self.state.optimizer_refs = list(map(weakref.ref, self.optimizers))
        self._step_hooks.append(look_ahead.configure_look_ahead(optimizer, models, self))
        self._clear_offsets = look_ahead.zero_look_ahead_offsets
        if look_ahead.can_move_weights(optimizer):
            self._looking_ahead.append(partial(look_ahead.move_weights, optimizer))

    def move_weights(self, model: nn.Module, ahead: bool) -> None:
        """Give a model the look-ahead's point for a training pass, or else its optimizer's own weights.

        Collective inside a node of ZeRO, if they have to move.
        """
        for move in self._looking_ahead:
            move(model, ahead, self)

    def quantizes_gradients_of(self, optimizer: Optimizer) -> bool:
        """Return whether this optimizer's gradients are quantized between hosts."""
        return bool(find_trained_models(optimizer, list(self._reducers))) and self.config.workers > 1

    def prepare_model(self, model: nn.Module) -> None:
        """Register a new model for synchronization; call it after preparing the model's optimizers."""
        mark_ddp_ignored_tensors(model)
        registry.notify_averaging_rules_changed()
        self.models.append(model)

    def release_models_and_optimizers(self) -> None:
        """Drop the references to models and optimizers. Their hooks stay, so the caller can train on."""
        self.traffic.keep_totals()
        while self._step_hooks:
            self._step_hooks.pop().remove()
        if self.models:
            record_end_of_training()
        self.models = []
        self.optimizers = []
        self._looking_ahead = []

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
        with self.translate_errors(), self.traffic.time_backward(sync_gradients):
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

    def averaged(self, model: nn.Module) -> AbstractContextManager[nn.Module]:
        """Return a context in which the model holds the mean of all workers. Collective.

        Under streamed gossip, the lagging shared model stands in for the mean.
        """
        return nullcontext(model)

    def try_swap_in_common_model(self, may_be_last: bool) -> bool:
        """Give the trained models equal weights until the next step, without sending them. Collective.

        Returns False if that needs :meth:`average_parameters`, as it always does at the end of a training.
        """
        return False

    def catch_up_if_ended(self, may_be_last: bool = False) -> bool:
        """Bring a lagging common model close to the workers' mean, if no step is left. Collective.

        Args:
            may_be_last: whether to catch up a copy of it, if the end of training is unknown.

        Returns:
            Whether training may continue with a lagging common model, so that no full model should be sent.
        """
        return False

    def average_parameters(self, model: nn.Module) -> None:
        """Give every worker the mean of all workers' values of a model, permanently. Collective."""
        self.move_weights(model, ahead=False)
        for handle in self.handles:
            if handle.exchange.is_swapped_in:
                handle.exchange.restore_local_weights()
        are_hidden = (handle.slices.has_hidden_differences(handle.transport) for handle in self.handles)
        if self.find_diverged_tensors(model, whole=True) or any(are_hidden):
            for handle in self.handles:
                handle.average_parameters(model)

    def find_diverged_tensors(self, model: nn.Module, whole: bool = False) -> list[Tensor]:
        """Return a model's tensors that differ between workers and that gossip does not average, such as
        BatchNorm's statistics. Collective.

        Args:
            whole: also check the parameters that gossip averages.
        """
        if self.config.workers == 1 or not (handles := self.handles):
            return []
        from hf_decentral.sync.gossip import consensus  # only gossip loads it

        return consensus.find_diverged_tensors(model, handles[0].replica_transport, whole)

    @property
    def handles(self) -> list[Gossip]:
        """The :class:`Gossip` objects of this handler's optimizers, oldest first; empty without gossip."""
        return []

    def exchanges_parameters(self, model: nn.Module) -> bool:
        """Return whether a decentralized optimizer averages any of this model's parameters by gossip."""
        params = {id(p) for p in model.parameters()}
        return any(handle.averages_any_of(params) for handle in self.handles)

    # ---- state ----

    def state_dict(self) -> list[dict[str, Tensor]]:
        """Return this process's synchronization state, such as quantization residuals, one dict per model."""
        return []

    def load_state_dict(self, state: Iterable[dict[str, Tensor]]) -> None:
        """Restore this process's synchronization state from :meth:`state_dict`."""

    # ---- collectives ----

    def gather(self, value: Any) -> list[Any]:
        """Gather a Python value from every process; raise :class:`PeerLost` if one does not answer.
        Collective.
        """
        if (transport := self._find_open_transport()) is not None:
            return gather_from_all_processes(transport, value)
        with self.translate_errors():
            return messages.gather(value) if self.config.workers > 1 else [value]

    def mean(self, value: float) -> float:
        """Return the mean of a number over all processes, bitwise equal on all. Collective."""
        return fmean(self.gather(value))

    def gather_between_hosts(self, rows: list[list[float]]) -> list[list[float]]:
        """Add to this launch's equally long ``rows`` those of a lighthouse's other hosts. Collective."""
        return rows

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Turn an error of torch.distributed into a :class:`PeerLost` that names the worker."""
        try:
            yield
        except RuntimeError as error:
            if self.config.workers == 1 or not is_connection_error(error) or not dist.is_initialized():
                raise
            if (transport := self._find_open_transport()) is not None:
                raise transport.translate_error(error) from error
            others = [rank for rank in range(dist.get_world_size()) if rank != dist.get_rank()]
            raise WorkerStatusStore(dist.get_rank(), "before").make_peer_lost_error(
                others, -1, summarize_distributed_error(error)
            ) from error

    def _find_open_transport(self) -> ProcessTransport | None:
        # An optimizer's comes first: it knows in which round the others wait.
        transports = (handle.transport for handle in self.handles)
        return next((t for t in transports if isinstance(t, ProcessTransport)), self.messages.opened)


class _Part:
    """An object that does one job for the handler that owns it."""

    def __init__(self, handler: SyncHandler) -> None:
        self.handler = handler


class Traffic(_Part):
    """The traffic and waits of one process. ``stopwatch`` times torch's and the Trainer's collectives."""

    def __init__(self, handler: SyncHandler) -> None:
        super().__init__(handler)
        self.stopwatch = Stopwatch()
        self._sent = _Total("sent_bytes")
        self._waited = _Total("waited_seconds")

    @property
    def sent_bytes(self) -> float:
        """Bytes that this process has sent."""
        return self._sent.get_total(self._list_senders())

    @property
    def waited_seconds(self) -> float:
        """Seconds that this process has waited for others."""
        return self._waited.get_total(self._list_senders())

    def read_counters(self) -> TrafficCounters:
        """Return the bytes that this process has sent to remote workers, and the seconds it has waited."""
        tally = self.handler.tally
        workers = self.handler.config.workers
        small = self.handler.messages.opened
        sent = averaged = 0.0
        for transport in (small, *(handle.transport for handle in self.handler.handles)):
            if isinstance(transport, ProcessTransport):
                # On a transport between nodes, every peer is remote.
                peers = (tally.remote or ()) if transport.workers == workers else range(transport.workers)
                sent += sum(transport.sent_to[peer] for peer in peers)
                averaged += sum(transport.averaged_to[peer] for peer in peers)
        share = compute_ring_traffic_factor(workers) if tally.ring_leaves else 0.0
        return TrafficCounters(sent + averaged, self.read_waited_seconds(), share, averaged)

    def read_waited_seconds(self) -> float | None:
        """Return the seconds that this process has waited for communication; None if that is unknown."""
        small = self.handler.messages.opened
        waited = self.waited_seconds + self.stopwatch.seconds
        return waited if small is None else waited + small.waited_seconds

    def read_all_waited_seconds(self) -> float:
        """Return this process's waits in exchanges, and in the Trainer's or script's collectives."""
        return (self.read_waited_seconds() or 0.0) + script_collectives.seconds

    @contextmanager
    def time_wait(self) -> Iterator[None]:
        """Return a context whose duration counts as a wait for communication."""
        before = script_collectives.seconds
        with nullcontext() if self.handler.tally.remote is None else self.stopwatch.time_block():
            yield
        script_collectives.seconds = before  # or this wait would count twice

    def time_backward(self, sync_gradients: bool) -> AbstractContextManager[None]:
        """Return a context that times a backward pass. Gossip may overlap any pass of a step."""
        communicates = sync_gradients or self.handler.replicas_differ
        return self.handler.tally.time_part("backward" if communicates else "local backward")

    def keep_totals(self) -> None:
        """Keep what the current optimizers and reducers have counted, before they are dropped."""
        self._sent.keep(self._list_senders())
        self._waited.keep(self._list_senders())

    def _list_senders(self) -> Sequence[object]:
        return self.handler.handles


class _Total:
    """The sum of one attribute, such as ``sent_bytes``, over a changing set of senders."""

    def __init__(self, counter: str) -> None:
        self._counter = counter
        self._kept = 0.0
        self._included: weakref.WeakKeyDictionary[object, float] = weakref.WeakKeyDictionary()

    def get_total(self, senders: Sequence[object]) -> float:
        """Return the total of these senders and of all removed ones."""
        return self._kept + float(sum(getattr(s, self._counter) - self._included.get(s, 0) for s in senders))

    def keep(self, senders: Sequence[object]) -> None:
        """Keep what these senders have counted, before any of them is dropped."""
        self._kept = self.get_total(senders)
        self._included.update({sender: getattr(sender, self._counter) for sender in senders})


class SmallMessages(_Part):
    """The handler's transport for small collectives outside optimizer steps."""

    opened: ProcessTransport | None = None

    @property
    def transport(self) -> ProcessTransport:
        """The transport. The first use opens it, and is collective."""
        if self.opened is None:
            self.opened = open_transport(self.handler.config.comm_timeout, self.handler.config.mesh)
        return self.opened

    def find_worker_hosts(self) -> Hosts:
        """Return the number of the host (machine) that each worker runs on. Collective."""
        config = self.handler.config
        return config.hosts or (find_host_of_each_worker(self.transport) if config.workers > 1 else None)

    def close(self) -> None:
        """Free the transport's threads and process groups, if it is open."""
        if self.opened is not None:
            self.opened.release()
            self.opened = None


class DDPGroup(_Part):
    """The processes with which DDP averages this one's gradients: all, unless a node is one worker."""

    @property
    def is_used(self) -> bool:
        """Whether models are wrapped in DistributedDataParallel."""
        return self.handler.reduces_gradients

    def open_join(self) -> NodeJoin | None:
        """Return what lets a node's processes run unequal backward passes in a new training. Collective."""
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
        for model, reducer in self.handler._reducers.items():
            if model.module is module:
                reducer.set_parameters(params)


class CheckpointSupport(_Part):
    """Makes a worker's weights and optimizer state ready for a checkpoint, and checks them."""

    def gather_moments(self) -> AbstractContextManager[None]:
        """Return the context of a checkpoint, in which sliced moments can be saved in full. Collective."""
        return nullcontext()

    @contextmanager
    def use_local_weights(self) -> Iterator[None]:
        """Return a context that swaps out the common model, to save this worker's state.

        Collective inside the worker.
        """
        with ExitStack() as stack:
            for handle in self.handler.handles:
                stack.enter_context(handle.use_local_weights())
            yield

    def find_drifted_processes(self) -> list[int]:
        """Return the ranks whose weights have drifted from the first worker's under All-Reduce. Collective.

        It only detects drift, so that it is quick even after a stop signal. The next training step repairs
        the weights.
        """
        handler = self.handler
        mesh = self.handler.config.mesh
        optimizers = filter(handler.keeps_replicas_equal, handler.optimizers)
        trained = (p for optimizer in optimizers for p in get_trainable_shards(optimizer))
        shard = 0 if mesh is None else int(mesh.mesh.min())
        if found := replicas.find_drifted_ranks(trained, shard, handler.gather):
            handler.request_replica_check()
        return found


def _expose_inner_step_hooks(optimizer: Any) -> None:
    """Let a wrapper without step hooks, as DeepSpeed's optimizers are, register them on the one inside."""
    inner = optimizer
    while not hasattr(inner, "_optimizer_step_pre_hooks") and hasattr(inner, "optimizer"):
        inner = inner.optimizer
    if inner is not optimizer:
        for when in ("pre", "post"):
            for name in (f"register_step_{when}_hook", f"_optimizer_step_{when}_hooks"):
                setattr(optimizer, name, getattr(inner, name))


def describe_workers(workers: int, processes: int, nodes: Sequence[Sequence[int]] = ()) -> str:
    """Return a phrase such as "4 workers of 2 processes". ``nodes`` has the ranks of each worker."""
    shared = f" of {processes // workers} processes" if processes > workers else ""
    if len(set(sizes := [str(len(ranks)) for ranks in nodes])) > 1:
        shared = f" of {' + '.join(sizes)} processes"
    elif workers and processes % workers:
        shared = f" with {processes} processes in all"
    return f"{workers} worker{'s' * (workers != 1)}{shared}"


def make_loop_not_fault_tolerant_error() -> DecentralizedError:
    """Return the error for a fault-tolerant run whose loop does not take its steps from the plugin."""
    other = "a loop that counts its own steps"
    return make_refusal(ELASTIC, other, f"a lighthouse was given to {other}")
