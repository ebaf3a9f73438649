"""Exchange all weights with the neighbours, in buckets. In the default order, adapt while combine::

                                        pre-hook      | optimizer.step()      | post-hook
    AccumAdam:    forward, backward  |  wait          | average, update, copy | send        |  forward ...
    others:       forward, backward  |  wait, average | update                | copy, send  |  forward ...
    network:      ---- x_i(t), x_j(t) ---->                                       ---- x_i(t+1), x_j(t+1) ...

1. wait: the exchange that began one step ago ends.
2. average: the parameters become the weighted mean of this worker's and its neighbours'.
3. update: the optimizer applies the gradients, which are from before the average.
4. copy: the parameters are written into flat buckets.
5. send: the next exchange starts, and training continues without waiting for it.

``hooks.py`` has the two hooks, and ``deferral.py`` leaves 2 and 4 to AccumAdam where it can. The orders
``"atc"`` and ``"cta"`` run 4, 5, 1 and 2 without a pause, after the update or before the forward pass.

For each bucket, the averaging method's generator yields a ``Send``, ``bucket.py`` passes it to the
transport, and the generator gets the weighted sum back. A worker sends one message per bucket and neighbour;
a mean over three or more workers, or over all, is one All-Reduce. A worker waits only for its neighbours.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import Enum
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.rounds import Order, Round
from hf_decentral.sync.gossip import consensus, stopping
from hf_decentral.sync.gossip.bucket import Bucket, BucketTransfer, ParameterBuckets
from hf_decentral.sync.gossip.exchange import WeightExchange
from hf_decentral.sync.gossip.gradients import BucketLearningRates, let_averaging_modify_gradients
from hf_decentral.sync.gossip.mean import MeanCache, rounds_keep_mean
from hf_decentral.sync.gossip.method_state import LoadStateDictDetector, PerBucketAveragingStates
from hf_decentral.sync.gossip.plan import make_delay_too_long_error
from hf_decentral.sync.gossip.schedule import AdaptiveGossipSchedule
from hf_decentral.sync.gossip.step import GossipStep
from hf_decentral.sync.replicas.handshake import (
    build_and_check_ranks_agree,
)
from hf_decentral.sync.transport import ProcessTransport


class _Phase(Enum):
    """How far the current step's gossip exchange has got: not started, in flight, or applied."""

    READY = "the round has not begun"
    IN_FLIGHT = "it is being sent"
    COMBINED = "it is applied, and the local step is next"


