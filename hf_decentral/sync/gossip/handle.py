"""The handle that ``gossip(optimizer)`` returns: the mean of all workers, counters and checkpoints."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip import consensus, registry, stopping
from hf_decentral.sync.gossip.averaging.base import GossipPlan
from hf_decentral.sync.gossip.bucket import Bucket, ParameterBuckets
from hf_decentral.sync.gossip.mean import MeanCache, rounds_keep_mean
from hf_decentral.sync.gossip.method_state import LoadStateDictDetector
from hf_decentral.sync.gossip.shared_model import SharedModel
from hf_decentral.sync.gossip.step import GossipExchangeStatus, GossipStep
from hf_decentral.sync.replicas.checks import Describe
from hf_decentral.sync.replicas.parameters import (
    find_fsdp_modules,
    get_trainable_params,
    reshard_fsdp_modules,
)
from hf_decentral.sync.transport import Transport
from hf_decentral.topology.base import Topology


class Gossip(GossipStep):
    """The object that controls a decentralized optimizer's averaging, as ``gossip(optimizer)`` returns it.

    Use it to average the model over all workers, read traffic counters, and save or load the gossip state.
    The per-step logic is in its base class, :class:`GossipStep`.

    Attributes:
        process: the PID of the training process, to tell it from its forks.
        catch_ups: how often streamed gossip has begun to change the weights between two steps.
    """

    def __init__(self, optimizer: Optimizer, name: Describe, transport: Transport, plan: GossipPlan) -> None:
        super().__init__(optimizer, name, transport, plan)
        self.process = os.getpid()
        self.catch_ups = 0
        self._remove_hooks: Callable[[], None] = lambda: None
        self._shown_shared_model = ExitStack()
        self._is_saving_alone = False
        registry.register_gossip_handle(self)

    def bind_model(self, model: nn.Module | None, remove_hooks: Callable[[], None]) -> None:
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
        self.average_with_received_params()

    @contextmanager
    def postpone_exchange(self) -> Iterator[None]:
        """Return a context that sends the parameters of an ``optimizer.step()`` inside it only on exit.
        Collective.

        Put a step and the logging and evaluation that follow it inside. Their collectives then do not queue
        behind the parameters, and the exchange overlaps with the next step's compute. Results do not change.
        Methods that cannot start late, such as push-sum and adaptive topologies, send at once.
        """
        if self._postponed is not None:  # the outermost context sends
            yield
            return
        self._postponed = []
        try:
            yield
        finally:
            self._postponed = None
        if self.lost is None and not stopping.is_stop_requested():
            self.start_postponed_exchange()

    # ---- the mean of all workers ----

    def _compute_means(self, buckets: ParameterBuckets) -> dict[Bucket, Tensor]:
        self._means = self._means or MeanCache(self.transport)
        return self._means.compute_means(buckets)

    @torch.no_grad()
    def distance(self) -> float:
        """Return the consensus distance: the root mean square of the Euclidean distances between each
        worker's parameters and the mean of all workers. Collective.
        """
        return (
            0.0
            if self._is_alone
            else consensus.compute_consensus_distance(self.wait_and_get_buckets(), self.transport)
        )

    def averaged(self, model: nn.Module) -> AbstractContextManager[nn.Module]:
        """Return a context in which the model holds the mean of all workers. Collective."""
        return consensus.averaged(model)

    @torch.no_grad()
    def average_parameters(self, model: nn.Module | None = None) -> None:
        """Permanently give every worker the mean parameters, and a model's buffers too. Collective.

        Under streamed gossip they get the shared model, after :meth:`catch_up`.
        """
        if self._is_alone:
            return
        if self.stream is not None:
            self.catch_ups += 1
            with self._use_stream() as params:
                self.stream.settle(params, self.step)
                if model is not None:
                    consensus.average_diverged_tensors(model, self.transport)
            return
        with torch.inference_mode(False):
            reshard_fsdp_modules(self._fsdp_modules)
            # From before the pending round, as for an evaluation, whether or not there has been one.
            means = self._compute_means(self.wait_and_get_buckets()) if rounds_keep_mean(self.plan) else {}
            self.average_with_received_params()
            self.discard_exchange()
            buckets = self._rebuild_buckets_if_stale()
            if list(means) != list(buckets):
                means = self._compute_means(buckets)
            for bucket, mean in means.items():
                bucket.copy_to_params(mean.to(bucket.device))
            self._means = None
            if model is not None:
                consensus.average_diverged_tensors(model, self.transport)
            self._states.reset(buckets)
            self._loads = None

    def continue_from(self, shared: SharedModel) -> None:
        """Let streamed gossip continue from a model that all workers hold, so that it needs no exact mean to
        start from. Collective.
        """
        if self.stream is not None:
            with self._use_stream() as params:
                self.stream.adopt(shared)
                self.stream.rebuild(params)

    def release_shared_model(self) -> SharedModel | None:
        """Apply what is in flight, and return the shared model for :meth:`continue_from`. Collective."""
        if self.stream is None:
            return None
        with self._use_stream() as params:
            self.stream.apply_all_messages(params)
        return self.stream.model

    def catch_up(self) -> None:
        """Bring the shared model of streamed gossip close to the workers' mean. Collective.

        That model lags by about one period. This takes a few rounds of about one bit per parameter, or none
        if the last period has changed little. Under other averaging methods it does nothing.
        """
        if self.stream is not None and not (self._is_alone or self._suspended):
            self.catch_ups += 1
            with self._use_stream() as params:
                self.stream.catch_up(params, self.step)

    @contextmanager
    def show_mean(self) -> Iterator[None]:
        """Return a context in which the exchanged parameters hold the workers' mean or, under streamed
        gossip, the shared model. Collective.
        """
        with ExitStack() as stack:
            if self.stream is None:
                for bucket, mean in self._compute_means(self.wait_and_get_buckets()).items():
                    stack.callback(bucket.copy_to_params, bucket.flatten_params())
                    bucket.copy_to_params(mean.to(bucket.device))
            elif not self._suspended:  # or they hold it already
                stack.enter_context(self._shown_shared_model)
                with self._use_stream() as params:
                    self._shown_shared_model.enter_context(self.stream.show_shared_model(params))
            stack.enter_context(self.suspend())
            yield

    @contextmanager
    def _use_stream(self) -> Iterator[list[Tensor]]:
        """Return a context for a collective call of the stream outside a step, with its parameters."""
        reshard_fsdp_modules(self._fsdp_modules)
        with torch.inference_mode(False), torch.no_grad(), self._handle_peer_lost():
            yield self._rebuild_buckets_if_stale().list_untied_params()

    def wait_and_get_buckets(self) -> ParameterBuckets:
        """Wait for pending messages, and return the buckets that group the exchanged parameters."""
        self.wait_for_exchange()
        if self._buckets is not None and self._phase is GossipExchangeStatus.IN_FLIGHT:
            return self._buckets
        with torch.inference_mode(False), torch.no_grad():
            return self._rebuild_buckets_if_stale()

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Return a context in which gossip is paused and ``optimizer.step()`` raises, for use while the model
        temporarily holds other weights, such as the mean of all workers.
        """
        before, self._suspended = self._suspended, True
        try:
            yield
        finally:
            self._suspended = before

    @property
    def is_suspended(self) -> bool:
        """Whether the model is inside :meth:`suspend`."""
        return self._suspended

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
        return self.topology(self.step) if self._schedule is None else self._schedule.peek_round(self.step)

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
        if self._is_alone:
            return []
        return get_trainable_params(self.optimizer) if self._buckets is None else self._buckets.params

    def averages_any_of(self, params: set[int]) -> bool:
        """Return whether this optimizer averages any of the given parameters, a set of their ``id()``."""
        return any(id(p) in params for p in self.exchanged_params)

    def stop_gossip(self) -> None:
        """Stop this optimizer's gossip with the neighbours, because another optimizer trains its parameters
        from now on.
        """
        self.discard_exchange()
        self._retired = True
        registry.unregister_gossip_handle(self)

    def remove(self) -> None:
        """Remove gossip from the optimizer, so that its steps are purely local again.

        A pending exchange with the neighbours is applied first, or dropped if it is delayed by several steps.
        Workers keep their different parameters; to make them equal, first call :meth:`average_parameters` on
        every worker.
        """
        if self.lost is None:
            self.average_with_received_params()
            self.discard_exchange()
        self._remove_hooks()
        delattr(self.optimizer, registry.HANDLE)
        registry.unregister_gossip_handle(self)

    # ---- checkpoints ----

    @contextmanager
    def save_alone(self) -> Iterator[None]:
        """Return a context for saving this worker's replica after a failure, for all workers to resume from.

        The model gets its local weights back, even if another thread still waits inside :meth:`show_mean`.
        :meth:`state_dict` leaves out the shared model and the fragments in flight.
        """
        self._shown_shared_model.close()
        self._is_saving_alone = True
        try:
            yield
        finally:
            self._is_saving_alone = False

    def before_weights_load(self) -> None:
        """Record checksums of the weights before ``model.load_state_dict``, so that a stateful averaging
        method can restart if the load changes them.
        """
        if self.plan.method.restart is not None and not self._suspended:
            self._loads = self._loads or LoadStateDictDetector()
            self._loads.record_checksums(self._buckets or ())

    def after_weights_load(self) -> None:
        """Discard the pending exchange after ``model.load_state_dict``, since it carries the old weights."""
        if self._phase is GossipExchangeStatus.IN_FLIGHT:
            self.discard_exchange()

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's gossip state (step count, averaging state, pending exchanges) for an exact
        resume. It does not communicate.
        """
        combined = self._phase is GossipExchangeStatus.COMBINED
        in_flight = dict(self._to_resend)
        replaced = [] if self._loads is None else self._loads.find_replaced_buckets()
        states = self._states.state_dict() if self.gave_up is None else None  # else neighbours may disagree
        if self.stream is not None:
            # All workers load such a checkpoint's one model, and the stream starts again from it.
            is_for_all = self._suspended or self._is_saving_alone
            states = [{} if is_for_all else self.stream.state_dict()]
        # Inside averaged() the checkpoint holds the mean, for which nothing is in flight.
        for index, bucket in enumerate((not self._suspended and self._buckets) or ()):
            # Save what was sent only if it may differ from the parameters, which are saved anyway.
            if bucket.pending_exchange_step is not None and (
                self.plan.extra_delay_steps or bucket.params_changed_since_send()
            ):
                in_flight[index] = {"begun": bucket.pending_exchange_step, "sent": bucket.x}
        return {
            "step": self.step,
            "combined": combined,
            "schedule": {} if self._schedule is None else self._schedule.state_dict(self.step, combined),
            "topology": self.plan.topology.name,
            "averaging": self.plan.averaging,
            "bucket_mb": self.plan.bucket_mb,
            "delay": self.plan.delay,
            "states": states,
            "under_way": in_flight,
            "skipped": self.skipped,
            **({"replaced": replaced} if replaced else {}),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore this worker's gossip state from :meth:`state_dict`. The next step resends any exchange that
        was pending when it was saved.

        Raises:
            MismatchError: it was saved with other settings.
        """
        plan, states = self.plan, state.get("states") or ()
        in_flight = state.get("under_way", {})
        for name, matters in (
            ("averaging", True),
            # The state is stored by bucket, except that of a stream.
            ("bucket_mb", self.stream is None and (any(states) or in_flight)),
            ("delay", in_flight),
        ):
            before, now = state.get(name, getattr(plan, name)), getattr(plan, name)
            if matters and before != now and str(before).replace(" ", "") != str(now).replace(" ", ""):
                raise checkpoint_mismatch_error(f"{name} {before!r}", f"{name} {now!r}")
        self.discard_exchange()
        self.step = int(state.get("step", 0))
        self.skipped = int(state.get("skipped", 0))
        self._to_resend = {int(k): {**saved, "sent": saved["sent"].clone()} for k, saved in in_flight.items()}
        self._loads = LoadStateDictDetector(list(state.get("replaced", ())))
        if self._schedule is not None:
            self._schedule.load_state_dict(state.get("schedule", {}))
        if self.stream is not None:
            self.stream.load_state_dict(states[0] if states else {})
            return
        self._states.load_state_dict(state.get("states"))
        if self._states.is_missing_from_checkpoint:
            self._buckets = None  # new buckets start from the mean of all workers
        elif self._buckets is not None:
            self._states.create_or_check_loaded_states(self._buckets)
        self._phase = GossipExchangeStatus.COMBINED if state.get("combined") else GossipExchangeStatus.READY
