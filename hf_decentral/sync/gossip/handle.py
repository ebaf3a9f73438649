"""The handle that ``gossip(optimizer)`` returns: the mean of all workers, counters and checkpoints."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Protocol, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.migrations import GOSSIP_VERSION, upgrade_gossip_state
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip import consensus, registry, stopping
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.averaging.base import GossipPlan
from hf_decentral.sync.gossip.bucket_exchange import BucketExchange
from hf_decentral.sync.gossip.clipping import RecentSteps, start_sharing_norms, stop_sharing_norms
from hf_decentral.sync.gossip.exchange import WeightExchange
from hf_decentral.sync.gossip.reads.patches import use_local_weights
from hf_decentral.sync.gossip.step import GossipStep
from hf_decentral.sync.replicas.checks import Describe
from hf_decentral.sync.replicas.parameters import (
    drop_gradients,
    find_fsdp_modules,
    get_params,
)
from hf_decentral.sync.transport import Transport
from hf_decentral.topology.base import Topology
from hf_decentral.utils.patching import temporarily_set_attributes

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.stream.exchange import Stream


class _OneModel(Protocol):
    """What a handle uses of ``reads.model.OneModel``, which imports this module."""

    is_equal: bool

    @property
    def is_swapped_in(self) -> bool: ...

    def restore_local_weights(self) -> None: ...

    def pause(self) -> AbstractContextManager[None]: ...

    def averaged(self, model: nn.Module) -> AbstractContextManager[None]: ...

    def apply_exchange(self, optimizer: Optimizer) -> AbstractContextManager[None]: ...


class Gossip(GossipStep):
    """The object that controls a decentralized optimizer's averaging, as ``gossip(optimizer)`` returns it.

    Use it to average the model over all workers, read traffic counters, and save or load the gossip state.

    Attributes:
        process: the PID of the training process, to tell it from its forks.
        one_model: swaps the mean in for the script's reads; None without a plugin.
    """

    def __init__(self, optimizer: Optimizer, name: Describe, transport: Transport, plan: GossipPlan) -> None:
        super().__init__(optimizer, name, transport, plan)
        self.process = os.getpid()
        self._remove_hooks: Callable[[], None] = lambda: None
        # A worker that has skipped optimizer steps must make up for their exchanges before a collective, or
        # its neighbours would hang. The SyncHandler sets this callback to do so.
        self.before_collective: Callable[[], None] = lambda: None
        self._is_in_rescue_save = False
        self.one_model: _OneModel | None = None
        self.recent_steps = RecentSteps()
        self.exchange = _create_weight_exchange(self)
        registry.register_gossip_handle(self)
        if len(transport.local) == 1:  # a simulator's norm is that of all its workers
            start_sharing_norms(self)

    def list_trained_params(self) -> list[Tensor]:
        """Return the optimizer's parameters that are not frozen."""
        return [p for p in get_params(self.optimizer) if p.requires_grad]

    def set_plan(self, plan: GossipPlan) -> None:
        """Replace the gossip settings (topology, averaging method, and when in a step to average) without
        communicating. During training call ``switch_topology``, which also synchronizes the workers.
        """
        self.plan = plan
        self.exchange = _create_weight_exchange(self, self.exchange)

    @property
    def stream(self) -> Stream | None:
        """The exchange, if gossip is streamed."""
        return cast("Stream", self.exchange) if self.exchange.is_streamed else None

    def store_model_and_hook_remover(self, model: nn.Module | None, remove_hooks: Callable[[], None]) -> None:
        """Store the model that the optimizer trains, and the function that :meth:`remove` calls to unregister
        the gossip hooks.
        """
        self._remove_hooks = remove_hooks
        self._fsdp_modules = find_fsdp_modules(model)
        self.named = model if self.plan.rules else None

    def apply_pending_exchange(self) -> None:
        """Wait for the pending exchange with the neighbours and apply it to the parameters now, instead of in
        the next optimizer step.
        """
        with self._write_between_steps():
            self.exchange.apply_round_in_flight()
            self.slices.copy_to_model()

    def average_with_neighbours(self) -> None:
        """Average the parameters with the neighbours', unless that is done or they hold the workers' mean."""
        if not (self._has_nothing_to_average or self._holds_mean):
            with self._write_between_steps():
                self.exchange.begin_and_apply_round_if_due()

    def _write_between_steps(self) -> AbstractContextManager[None]:
        return nullcontext() if self.one_model is None else self.one_model.apply_exchange(self.optimizer)

    @property
    def _holds_mean(self) -> bool:
        return self.is_suspended or (self.one_model is not None and self.one_model.is_swapped_in)

    def restore_local_weights(self) -> None:
        """Give the model this worker's weights back after a read, without communicating."""
        if self.one_model is not None:
            self.one_model.restore_local_weights()

    def exchange_without_update(self) -> None:
        """Run a step's hooks, and so its exchange, without an update. The gradients stay as they are."""
        params = get_params(self.optimizer)
        gradients = [p.grad for p in params]
        drop_gradients(self.optimizer)
        with (
            self._write_between_steps(),
            torch.inference_mode(False),
            temporarily_set_attributes(self, is_step_without_update=True),
            # A GradScaler may have set these for the next real step, so they are hidden from this one.
            temporarily_set_attributes(self.optimizer, found_inf=None, grad_scale=None),
            # Averaging writes the weights in place. Their version counters are kept, or a pending backward
            # pass would raise that its saved weights were modified.
            torch.autograd._unsafe_preserve_version_counter(tuple(params)),  # type: ignore[attr-defined]
        ):
            # torch's wrapper of step() runs the optimizer's hooks, here around an update that does nothing.
            run_step_hooks = Optimizer.profile_hook_step(lambda _: None)
            run_step_hooks(self.optimizer)
            self.slices.copy_to_model()

        for p, gradient in zip(params, gradients, strict=True):
            p.grad = gradient

    @contextmanager
    def postpone_exchange(self) -> Iterator[None]:
        """Return a context that sends the parameters of an ``optimizer.step()`` inside it only on exit.
        Collective.

        Put a step and the logging and evaluation that follow it inside. Their collectives then do not queue
        behind the parameters, and the exchange overlaps with the next step's compute. Results do not change.
        Methods that cannot start late, such as push-sum and adaptive topologies, send at once.
        """
        if self.postponed is not None:  # Of nested contexts, only the outermost sends.
            yield
            return
        self.postponed = []
        try:
            yield
        finally:
            self.postponed = None
        if self.lost is None and not stopping.is_stop_requested():
            self.start_postponed_exchange()

    # ---- the mean of all workers ----

    @torch.no_grad()
    def distance(self) -> float:
        """Return the consensus distance: the root mean square of the Euclidean distances between each
        worker's parameters and the mean of all workers. Collective.
        """
        self.before_collective()
        if self._has_nothing_to_average:
            return 0.0
        with use_local_weights():
            return consensus.compute_consensus_distance(self.wait_and_get_buckets(), self.transport)

    @contextmanager
    def averaged(self, model: nn.Module) -> Iterator[nn.Module]:
        """Return a context in which the model holds the mean of all workers. Collective."""
        with consensus.averaged(model) if self.one_model is None else self.one_model.averaged(model):
            yield model

    @torch.no_grad()
    def average_parameters(self, model: nn.Module | None = None) -> None:
        """Permanently give every worker the mean parameters, and a model's buffers too. Collective.

        Under streamed gossip they get the shared model, after :meth:`catch_up`.
        """
        if self._has_nothing_to_average:
            return
        self.restore_local_weights()
        self.before_collective()
        with torch.inference_mode(False):
            self.exchange.adopt_averaged_weights()
            self.slices.copy_to_model()
            if model is not None:
                consensus.average_diverged_tensors(model, self.transport_for_unsliced_tensors)

    def catch_up(self) -> None:
        """Bring the shared model of streamed gossip close to the workers' mean. Collective.

        That model lags by about one period. This takes a few rounds of about one bit per parameter, or none
        if the last period has changed little. Under other averaging methods it does nothing.
        """
        self.restore_local_weights()
        if self.stream is None or self._has_nothing_to_average or self.is_suspended:
            return
        if self.stream.lag_steps:
            self.before_collective()
        with self._write_between_steps():
            self.stream.catch_up()

    @contextmanager
    def swap_in_averaged_weights(self) -> Iterator[None]:
        """Return a context in which the exchanged parameters hold the workers' mean. Collective."""
        self.before_collective()
        with self.exchange.swap_in_averaged_weights(), self.suspend():
            yield

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Return a context in which gossip is paused and ``optimizer.step()`` raises, for use while the model
        temporarily holds other weights, such as the mean of all workers.
        """
        was_suspended = self.is_suspended
        self.is_suspended = True
        try:
            yield
        finally:
            self.is_suspended = was_suspended

    # ---- counters and ownership ----

    @property
    def worker(self) -> int:
        """This worker's index; the first one if the process holds several."""
        return self.transport.local[0]

    @property
    def topology(self) -> Topology:
        """The topology that the optimizer gossips on."""
        return self.plan.topology

    @property
    def current_round(self) -> Round:
        """The gossip round of the current step: who averages with whom, and with which mixing weights."""
        return self.exchange.get_current_round()

    @property
    def sent_bytes(self) -> float:
        """Bytes of parameters that this worker has sent so far."""
        return self.transport.sent_bytes

    @property
    def waited_seconds(self) -> float:
        """Seconds that this worker has waited for its neighbours so far."""
        return self.transport.waited_seconds

    @property
    def exchanged_params(self) -> list[Tensor]:
        """The parameters that this optimizer averages with its neighbours."""
        return [] if self._has_nothing_to_average else self.slices.list_model_params(self.exchanged_slices)

    @property
    def exchanged_slices(self) -> list[Tensor]:
        """The parts of :attr:`exchanged_params` that this process sends."""
        if self._has_nothing_to_average:
            return []
        return self.list_trainable_slices() if self.buckets is None else self.buckets.params

    def averages_any_of(self, params: set[int]) -> bool:
        """Return whether this optimizer averages any of the given parameters, a set of their ``id()``."""
        return any(id(p) in params for p in self.exchanged_params)

    def stop_gossip_and_forbid_steps(self) -> None:
        """Stop this optimizer's gossip with the neighbours, because another optimizer trains its parameters
        from now on.
        """
        self.discard_exchange()
        self._is_superseded = True
        registry.unregister_gossip_handle(self)
        stop_sharing_norms(self)

    def remove(self) -> None:
        """Remove gossip from the optimizer, so that its steps are purely local again.

        A pending exchange with the neighbours is applied first, or dropped if it is delayed by several steps.
        Workers keep their different parameters; to make them equal, first call :meth:`average_parameters` on
        every worker.
        """
        self.restore_local_weights()
        if self.lost is None:
            self.apply_pending_exchange()
            self.discard_exchange()
            self.slices.detach(self.optimizer)
        self._remove_hooks()
        delattr(self.optimizer, registry.HANDLE)
        registry.unregister_gossip_handle(self)
        stop_sharing_norms(self)

    # ---- checkpoints ----

    @contextmanager
    def use_local_weights_for_rescue_save(self) -> Iterator[None]:
        """Return a context for saving this worker's replica after a failure, for all workers to resume from.

        The model gets its local weights back, even if another thread still waits inside
        :meth:`swap_in_averaged_weights`. :meth:`state_dict` leaves out the shared model and the fragments in
        flight.
        """
        self.restore_local_weights()
        if self.stream is not None:
            self.stream.restore_local_weights()
        with (
            nullcontext() if self.one_model is None else self.one_model.pause(),
            temporarily_set_attributes(self, _is_in_rescue_save=True),
        ):
            yield

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's gossip state (step count, averaging state, pending exchanges) for an exact
        resume. It does not communicate.
        """
        return {
            "version": GOSSIP_VERSION,
            "step": self.step,
            "skipped": self.skipped,
            "topology": self.plan.topology.name,
            "averaging": self.plan.averaging,
            "bucket_mb": self.plan.bucket_mb,
            "delay": self.plan.delay,
            **self.recent_steps.state_dict(),
            **self.slices.state_dict(),
            **self.exchange.state_dict(is_for_all_workers=self._holds_mean or self._is_in_rescue_save),
        }

    def can_continue_from(self, state: dict[str, Any]) -> bool:
        """Return whether a saved state is of the present kind of exchange: streamed, or in buckets."""
        return is_stream(state.get("averaging", self.plan.averaging)) == (self.stream is not None)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore this worker's gossip state from :meth:`state_dict`. The next step resends any exchange that
        was pending when it was saved.

        Raises:
            MismatchError: it was saved with other settings.
            CheckpointError: a later release saved it in a newer format.
        """
        state = upgrade_gossip_state(state)
        self.restore_local_weights()
        self.exchange.load_state_dict(self.slices.drop_state_saved_for_other_slices(state))
        self.step = int(state["step"])
        self.skipped = int(state["skipped"])
        self.recent_steps.load_state_dict(state)
        if self.one_model is not None:
            self.one_model.is_equal = False  # each worker may resume from weights of its own


def _create_weight_exchange(gossip: GossipStep, previous: WeightExchange | None = None) -> WeightExchange:
    """Return the exchange that an optimizer's plan asks for, to take the place of a ``previous`` one."""
    schedule = gossip.plan.method.stream
    if schedule is None:
        return BucketExchange(gossip, previous)
    from hf_decentral.sync.gossip.stream.exchange import Stream

    return Stream(gossip, schedule, previous)
