"""The gossip step. In the default order, adapt while combine, two neighbours communicate like this::

    worker i:  ... begin | forward, backward | finish | combine | local | begin | forward, backward ...
    network:         <----- x_i(t), x_j(t) ----->                           <--- x_i(t+1), x_j(t+1) ---
    worker j:  ... begin | forward, backward | finish | combine | local | begin | forward, backward ...

1. finish: wait for the exchange that began one step ago.
2. combine: replace the parameters by the weighted mean of this worker's and its neighbours'.
3. local: run the optimizer's own step, with the gradients from before the mean.
4. begin: copy the parameters into buckets, start sending them, and return at once.

``hooks.py`` calls 1 and 2 before ``optimizer.step()``, and 4 after it. The orders ``"atc"`` and ``"cta"`` run
4, 1 and 2 without a pause, after the local step or before the forward pass.

For each bucket, the averaging method's generator yields a ``Send``, ``bucket.py`` passes it to the
transport, and the generator gets the weighted sum back. A worker sends one message per bucket and neighbour;
a mean over three or more workers, or over all, is one All-Reduce. A worker waits only for its neighbours.

Streamed gossip sends no buckets. Its step is in ``stream.py``, which is called at the same two places.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.errors import LaunchError, ParameterError, PeerLost
from hf_decentral.rounds import Order, Round
from hf_decentral.sync.gossip import consensus, stopping
from hf_decentral.sync.gossip.averaging.base import GossipPlan
from hf_decentral.sync.gossip.bucket import Bucket, BucketTransfer, ParameterBuckets
from hf_decentral.sync.gossip.deferral import AverageDeferral
from hf_decentral.sync.gossip.gradients import BucketLearningRates, let_averaging_modify_gradients
from hf_decentral.sync.gossip.mean import MeanCache
from hf_decentral.sync.gossip.method_state import LoadStateDictDetector, PerBucketAveragingStates
from hf_decentral.sync.gossip.plan import assign_averaging_rules, make_delay_too_long_error
from hf_decentral.sync.gossip.schedule import AdaptiveGossipSchedule
from hf_decentral.sync.gossip.stream import Stream
from hf_decentral.sync.replicas.checks import Describe, check_parameters
from hf_decentral.sync.replicas.handshake import (
    broadcast_from_first_worker,
    build_and_check_ranks_agree,
    describe_parameters,
)
from hf_decentral.sync.replicas.parameters import get_params, get_trainable_params, reshard_fsdp_modules
from hf_decentral.sync.transport import ProcessTransport, Transport

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule


class GossipExchangeStatus(Enum):
    """How far the current step's gossip exchange has got: not started, in flight, or applied."""

    READY = "the round has not begun"
    IN_FLIGHT = "it is being sent"
    COMBINED = "it is applied, and the local step is next"


