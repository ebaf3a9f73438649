"""The part of a gossip step that all exchanges share: its number, its parameters, and its failures.

``hooks.py`` calls :meth:`GossipStep.before_step` and :meth:`GossipStep.after_step` around the optimizer's
update. Both pass on to the optimizer's exchange (``exchange.py``), which decides what is sent.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.errors import LaunchError, ParameterError, PeerLost
from hf_decentral.sync.gossip import consensus, stopping
from hf_decentral.sync.gossip.averaging.base import GossipPlan, make_complex_parameters_error
from hf_decentral.sync.gossip.bucket import BucketTransfer, ParameterBuckets
from hf_decentral.sync.gossip.deferral import AverageDeferral
from hf_decentral.sync.gossip.exchange import WeightExchange
from hf_decentral.sync.gossip.plan import assign_averaging_rules
from hf_decentral.sync.gossip.slices import WeightSlices, find_attached_weight_slices
from hf_decentral.sync.replicas.checks import Describe, check_parameters
from hf_decentral.sync.replicas.handshake import (
    broadcast_from_first_worker,
    build_and_check_ranks_agree,
)
from hf_decentral.sync.replicas.parameters import get_params, get_trainable_params, reshard_fsdp_modules
from hf_decentral.sync.transport import Transport

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule


class GossipStep:
    """Runs an exchange around an optimizer's step. The base of :class:`~hf_decentral.sync.gossip.Gossip`.

    A failed exchange normally raises. After a stop signal (SIGTERM) the remaining steps run without gossip
    instead, so that the checkpoint is still written.

    Args:
        name: returns a parameter's name for error messages.

    Attributes:
        optimizer: the user's optimizer.
        transport: the connection over which the parameters are sent.
        plan: the gossip settings: topology, averaging method, and when in a step to average.
        exchange: sends and combines the weights as the plan says.
        slices: the parts of the optimizer's parameters that this process sends.
        step: optimizer steps taken; also the number of the round that averages the current parameters.
        skipped: the number of local updates that were dropped because a gradient was not finite.
        overflowed: whether GradScaler dropped this worker's update in the last step.
        loss: the latest loss of each local worker, for the methods that use it. Each process of a
            worker sets the loss of its own batch, and their mean is used.
        named: the model whose parameter names the averaging rules refer to; None without rules.
        lost: the error of a failed exchange; every later wait raises it again.
        gave_up: the step at which gossip was abandoned after a stop signal, or None.
        deferral: the averages that are left to the optimizer's step; None unless this step does that.
        buckets: the exchanged parameters, as :meth:`rebuild_buckets_if_stale` last found them.
        postponed: the transfers that ``postpone_exchange`` holds back; None outside that context.
        is_suspended: whether the model is inside ``suspend()``.
        is_step_without_update: whether this step only exchanges, since the script has skipped its update.
    """

    exchange: WeightExchange

    def __init__(self, optimizer: Optimizer, name: Describe, transport: Transport, plan: GossipPlan) -> None:
        self.optimizer = optimizer
        self.transport = transport
        self.describe_parameter = name
        self.plan = plan
        self.slices = find_attached_weight_slices(optimizer) or WeightSlices()
        self.step = 0
        self.skipped = 0
        self.overflowed = False
        self.loss: Tensor | None = None
        self.named: nn.Module | None = None
        self.lost: PeerLost | None = None
        self.gave_up: int | None = None
        self.deferral: AverageDeferral | None = None
        self.buckets: ParameterBuckets | None = None
        self.postponed: list[BucketTransfer] | None = None
        self.is_suspended = False
        self.is_step_without_update = False
        self._is_superseded = False  # A newer optimizer may take over the parameters.
        # Finding the exchanged parameters is slow, so a step searches again only if the tensors that require
        # gradients differ from this list.
        self._last_trainable_slices: list[Tensor] | None = None
        self._synchronized_params: dict[int, Tensor] = {}
        self._fsdp_modules: list[FSDPModule] = []

    @property
    def workers(self) -> int:
        """The number of workers."""
        return self.transport.workers

    @property
    def transport_for_unsliced_tensors(self) -> Transport:
        """The connection for the model's tensors that gossip does not send, such as buffers."""
        return self.slices.replica_transport or self.transport

    @property
    def _has_nothing_to_average(self) -> bool:
        return self.workers == 1 and not self.plan.method.single

    # ---- what the hooks call ----

    def before_step(self) -> None:
        """Let the exchange prepare the parameters and gradients for the optimizer's update."""
        self._check_can_step()
        if not self._has_nothing_to_average:
            self.slices.assign_gradients_to_slices()
            self.exchange.prepare_params_for_update()
            self.slices.copy_averages_to_unsliced_params(self.exchange.writes_before_update)

    def after_step(self) -> None:
        """Count the step, and let the exchange start sending the updated parameters."""
        if self._has_nothing_to_average:
            self.step += 1
        else:
            self.exchange.start_sending_updated_params()
            self.slices.copy_changed_slices_to_model(
                self.exchange.writes_after_update, self.exchange.unchanged
            )

    # ---- messages in flight ----

    def start_postponed_exchange(self) -> None:
        """Start sending what a stop signal or ``postpone_exchange`` has held back, without waiting."""
        if self.postponed:
            self.postponed.clear()
        with self.record_peer_loss_or_abandon_if_stopping():
            for transfer in self.exchange.transfers.values():
                transfer.start_if_postponed()

    def wait_for_exchange(self) -> None:
        """Wait until all pending gossip messages are sent and received, without changing the parameters.

        An exchange that ``postpone_exchange`` holds back has no pending messages.

        Raises:
            PeerLost: a neighbour sent nothing within the deadline.
        """
        postponed = self.postponed
        if postponed and all(transfer in postponed for transfer in self.exchange.transfers.values()):
            return
        self.exchange.wait()

    def wait_and_get_buckets(self) -> ParameterBuckets:
        """Wait for pending messages, and return the buckets that group the exchanged parameters."""
        self.wait_for_exchange()
        with torch.inference_mode(False), torch.no_grad():
            return self.exchange.get_buckets()

    def discard_exchange(self) -> None:
        """Wait for the pending parameter exchange with the neighbours and drop its result; call it before
        loading other parameters.
        """
        if self.lost is None:
            self.wait_for_exchange()
        self.exchange.discard_unapplied_messages()

    # ---- which parameters are exchanged ----

    def list_trainable_slices(self) -> list[Tensor]:
        """Return this process's part of the parameters that the optimizer trains and averages now."""
        return self.slices.list_slices(get_trainable_params(self.optimizer))

    def rebuild_buckets_if_stale(self) -> ParameterBuckets:
        """Return the parameter buckets, after rebuilding them if parameters were added, frozen or changed.
        Rebuilding is collective.
        """
        trainable = self.slices.list_slices([p for p in get_params(self.optimizer) if p.requires_grad])
        previous = self._last_trainable_slices
        are_same_tensors = previous is not None and list(map(id, trainable)) == list(map(id, previous))

        buckets = self.buckets
        if buckets is not None:
            exchanged = buckets.params if are_same_tensors else self.list_trainable_slices()
            if buckets.matches_param_layout(exchanged):
                self._last_trainable_slices = trainable
                return buckets

        if self.deferral is not None:
            self.deferral.apply_now()
        self.match_params_to_averaging_rules()
        if buckets is not None:
            self.discard_exchange()  # A delayed exchange belongs to the old buckets.

        buckets = self._build_buckets(self.list_trainable_slices())
        self.buckets = buckets
        self.mark_params_equal_on_all_workers(buckets.params)
        self._last_trainable_slices = trainable
        return buckets

    def _build_buckets(self, params: list[Tensor]) -> ParameterBuckets:
        """Return new buckets for these parameters. Collective.

        Added parameters get worker 0's values and removed ones the mean, so that all workers keep one model.

        Raises:
            ParameterError, MismatchError: a parameter cannot be exchanged, or the workers disagree.
            SettingsError: a parameter is complex, and its averaging method needs real ones.
        """
        transport = self.transport
        old_buckets = self.buckets
        stacked_workers = len(transport.local) if len(transport.local) > 1 else 0
        build_and_check_ranks_agree(
            transport,
            partial(
                check_parameters, params, stacked_workers, self.describe_parameter, transport.shard_group
            ),
            lambda _: self.slices.describe_exchanged_params(params, self.describe_parameter),
        )

        if old_buckets is not None:
            kept_ids = set(map(id, params))
            for p in old_buckets.params:
                if id(p) not in kept_ids:
                    consensus.average_over_workers_(p, transport)
        added = [p for p in params if id(p) not in self._synchronized_params]
        broadcast_from_first_worker(transport, added)

        with torch.inference_mode(False), torch.no_grad():
            buckets = ParameterBuckets(
                params, stacked_workers, self.plan.bucket_mb, len(transport.shard_group)
            )
        for bucket in buckets:
            method = self.plan.get_plan_for_averaging_rule(bucket.rule).method
            if method.rejects_complex_parameters and bucket.dtype.is_complex:
                raise make_complex_parameters_error()
        self.exchange.fit_state_to_new_buckets(buckets, replaces_others=old_buckets is not None)
        if old_buckets is not None:
            self.slices.copy_to_model()
        return buckets

    def reshard_and_refresh_slices(self) -> None:
        """Make the model's FSDP modules hold the shards that the optimizer trains, and refresh the slices."""
        reshard_fsdp_modules(self._fsdp_modules)
        self.slices.refresh_from_model()

    def match_params_to_averaging_rules(self) -> None:
        """Match the per-parameter averaging rules against the names of the model's parameters and buffers,
        including new ones, and mark each with its rule.
        """
        if self.named is not None:
            self.reshard_and_refresh_slices()
            assign_averaging_rules(self.optimizer, self.named, self.plan.rules)

    def invalidate_parameter_cache(self) -> None:
        """Make the next step check again which parameters are exchanged and which stay local."""
        self._last_trainable_slices = None

    def mark_params_equal_on_all_workers(self, params: list[Tensor]) -> None:
        """Record that these parameters were made equal on all workers."""
        self._synchronized_params.update((id(p), p) for p in params)

    # ---- failures and signals ----

    def _check_can_step(self) -> None:
        """Raise if ``optimizer.step()`` is not allowed now: inside ``averaged()``, after a stop signal has
        ended gossip, or once another optimizer has taken over the parameters.
        """
        if self.is_suspended:
            raise ParameterError(
                "step() was called inside averaged(model)",
                "inside averaged() the model holds the mean of all workers, which is discarded on exit",
                "leave the context before you continue training",
            )
        if self.gave_up is not None and not stopping.is_stop_requested():
            raise LaunchError(
                f"step() was called on an optimizer whose exchanges a signal ended in step {self.gave_up}",
                "expected the script to exit after a signal",
                "start it again, and resume from the checkpoint",
            )
        if self._is_superseded:
            raise ParameterError(
                "step() was called on an optimizer whose parameters another one trains by now",
                "a parameter is exchanged by one decentralized optimizer",
                "step the optimizer that was decentralized last, or give each its own parameters",
            )

    def abandon_current_and_future_exchanges(self) -> None:
        """Abandon the pending gossip exchanges and start no new ones, so that a stopping run can save."""
        if self.gave_up is None:
            self.gave_up = self.step
        for bucket in self.buckets or ():
            bucket.transfer = None

    @contextmanager
    def record_peer_loss_or_abandon_if_stopping(self) -> Iterator[None]:
        """Return a context that records a :class:`PeerLost`, so that later waits raise it at once. After a
        stop signal it abandons the exchanges instead of raising.
        """
        if self.lost is not None:
            raise self.lost
        try:
            yield
        except PeerLost as error:
            if not (stopping.is_stop_requested() and self.exchange.can_abandon_transfers):
                self.lost = error
                raise
            self.abandon_current_and_future_exchanges()