class BucketExchange(WeightExchange):
    """Sends the parameters to the neighbours of each round, waits for theirs, and averages them."""

    def __init__(self, gossip: GossipStep, previous: WeightExchange | None = None) -> None:
        self._gossip = gossip
        self._plan = plan = gossip.plan
        self._transport = gossip.transport
        self._extra_delay = plan.extra_delay_steps
        self._rates: BucketLearningRates = BucketLearningRates(gossip.optimizer, gossip.slices)
        self.writes_before_update = plan.order is not Order.ATC
        self.writes_after_update = plan.order is Order.ATC or not rounds_keep_mean(plan)
        self._phase: _Phase = _Phase.READY
        if isinstance(previous, BucketExchange):  # a change of topology does not repeat the step's round
            self._rates = previous._rates
            self._phase = previous._phase
        self._to_resend: dict[int, dict[str, Any]] = {}  # in flight in a loaded checkpoint, by bucket
        self._means: MeanCache | None = None  # kept between two steps
        self._schedule = (
            AdaptiveGossipSchedule(plan.topology, self._transport) if plan.topology.least else None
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
        self._states = PerBucketAveragingStates(plan, self._transport.local)
        self._loads: LoadStateDictDetector | None = None
        if gossip.buckets is not None:
            self._states.create_or_check_loaded_states(gossip.buckets)

    # ---- a step ----

    def before_step(self) -> None:
        """Prepare the optimizer's update: average the parameters with the neighbours' (unless the order is
        adapt-then-combine), and let the averaging method correct the gradients.
        """
        self._means = None
        self._resume_after_load()
        stale = self._plan.order is Order.AWC and self._phase is not _Phase.COMBINED
        if self._plan.order is not Order.ATC:
            self._complete_round()
        buckets = self._gossip.rebuild_buckets_if_stale()
        if self._plan.method.gradient is not None:
            let_averaging_modify_gradients(
                self._plan.method, buckets, self._states.states, stale, self._transport
            )

    def run_round(self) -> None:
        """Average the current parameters with the neighbours', unless that is already done."""
        if self._phase is not _Phase.COMBINED:
            self._complete_round()
            self._gossip.slices.publish()

    def _complete_round(self) -> None:
        with torch.inference_mode(False), torch.no_grad():  # training reuses the buffers created here
            if self._phase is _Phase.READY:
                self._gossip.rebuild_buckets_if_stale()
                self.begin_round(self._gossip.step)
            self.apply_round()

    def after_step(self) -> None:
        """Start sending the updated parameters to the neighbours; in the adapt-then-combine order, also wait
        for theirs and average.
        """
        if self._plan.order is Order.ATC:
            # Apply a delayed round first, since the next may begin in this step.
            if self._extra_delay:
                self._phase = _Phase.IN_FLIGHT
                self.apply_round()
            self.begin_round(self._gossip.step)
            self.apply_round()
            self._gossip.step += 1
            self._phase = _Phase.READY
        else:
            self.begin_round(self._gossip.step + 1)

    def peek_round(self) -> Round:
        """Return the current step's round, without advancing an adaptive schedule."""
        step = self._gossip.step
        return self._plan.topology(step) if self._schedule is None else self._schedule.peek_round(step)

    def apply_round(self) -> None:
        """Average the parameters with those received from the neighbours, each bucket as soon as it has
        arrived. A delayed exchange is applied only once its step is reached.

        Raises:
            PeerLost: a neighbour sent nothing within the deadline.
        """
        if self._phase is not _Phase.IN_FLIGHT:
            return
        plan = self._plan
        buckets = self._gossip.buckets or ()
        states = self._states.states
        with torch.inference_mode(False), torch.no_grad():
            if plan.method.informed and plan.order is Order.AWC:  # the round began with an older rate
                for index, bucket in enumerate(buckets):
                    states[index].local.rate = self._rates.get_learning_rate(bucket, index, self._gossip.step)
            self._gossip.reshard()
            due = [
                b
                for b in buckets
                if b.pending_exchange_step is not None
                and self._gossip.step >= b.pending_exchange_step + self._extra_delay
            ]
            self._start_postponed_transfers_and_wait(due)
            with self._gossip.handle_peer_lost():
                for bucket, state in zip(buckets, states, strict=True):
                    is_due = bucket in due and not (
                        self._gossip.deferral and self._gossip.deferral.try_defer(bucket)
                    )
                    if is_due and bucket.transfer is not None:
                        bucket.apply_average(bucket.transfer, state, plan.method.land)
                if self._schedule is not None:
                    self._schedule.wait_for_distance_estimate()
        self._phase = _Phase.COMBINED

    def begin_round(self, step: int) -> None:
        """Start sending the parameters to this worker's neighbours of ``step``, without waiting."""
        buckets = (
            self._gossip.buckets
            if self._gossip.buckets is not None
            else self._gossip.rebuild_buckets_if_stale()
        )
        with self._gossip.handle_peer_lost():
            if self._plan.method.informed and self._gossip.loss is not None:
                self._gossip.loss = consensus.average_within_sharded_worker(
                    self._gossip.loss, self._transport
                )
            for index, bucket in enumerate(buckets if self._gossip.gave_up is None else ()):
                self._send_bucket(bucket, index, step)
            if self._schedule is not None:
                self._schedule.start_distance_estimate(
                    [b.x for b in buckets], step, [b.copies for b in buckets]
                )
        self._gossip.step = step
        self._phase = _Phase.IN_FLIGHT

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
            else self._plan.get_plan_for_parameter_override(rule).topology(step)
        )

    def _send_bucket(self, bucket: Bucket, index: int, step: int) -> None:
        """Start sending a parameter bucket to the neighbours, unless its exchange from an earlier step is
        still in flight.
        """
        plan = self._plan.get_plan_for_parameter_override(bucket.rule)
        round = self._get_gossip_round(bucket.rule, step)
        if bucket.transfer is not None:
            if not round.is_idle:  # make_gossip_plan cannot foresee this for a topology without a period
                raise make_delay_too_long_error(plan.topology.name, plan.delay or 0)
            return
        saved = self._to_resend.pop(index, None)
        copies = (
            self._gossip.deferral
            if self._gossip.deferral and self._gossip.deferral.has_filled_send_buffer(bucket)
            else None
        )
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
            state.local.loss = self._gossip.loss
            state.local.rate = self._rates.get_learning_rate(bucket, index, step)
        exchange = (
            copies.exchange_filled_buffer(bucket, round) if copies else plan.method(bucket.x, round, state)
        )
        # After a signal the round may never be used, and the resumed run sends it again.
        is_stopping = stopping.probe is not None and stopping.probe()
        held = self._can_stop_early and (is_stopping or self._gossip.postponed is not None)
        bucket.transfer = BucketTransfer(
            exchange, bucket.x, self._transport, step, index, plan.method.background, held
        )
        if held and self._gossip.postponed is not None:
            self._gossip.postponed.append(bucket.transfer)
        if plan.method.scales:
            bucket.copy_to_params(bucket.x)

    # ---- messages in flight ----

    @property
    def transfers(self) -> dict[int, BucketTransfer]:
        """The transfers in flight, by bucket index."""
        return {k: b.transfer for k, b in enumerate(self._gossip.buckets or ()) if b.transfer is not None}

    def wait(self) -> None:
        """Wait for all buckets in flight, and for the messages of an adaptive schedule."""
        self._start_postponed_transfers_and_wait(self._gossip.buckets or ())
        with self._gossip.handle_peer_lost():
            for transfer in self.transfers.values():
                transfer.wait()
            if self._schedule is not None:
                self._schedule.wait_for_pending_messages()

    def _start_postponed_transfers_and_wait(self, due_buckets: Sequence[Bucket]) -> None:
        """Start the parameter transfers that a stop signal or ``postpone_exchange`` had postponed.

        If the run handles stop signals, also wait for the buckets in ``due_buckets``, in a way that another
        thread can abort.
        """
        self._gossip.start_postponed_exchange()
        transfers = [bucket.transfer for bucket in due_buckets if bucket.transfer is not None]

        def wait() -> None:
            for transfer in transfers:
                transfer.wait()

        with self._gossip.handle_peer_lost():
            if stopping.probe is not None and transfers and self.can_abandon:
                self.waiting_since = time.monotonic()
                try:  # in the background, since nothing wakes a thread that waits inside gloo
                    cast(ProcessTransport, self._transport).run_in_background(wait, due_buckets[0].x)()
                finally:
                    self.waiting_since = None

    def discard(self) -> None:
        """Forget the round in flight, so that the next step begins it again."""
        for bucket in self._gossip.buckets or ():
            bucket.transfer = None
        self._to_resend.clear()
        if self._phase is _Phase.IN_FLIGHT:
            self._phase = _Phase.READY

    @property
    def can_abandon(self) -> bool:
        """Whether a round can be given up. Never on a GPU, where the kernels that use it are queued."""
        on_cpu = all(bucket.device.type == "cpu" for bucket in self._gossip.buckets or ())
        return on_cpu and self._can_stop_early and isinstance(self._transport, ProcessTransport)

    # ---- the mean of all workers ----

    def _compute_means(self, buckets: ParameterBuckets) -> dict[Bucket, Tensor]:
        self._means = self._means or MeanCache(self._transport)
        return self._means.compute_means(buckets)

    @contextmanager
    def swap_in_common_model(self) -> Iterator[None]:
        """Return a context in which the parameters hold the workers' mean."""
        self._gossip.reshard()
        with self._gossip.slices.restore_on_exit(), ExitStack() as stack:
            for bucket, mean in self._compute_means(self._gossip.wait_and_get_buckets()).items():
                stack.callback(bucket.copy_to_params, bucket.flatten_params())
                bucket.copy_to_params(mean.to(bucket.device))
            self._gossip.slices.publish()
            yield

    def end_training(self) -> None:
        """Give every worker the mean, and restart the averaging method from it."""
        self._gossip.reshard()
        # From before the pending round, as for an evaluation, whether or not there has been one.
        means = (
            self._compute_means(self._gossip.wait_and_get_buckets()) if rounds_keep_mean(self._plan) else {}
        )
        self.apply_round()
        self._gossip.discard_exchange()
        buckets = self._gossip.rebuild_buckets_if_stale()
        if list(means) != list(buckets):
            means = self._compute_means(buckets)
        for bucket, mean in means.items():
            bucket.copy_to_params(mean.to(bucket.device))
        self._means = None
        self._states.reset(buckets)
        self._loads = None

    # ---- changed parameters ----

    def get_buckets(self) -> ParameterBuckets:
        """Return the buckets of the round in flight, or else those of the current parameters."""
        if self._gossip.buckets is not None and self._phase is _Phase.IN_FLIGHT:
            return self._gossip.buckets
        return self._gossip.rebuild_buckets_if_stale()

    def adopt_buckets(self, buckets: ParameterBuckets, replaces_others: bool) -> None:
        """Create the averaging method's state for new buckets, or check a loaded one."""
        states = self._states
        if (replaces_others and not states.stateless) or states.is_missing_from_checkpoint:
            for p in buckets.params:  # the method's new state must start from equal weights
                consensus.average_over_workers_(p, self._transport)
            states.clear()
        # A method may refuse the shards of only one process.
        build_and_check_ranks_agree(
            self._transport, partial(states.create_or_check_loaded_states, buckets), lambda _: ()
        )

    def before_weights_load(self) -> None:
        """Record checksums of the weights before ``model.load_state_dict``, so that a stateful averaging
        method can restart if the load changes them.
        """
        if self._plan.method.restart is not None and not self._gossip.is_suspended:
            self._loads = self._loads or LoadStateDictDetector()
            self._loads.record_checksums(self._gossip.buckets or ())

    def after_weights_load(self) -> None:
        """Discard the pending exchange after ``model.load_state_dict``, since it carries the old weights."""
        if self._phase is _Phase.IN_FLIGHT:
            self._gossip.discard_exchange()

    def _resume_after_load(self) -> None:
        """Resume gossip after a checkpoint or weights were loaded: resend the exchanges that were pending at
        the save, and restart the averaging method for buckets whose weights were replaced.
        """
        replaced = [] if self._loads is None else self._loads.find_replaced_buckets()
        self._loads = None
        if not replaced and not self._to_resend:
            return
        method = self._plan.method
        with self._gossip.handle_peer_lost():
            for index, bucket in enumerate(self._gossip.rebuild_buckets_if_stale()):
                if index in self._to_resend and self._plan.order is Order.ATC:
                    self._send_bucket(bucket, index, self._gossip.step)
                if index in replaced and method.restart is not None:
                    loaded = bucket.flatten_params()
                    state = self._states.states[index]
                    if bucket.transfer is not None:  # complete it, so that all workers count the same rounds
                        bucket.apply_average(bucket.transfer, state, method.land)
                        bucket.copy_to_params(loaded)
                    method.restart(loaded, state)

    # ---- checkpoints ----

    def state_dict(self, is_for_all_workers: bool) -> dict[str, Any]:
        """Return the averaging method's state, and the buckets in flight."""
        combined = self._phase is _Phase.COMBINED
        in_flight = dict(self._to_resend)
        replaced = [] if self._loads is None else self._loads.find_replaced_buckets()
        states = (
            self._states.state_dict() if self._gossip.gave_up is None else None
        )  # else neighbours may disagree
        # Inside averaged() the checkpoint holds the mean, for which nothing is in flight.
        for index, bucket in enumerate((not self._gossip.is_suspended and self._gossip.buckets) or ()):
            # Save what was sent only if it may differ from the parameters, which are saved anyway.
            if bucket.pending_exchange_step is not None and (
                self._extra_delay or bucket.params_changed_since_send()
            ):
                in_flight[index] = {"begun": bucket.pending_exchange_step, "sent": bucket.x}
        return {
            "combined": combined,
            "schedule": {}
            if self._schedule is None
            else self._schedule.state_dict(self._gossip.step, combined),
            "states": states,
            "under_way": in_flight,
            **({"replaced": replaced} if replaced else {}),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a saved state. The next step resends the buckets that were in flight."""
        plan = self._plan
        states = state.get("states") or ()
        in_flight = state.get("under_way", {})
        for name, matters in (
            ("averaging", True),
            ("bucket_mb", any(states) or in_flight),  # both are stored by bucket
            ("delay", in_flight),
        ):
            before = state.get(name, getattr(plan, name))
            now = getattr(plan, name)
            if matters and before != now and str(before).replace(" ", "") != str(now).replace(" ", ""):
                raise checkpoint_mismatch_error(f"{name} {before!r}", f"{name} {now!r}")
        self._gossip.discard_exchange()
        self._to_resend = {int(k): {**saved, "sent": saved["sent"].clone()} for k, saved in in_flight.items()}
        self._loads = LoadStateDictDetector(list(state.get("replaced", ())))
        if self._schedule is not None:
            self._schedule.load_state_dict(state.get("schedule", {}))
        self._states.load_state_dict(state.get("states"))
        if self._states.is_missing_from_checkpoint:
            self._gossip.buckets = None  # new buckets start from the mean of all workers
        elif self._gossip.buckets is not None:
            self._states.create_or_check_loaded_states(self._gossip.buckets)
        self._phase = _Phase.COMBINED if state.get("combined") else _Phase.READY