class GossipStep:
    """Runs gossip around an optimizer's step: sends the parameters, waits for the neighbours' and averages
    them. The base class of :class:`~hf_decentral.sync.gossip.Gossip`.

    A failed exchange normally raises. After a stop signal (SIGTERM) the remaining steps run without gossip
    instead, so that the checkpoint is still written.

    Args:
        name: returns a parameter's name for error messages.

    Attributes:
        optimizer: the user's optimizer.
        transport: the connection over which the parameters are sent.
        plan: the gossip settings: topology, averaging method, and when in a step to average.
        stream: the streamed gossip; None under any other averaging method.
        step: optimizer steps taken; also the number of the round that averages the current parameters.
        skipped: the number of local updates that were dropped because a gradient was not finite.
        overflowed: whether GradScaler dropped this worker's update in the last step.
        loss: the latest loss of each local worker, for the methods that use it. Each process of a
            worker sets the loss of its own batch, and their mean is used.
        named: the model whose parameter names the averaging rules refer to; None without rules.
        lost: the error of a failed exchange; every later wait raises it again.
        gave_up: the step at which gossip was abandoned after a stop signal, or None.
        waiting_since: when the current interruptible wait began, or None. Other threads read it.
        deferral: the averages that are left to the optimizer's step; None unless this step does that.
    """

    def __init__(self, optimizer: Optimizer, name: Describe, transport: Transport, plan: GossipPlan) -> None:
        self.optimizer, self.transport, self.describe_parameter = optimizer, transport, name
        self.step = self.skipped = 0
        self.overflowed = False
        self.loss: Tensor | None = None
        self.named: nn.Module | None = None
        self.lost: PeerLost | None = None
        self.gave_up: int | None = None
        self.waiting_since: float | None = None
        self.deferral: AverageDeferral | None = None
        self._rates = BucketLearningRates(optimizer)
        self._phase = GossipExchangeStatus.READY
        self._buckets: ParameterBuckets | None = None
        self._checked: list[Tensor] | None = None  # what required gradients when the buckets last matched
        self._synchronized: dict[int, Tensor] = {}
        self._to_resend: dict[int, dict[str, Any]] = {}  # in flight in a loaded checkpoint, by bucket
        self._suspended = self._retired = False
        self._postponed: list[BucketTransfer] | None = None  # a list only inside postpone_exchange()
        self._means: MeanCache | None = None  # kept between two steps
        self._fsdp_modules: list[FSDPModule] = []
        self.set_plan(plan)

    def set_plan(self, plan: GossipPlan) -> None:
        """Replace the gossip settings (topology, averaging method, and when in a step to average) without
        communicating. During training call ``attach.replan`` instead, which also synchronizes the workers.
        """
        self.plan = plan
        self._is_alone = self.workers == 1 and not plan.method.single
        self._schedule = (
            AdaptiveGossipSchedule(plan.topology, self.transport) if plan.topology.least else None
        )
        # One period of rounds by rule, so that a step only looks its round up.
        plans = {0: plan, **plan.others}
        self._periods = {
            rule: rule_plan.topology.rounds()
            for rule, rule_plan in plans.items()
            if rule_plan.topology.period
        }
        # A round may start late or be dropped, unless its start changes the weights or the schedule.
        self._can_stop_early = not any(
            rule_plan.method.scales or rule_plan.topology.least for rule_plan in plans.values()
        )
        self._states = PerBucketAveragingStates(plan, self.transport.local)
        self._loads: LoadStateDictDetector | None = None
        schedule = plan.method.stream
        self.stream = None if schedule is None else Stream(schedule, plan.hosts, self.transport)
        if self._buckets is not None:
            self._states.create_or_check_loaded_states(self._buckets)

    @property
    def workers(self) -> int:
        """The number of workers."""
        return self.transport.workers

    @property
    def in_flight_transfers(self) -> dict[int, BucketTransfer]:
        """The exchanges in flight, by bucket index or, under streamed gossip, by step."""
        if self.stream is not None:
            return self.stream.transfers
        return {k: b.transfer for k, b in enumerate(self._buckets or ()) if b.transfer is not None}

    # ---- what the hooks call ----

    def before_step(self) -> None:
        """Prepare the optimizer's update: average the parameters with the neighbours' (unless the order is
        adapt-then-combine), and let the averaging method correct the gradients.
        """
        self._check_can_step()
        self._means = None
        if self._is_alone:
            return
        if self.stream is not None:
            self._prepare_streamed_step(self.stream)
            return
        self._resume_after_load()
        stale = self.plan.order is Order.AWC and self._phase is not GossipExchangeStatus.COMBINED
        if self.plan.order is not Order.ATC:
            self.average_with_neighbours()
        buckets = self._rebuild_buckets_if_stale()
        if self.plan.method.gradient is not None:
            let_averaging_modify_gradients(
                self.plan.method, buckets, self._states.states, stale, self.transport
            )

    def average_with_neighbours(self) -> None:
        """Average the current parameters with the neighbours', unless that is already done."""
        if self._is_alone or self._suspended or self.stream is not None:
            return
        with torch.inference_mode(False), torch.no_grad():  # training reuses the buffers created here
            if self._phase is GossipExchangeStatus.READY:
                self._rebuild_buckets_if_stale()
                self.begin_exchange(self.step)
            self.average_with_received_params()

    def after_step(self) -> None:
        """Start sending the updated parameters to the neighbours; in the adapt-then-combine order, also wait
        for theirs and average.
        """
        if self._is_alone:
            self.step += 1
        elif self.stream is not None:
            self._finish_streamed_step(self.stream)
        elif self.plan.order is Order.ATC:
            # Apply a delayed round first, since the next may begin in this step.
            if self.plan.extra_delay_steps:
                self._phase = GossipExchangeStatus.IN_FLIGHT
                self.average_with_received_params()
            self.begin_exchange(self.step)
            self.average_with_received_params()
            self.step += 1
            self._phase = GossipExchangeStatus.READY
        else:
            self.begin_exchange(self.step + 1)

    # ---- streamed gossip ----

    def _prepare_streamed_step(self, stream: Stream) -> None:
        reshard_fsdp_modules(self._fsdp_modules)
        self.start_postponed_exchange()
        params = self._rebuild_buckets_if_stale().list_untied_params()
        with self._handle_peer_lost():
            stream.before_step(params)

    def _finish_streamed_step(self, stream: Stream) -> None:
        params = [] if self._buckets is None else self._buckets.list_untied_params()
        self.step += 1
        with self._handle_peer_lost():
            begun = stream.after_step(params, self.step, is_held=self._postponed is not None)
        if self._postponed is not None:
            self._postponed += begun

    def wait_for_due_fragments(self) -> None:
        """Wait for the fragments that the next step applies, so that it cannot stall with half its work done.

        Raises:
            PeerLost: a machine sent nothing within the deadline.
        """
        if self.stream is not None:
            self.start_postponed_exchange()
            with self._handle_peer_lost():
                self.stream.wait_for_due_messages(self.step + 1)

    # ---- finish, combine, begin ----

    def start_postponed_exchange(self) -> None:
        """Start sending what a stop signal or ``postpone_exchange`` has held back, without waiting."""
        self._start_postponed_transfers_and_wait(())

    def wait_for_exchange(self) -> None:
        """Wait until all pending gossip messages are sent and received, without changing the parameters.

        An exchange that ``postpone_exchange`` holds back has no pending messages.

        Raises:
            PeerLost: a neighbour sent nothing within the deadline.
        """
        if self._postponed and all(each in self._postponed for each in self.in_flight_transfers.values()):
            return
        self._start_postponed_transfers_and_wait(self._buckets or ())
        with self._handle_peer_lost():
            for transfer in self.in_flight_transfers.values():
                transfer.wait()
            if self._schedule is not None:
                self._schedule.wait_for_pending_messages()

    def average_with_received_params(self) -> None:
        """Average the parameters with those received from the neighbours, each bucket as soon as it has
        arrived. A delayed exchange is applied only once its step is reached.

        Raises:
            PeerLost: a neighbour sent nothing within the deadline.
        """
        if self._phase is not GossipExchangeStatus.IN_FLIGHT:
            return
        plan, buckets, states = self.plan, self._buckets or (), self._states.states
        with torch.inference_mode(False), torch.no_grad():
            if plan.method.informed and plan.order is Order.AWC:  # the round began with an older rate
                for index, bucket in enumerate(buckets):
                    states[index].local.rate = self._rates.get_learning_rate(bucket, index, self.step)
            reshard_fsdp_modules(self._fsdp_modules)
            due = [
                b
                for b in buckets
                if b.pending_exchange_step is not None
                and self.step >= b.pending_exchange_step + plan.extra_delay_steps
            ]
            self._start_postponed_transfers_and_wait(due)
            with self._handle_peer_lost():
                for bucket, state in zip(buckets, states, strict=True):
                    is_due = bucket in due and not (self.deferral and self.deferral.try_defer(bucket))
                    if is_due and bucket.transfer is not None:
                        bucket.apply_average(bucket.transfer, state, plan.method.land)
                if self._schedule is not None:
                    self._schedule.wait_for_distance_estimate()
        self._phase = GossipExchangeStatus.COMBINED

    def begin_exchange(self, step: int) -> None:
        """Start sending the parameters to this worker's neighbours of ``step``, without waiting."""
        buckets = self._buckets if self._buckets is not None else self._rebuild_buckets_if_stale()
        with self._handle_peer_lost():
            if self.plan.method.informed and self.loss is not None:
                self.loss = consensus.average_within_sharded_worker(self.loss, self.transport)
            for index, bucket in enumerate(buckets if self.gave_up is None else ()):
                self._send_bucket(bucket, index, step)
            if self._schedule is not None:
                self._schedule.start_distance_estimate(
                    [b.x for b in buckets], step, [b.copies for b in buckets]
                )
        self.step, self._phase = step, GossipExchangeStatus.IN_FLIGHT

    def _get_gossip_round(self, rule: int, step: int) -> Round:
        """Return who averages with whom in a step, for the parameters under the averaging rule with the
        number ``rule`` (0 is the default method).
        """
        if self._schedule is not None:
            return self._schedule(step)
        period = self._periods.get(rule)
        return (
            period[step % len(period)]
            if period
            else self.plan.get_plan_for_parameter_override(rule).topology(step)
        )

    def _send_bucket(self, bucket: Bucket, index: int, step: int) -> None:
        """Start sending a parameter bucket to the neighbours, unless its exchange from an earlier step is
        still in flight.
        """
        plan, round = (
            self.plan.get_plan_for_parameter_override(bucket.rule),
            self._get_gossip_round(bucket.rule, step),
        )
        if bucket.transfer is not None:
            if not round.is_idle:  # make_gossip_plan cannot foresee this for a topology without a period
                raise make_delay_too_long_error(plan.topology.name, plan.delay or 0)
            return
        saved = self._to_resend.pop(index, None)
        copies = self.deferral if self.deferral and self.deferral.has_copied(bucket) else None
        if saved is not None:  # send again what was in flight when the checkpoint was saved
            step = int(saved["begun"])
            round = self._get_gossip_round(bucket.rule, step)
            bucket.x.copy_(saved["sent"])
        elif round.is_idle and plan.method.delays:  # such a method does nothing in an idle round
            if self._schedule is not None:
                bucket.copy_from_params()  # the schedule estimates the distance from the copy
            return
        elif copies is None:
            bucket.copy_from_params()
        state = self._states.states[index]
        if plan.method.informed:
            state.local.loss, state.local.rate = self.loss, self._rates.get_learning_rate(bucket, index, step)
        exchange = copies.exchange_copies(bucket, round) if copies else plan.method(bucket.x, round, state)
        # After a signal the round may never be used, and the resumed run sends it again.
        is_stopping = stopping.probe is not None and stopping.probe()
        held = self._can_stop_early and (is_stopping or self._postponed is not None)
        bucket.transfer = BucketTransfer(
            exchange, bucket.x, self.transport, step, index, plan.method.background, held
        )
        if held and self._postponed is not None:
            self._postponed.append(bucket.transfer)
        if plan.method.scales:
            bucket.copy_to_params(bucket.x)

    def discard_exchange(self) -> None:
        """Wait for the pending parameter exchange with the neighbours and drop its result; call it before
        loading other parameters.
        """
        if self.lost is None:
            self.wait_for_exchange()
        for bucket in self._buckets or ():
            bucket.transfer = None
        if self.stream is not None:
            self.stream.discard_messages()
        self._to_resend.clear()
        if self._phase is GossipExchangeStatus.IN_FLIGHT:
            self._phase = GossipExchangeStatus.READY

    def _resume_after_load(self) -> None:
        """Resume gossip after a checkpoint or weights were loaded: resend the exchanges that were pending at
        the save, and restart the averaging method for buckets whose weights were replaced.
        """
        replaced, self._loads = [] if self._loads is None else self._loads.find_replaced_buckets(), None
        if not replaced and not self._to_resend:
            return
        method = self.plan.method
        with self._handle_peer_lost():
            for index, bucket in enumerate(self._rebuild_buckets_if_stale()):
                if index in self._to_resend and self.plan.order is Order.ATC:
                    self._send_bucket(bucket, index, self.step)
                if index in replaced and method.restart is not None:
                    loaded, state = bucket.flatten_params(), self._states.states[index]
                    if bucket.transfer is not None:  # complete it, so that all workers count the same rounds
                        bucket.apply_average(bucket.transfer, state, method.land)
                        bucket.copy_to_params(loaded)
                    method.restart(loaded, state)

    # ---- which parameters are exchanged ----

    def _rebuild_buckets_if_stale(self) -> ParameterBuckets:
        """Return the parameter buckets, after rebuilding them if parameters were added, frozen or changed.
        Rebuilding is collective.
        """
        current = [p for p in get_params(self.optimizer) if p.requires_grad]
        buckets, checked = self._buckets, self._checked
        unchanged = checked is not None and list(map(id, current)) == list(map(id, checked))
        if buckets is None or not buckets.matches_param_layout(
            buckets.params if unchanged else get_trainable_params(self.optimizer)
        ):
            if self.deferral is not None:
                self.deferral.apply()
            self.match_params_to_averaging_rules()
            if buckets is not None:
                self.discard_exchange()  # a delayed exchange belongs to the old buckets
            buckets = self._buckets = self._build_buckets(get_trainable_params(self.optimizer))
            self.mark_synchronized(buckets.params)
            if self.stream is not None and self.stream.model is not None:
                self.stream.rebuild(buckets.list_untied_params())
        self._checked = current
        return buckets

    def _build_buckets(self, params: list[Tensor]) -> ParameterBuckets:
        """Return new buckets for these parameters. Collective.

        Added parameters get worker 0's values and removed ones the mean, so that all workers keep one model.

        Raises:
            ParameterError, MismatchError: a parameter cannot be exchanged, or the workers disagree.
        """
        transport, old, states = self.transport, self._buckets, self._states
        stack = len(transport.local) if len(transport.local) > 1 else 0
        build_and_check_ranks_agree(
            transport,
            partial(check_parameters, params, stack, self.describe_parameter, transport.shard_group),
            lambda _: describe_parameters(params, self.describe_parameter),
        )
        kept = set(map(id, params))
        for p in old.params if old is not None else ():
            if id(p) not in kept:
                consensus.average_over_workers_(p, transport)
        broadcast_from_first_worker(transport, [p for p in params if id(p) not in self._synchronized])
        if (old is not None and not states.stateless) or states.is_missing_from_checkpoint:
            for p in params:  # the method's new state must start from equal weights
                consensus.average_over_workers_(p, transport)
            states.clear()
        with torch.inference_mode(False), torch.no_grad():
            buckets = ParameterBuckets(params, stack, self.plan.bucket_mb, len(transport.shard_group))
        # A method may refuse the shards of only one process.
        build_and_check_ranks_agree(
            transport, partial(states.create_or_check_loaded_states, buckets), lambda _: ()
        )
        return buckets

    def match_params_to_averaging_rules(self) -> None:
        """Match the per-parameter averaging rules against the names of the model's parameters and buffers,
        including new ones, and mark each with its rule.
        """
        if self.named is not None:
            # Otherwise the model holds other tensors than the optimizer.
            reshard_fsdp_modules(self._fsdp_modules)
            assign_averaging_rules(self.optimizer, self.named, self.plan.rules)

    def invalidate_parameter_cache(self) -> None:
        """Make the next step check again which parameters are exchanged and which stay local."""
        self._checked = None

    def mark_synchronized(self, params: list[Tensor]) -> None:
        """Record that these parameters were made equal on all workers."""
        self._synchronized.update((id(p), p) for p in params)

    # ---- failures and signals ----

    def _check_can_step(self) -> None:
        """Raise if ``optimizer.step()`` is not allowed now: inside ``averaged()``, after a stop signal has
        ended gossip, or once another optimizer has taken over the parameters.
        """
        if self._suspended:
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
        if self._retired:
            raise ParameterError(
                "step() was called on an optimizer whose parameters another one trains by now",
                "a parameter is exchanged by one decentralized optimizer",
                "step the optimizer that was decentralized last, or give each its own parameters",
            )

    @property
    def can_abandon_exchanges(self) -> bool:
        """Whether a pending exchange can be abandoned after a stop signal without corrupting the weights.
        Never on a GPU, where the kernels that use its result are already queued. Never under streamed
        gossip, whose fragments are small, and whose workers must all apply the same ones.
        """
        if self.stream is not None:
            return False
        on_cpu = all(bucket.device.type == "cpu" for bucket in self._buckets or ())
        return on_cpu and self._can_stop_early and isinstance(self.transport, ProcessTransport)

    def abandon_exchanges(self) -> None:
        """Abandon the pending gossip exchanges and start no new ones, so that a stopping run can save."""
        self.gave_up = self.step if self.gave_up is None else self.gave_up
        for bucket in self._buckets or ():
            bucket.transfer = None

    @contextmanager
    def _handle_peer_lost(self) -> Iterator[None]:
        """Return a context that records a :class:`PeerLost`, so that later waits raise it at once. After a
        stop signal it abandons the exchanges instead of raising.
        """
        if self.lost is not None:
            raise self.lost
        try:
            yield
        except PeerLost as error:
            if not (stopping.is_stop_requested() and self.can_abandon_exchanges):
                self.lost = error
                raise
            self.abandon_exchanges()

    def _start_postponed_transfers_and_wait(self, due_buckets: Sequence[Bucket]) -> None:
        """Start the parameter transfers that a stop signal or ``postpone_exchange`` had postponed.

        If the run handles stop signals, also wait for the buckets in ``due_buckets``, in a way that another
        thread can abort.
        """
        transfers = [bucket.transfer for bucket in due_buckets if bucket.transfer is not None]
        if self._postponed:
            self._postponed.clear()

        def wait() -> None:
            for transfer in transfers:
                transfer.wait()

        with self._handle_peer_lost():
            for transfer in self.in_flight_transfers.values():
                transfer.start_if_postponed()
            if stopping.probe is not None and transfers and self.can_abandon_exchanges:
                self.waiting_since = time.monotonic()
                try:  # in the background, since nothing wakes a thread that waits inside gloo
                    cast(ProcessTransport, self.transport).run_in_background(wait, due_buckets[0].x)()
                finally:
                    self.waiting_since = None
