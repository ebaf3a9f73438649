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
from weakref import WeakSet

import torch
from torch import Tensor

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.rounds import Order, Round
from hf_decentral.sync.gossip import consensus, stopping
from hf_decentral.sync.gossip.averaging.base import State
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


class _RoundPhase(Enum):
    """How far the current step's gossip exchange has got: not started, in flight, or applied."""

    NOT_STARTED = "the round has not begun"
    IN_FLIGHT = "it is being sent"
    APPLIED = "it is applied, and the local step is next"


class BucketExchange(WeightExchange):
    """Sends the parameters to the neighbours of each round, waits for theirs, and averages them."""

    def __init__(self, gossip: GossipStep, previous: WeightExchange | None = None) -> None:
        plan = gossip.plan
        self._gossip = gossip
        self._plan = plan
        self._transport = gossip.transport
        self._extra_delay = plan.extra_delay_steps
        self.writes_before_update = plan.order is not Order.ATC
        self.writes_after_update = plan.order is Order.ATC or not rounds_keep_mean(plan)

        self._learning_rates: BucketLearningRates = BucketLearningRates(gossip.optimizer, gossip.slices)
        self._phase: _RoundPhase = _RoundPhase.NOT_STARTED
        if isinstance(previous, BucketExchange):  # A change of topology must not repeat the step's round.
            self._learning_rates = previous._learning_rates
            self._phase = previous._phase

        # These buckets were in flight when the loaded checkpoint was saved, so they must be sent again. The
        # keys are bucket indices.
        self._buckets_to_resend: dict[int, dict[str, Any]] = {}
        # The workers' mean is kept until the next step, so that an evaluation and a save send it only once.
        self._mean_cache: MeanCache | None = None
        self._load_detector: LoadStateDictDetector | None = None
        self._sent_before_load = WeakSet[BucketTransfer]()
        self._schedule: AdaptiveGossipSchedule | None = None
        if plan.topology.least:
            self._schedule = AdaptiveGossipSchedule(plan.topology, self._transport)

        # A periodic topology's rounds are computed once here, for each averaging rule, so that no step has to
        # build its round.
        plans = {0: plan, **plan.others}
        self._repeating_rounds = {
            rule: rule_plan.topology.rounds()
            for rule, rule_plan in plans.items()
            if rule_plan.topology.period
        }
        # A round may start late or be dropped, unless starting it has side effects: push-sum scales the
        # weights, and an adaptive topology advances its schedule.
        self._can_postpone_or_drop = not any(
            rule_plan.method.scales or rule_plan.topology.least for rule_plan in plans.values()
        )

        self._states = PerBucketAveragingStates(plan, self._transport.local)
        if gossip.buckets is not None:
            self._states.create_or_check_loaded_states(gossip.buckets)

    # ---- a step ----

    def prepare_params_for_update(self) -> None:
        """Prepare the optimizer's update: average the parameters with the neighbours' (unless the order is
        adapt-then-combine), and let the averaging method correct the gradients.
        """
        self._mean_cache = None
        self._resend_or_restart_after_load()
        are_gradients_stale = self._plan.order is Order.AWC and self._phase is not _RoundPhase.APPLIED
        if self._plan.order is not Order.ATC:
            self._begin_and_apply_round()
        buckets = self._gossip.rebuild_buckets_if_stale()
        if self._plan.method.gradient is not None:
            let_averaging_modify_gradients(
                self._plan.method, buckets, self._states.states, are_gradients_stale, self._transport
            )

    def begin_and_apply_round_if_due(self) -> None:
        """Average the current parameters with the neighbours', unless that is already done."""
        if self._phase is not _RoundPhase.APPLIED:
            self._begin_and_apply_round()
            self._gossip.slices.copy_to_model()

    def _begin_and_apply_round(self) -> None:
        with torch.inference_mode(False), torch.no_grad():  # Training reuses the buffers created here.
            if self._phase is _RoundPhase.NOT_STARTED:
                self._gossip.rebuild_buckets_if_stale()
                self.begin_round(self._gossip.step)
            self.apply_round_in_flight()

    def start_sending_updated_params(self) -> None:
        """Start sending the updated parameters to the neighbours; in the adapt-then-combine order, also wait
        for theirs and average.
        """
        if self._plan.order is Order.ATC:
            # A round from an earlier step is applied first, since its bucket may be sent again now.
            if self._extra_delay:
                self._phase = _RoundPhase.IN_FLIGHT
                self.apply_round_in_flight()
            self.begin_round(self._gossip.step)
            self.apply_round_in_flight()
            self._gossip.step += 1
            self._phase = _RoundPhase.NOT_STARTED
        else:
            self.begin_round(self._gossip.step + 1)

    def get_current_round(self) -> Round:
        """Return the current step's round, without advancing an adaptive schedule."""
        step = self._gossip.step
        return self._plan.topology(step) if self._schedule is None else self._schedule.peek_round(step)

    def apply_round_in_flight(self) -> None:
        """Average the parameters with those received from the neighbours, each bucket as soon as it has
        arrived. A delayed exchange is applied only once its step is reached.

        Raises:
            PeerLost: a neighbour sent nothing within the deadline.
        """
        if self._phase is not _RoundPhase.IN_FLIGHT:
            return

        gossip = self._gossip
        plan = self._plan
        buckets = gossip.buckets or ()
        states = self._states.states
        with torch.inference_mode(False), torch.no_grad():
            if plan.method.informed and plan.order is Order.AWC:
                # The averaging method needs this step's learning rate, but its round began in the last step.
                for index, bucket in enumerate(buckets):
                    rate = self._learning_rates.get_learning_rate(bucket, index, gossip.step)
                    states[index].local.rate = rate
            gossip.reshard_and_refresh_slices()

            due_buckets = []
            for bucket in buckets:
                begun = bucket.pending_exchange_start_step
                if begun is not None and gossip.step >= begun + self._extra_delay:
                    due_buckets.append(bucket)
            self._start_postponed_transfers_and_wait(due_buckets)

            with gossip.record_peer_loss_or_abandon_if_stopping():
                for bucket, state in zip(buckets, states, strict=True):
                    if bucket not in due_buckets:
                        continue
                    if bucket.transfer in self._sent_before_load and bucket.params_changed_since_send():
                        self._end_round_and_keep_weights(bucket, state)
                        continue
                    if gossip.deferral is not None and gossip.deferral.try_defer(bucket):
                        continue  # The optimizer applies this average in its update.
                    if bucket.transfer is not None:
                        bucket.apply_average(bucket.transfer, state, plan.method.land)
                if self._schedule is not None:
                    self._schedule.wait_for_distance_estimate()
        self._phase = _RoundPhase.APPLIED

    def _end_round_and_keep_weights(self, bucket: Bucket, state: State) -> None:
        """End a round of weights that the script has replaced, since other workers count on it."""
        if bucket.transfer is not None:
            loaded = bucket.flatten_params()
            bucket.apply_average(bucket.transfer, state, self._plan.method.land)
            bucket.copy_to_params(loaded)

    def begin_round(self, step: int) -> None:
        """Start sending the parameters to this worker's neighbours of ``step``, without waiting."""
        gossip = self._gossip
        buckets = gossip.buckets
        if buckets is None:
            buckets = gossip.rebuild_buckets_if_stale()

        with gossip.record_peer_loss_or_abandon_if_stopping():
            if self._plan.method.informed and gossip.loss is not None:
                gossip.loss = consensus.average_within_sharded_worker(gossip.loss, self._transport)
            if gossip.gave_up is None:
                for index, bucket in enumerate(buckets):
                    self._send_bucket(bucket, index, step)
            if self._schedule is not None:
                flat_params = [bucket.flat_copy for bucket in buckets]
                replica_counts = [bucket.replica_count for bucket in buckets]
                self._schedule.start_distance_estimate(flat_params, step, replica_counts)

        gossip.step = step
        self._phase = _RoundPhase.IN_FLIGHT

    def _get_gossip_round(self, rule: int, step: int) -> Round:
        """Return who averages with whom in a step, for the parameters under the averaging rule with the
        number ``rule`` (0 is the default method).
        """
        if self._schedule is not None:
            return self._schedule(step)
        rounds = self._repeating_rounds.get(rule)
        if rounds:
            return rounds[step % len(rounds)]
        return self._plan.get_plan_for_averaging_rule(rule).topology(step)

    def _send_bucket(self, bucket: Bucket, index: int, step: int) -> None:
        """Start sending a parameter bucket to the neighbours, unless its exchange from an earlier step is
        still in flight.
        """
        plan = self._plan.get_plan_for_averaging_rule(bucket.rule)
        round = self._get_gossip_round(bucket.rule, step)
        if bucket.transfer is not None:
            # A delayed exchange must end before the bucket's next one begins. make_gossip_plan() checks that
            # in advance only if the topology's rounds repeat.
            if not round.is_idle:
                raise make_delay_too_long_error(plan.topology.name, plan.delay or 0)
            return

        saved = self._buckets_to_resend.pop(index, None)
        deferral = self._gossip.deferral
        is_filled = deferral is not None and deferral.has_filled_send_buffer(bucket)
        if saved is not None:  # The exchange that was in flight at the checkpoint starts again.
            step = int(saved["begun"])
            round = self._get_gossip_round(bucket.rule, step)
            bucket.flat_copy.copy_(saved["sent"])
        elif round.is_idle and plan.method.delays:  # The topology sends nothing in this step.
            if self._schedule is not None:
                bucket.copy_params_to_send_buffer()  # The schedule estimates divergence from this copy.
            return
        elif not is_filled:
            bucket.copy_params_to_send_buffer()

        state = self._states.states[index]
        if plan.method.informed:
            state.local.loss = self._gossip.loss
            state.local.rate = self._learning_rates.get_learning_rate(bucket, index, step)
        if deferral is not None and is_filled:
            exchange = deferral.exchange_filled_buffer(bucket, round)
        else:
            exchange = plan.method(bucket.flat_copy, round, state)

        # After a stop signal the run may exit before it needs this round, so sending is postponed. A resumed
        # run sends the round itself. Not under NCCL: a neighbour that knows of no signal yet would be left
        # with a waiting kernel, and could load no other.
        is_stopping = stopping.probe is not None and stopping.probe() and not self._is_sent_by_nccl(bucket)
        is_postponed = self._can_postpone_or_drop and (is_stopping or self._gossip.postponed is not None)
        bucket.transfer = BucketTransfer(
            exchange, bucket.flat_copy, self._transport, step, index, plan.method.background, is_postponed
        )
        if is_postponed and self._gossip.postponed is not None:
            self._gossip.postponed.append(bucket.transfer)
        if plan.method.scales:
            # The averaging method has scaled the flat copy before sending it, and the parameters must follow.
            bucket.copy_to_params(bucket.flat_copy)

    def _is_sent_by_nccl(self, bucket: Bucket) -> bool:
        transport = self._transport
        return (
            bucket.device.type == "cuda" and isinstance(transport, ProcessTransport) and transport.uses_nccl
        )

    # ---- messages in flight ----

    @property
    def transfers(self) -> dict[int, BucketTransfer]:
        """The transfers in flight, by bucket index."""
        return {k: b.transfer for k, b in enumerate(self._gossip.buckets or ()) if b.transfer is not None}

    def wait(self) -> None:
        """Wait for all buckets in flight, and for the messages of an adaptive schedule."""
        self._start_postponed_transfers_and_wait(self._gossip.buckets or ())
        with self._gossip.record_peer_loss_or_abandon_if_stopping():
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

        with self._gossip.record_peer_loss_or_abandon_if_stopping():
            if stopping.probe is not None and transfers and self.can_abandon_transfers:
                self.waiting_since = time.monotonic()
                try:
                    # Another thread does the waiting, since nothing can wake a thread that waits inside gloo.
                    transport = cast(ProcessTransport, self._transport)
                    join = transport.run_in_background(wait, due_buckets[0].flat_copy)
                    join()
                finally:
                    self.waiting_since = None

    def discard_unapplied_messages(self) -> None:
        """Forget the round in flight, so that the next step begins it again."""
        for bucket in self._gossip.buckets or ():
            bucket.transfer = None
        self._buckets_to_resend.clear()
        if self._phase is _RoundPhase.IN_FLIGHT:
            self._phase = _RoundPhase.NOT_STARTED

    @property
    def can_abandon_transfers(self) -> bool:
        """Whether a round can be given up. Never on a GPU, where the kernels that use it are queued."""
        on_cpu = all(bucket.device.type == "cpu" for bucket in self._gossip.buckets or ())
        return on_cpu and self._can_postpone_or_drop and isinstance(self._transport, ProcessTransport)

    # ---- the mean of all workers ----

    def _compute_bucket_means_over_workers(self, buckets: ParameterBuckets) -> dict[Bucket, Tensor]:
        self._mean_cache = self._mean_cache or MeanCache(self._transport)
        return self._mean_cache.compute_means(buckets)

    @contextmanager
    def swap_in_averaged_weights(self) -> Iterator[None]:
        """Return a context in which the parameters hold the workers' mean."""
        self._gossip.reshard_and_refresh_slices()
        with self._gossip.slices.restore_model_on_exit(), ExitStack() as stack:
            for bucket, mean in self._compute_bucket_means_over_workers(
                self._gossip.wait_and_get_buckets()
            ).items():
                stack.callback(bucket.copy_to_params, bucket.flatten_params())
                bucket.copy_to_params(mean.to(bucket.device))
            self._gossip.slices.copy_to_model()
            yield

    def adopt_averaged_weights(self) -> None:
        """Give every worker the mean, and restart the averaging method from it."""
        self._gossip.reshard_and_refresh_slices()
        # The mean is taken before the round in flight is applied, so that the final weights are bitwise
        # those of the last evaluation.
        means = {}
        if rounds_keep_mean(self._plan):
            means = self._compute_bucket_means_over_workers(self._gossip.wait_and_get_buckets())
        self.apply_round_in_flight()
        self._gossip.discard_exchange()

        buckets = self._gossip.rebuild_buckets_if_stale()
        if list(means) != list(buckets):
            means = self._compute_bucket_means_over_workers(buckets)
        for bucket, mean in means.items():
            bucket.copy_to_params(mean.to(bucket.device))

        self._mean_cache = None
        self._states.reset(buckets)
        self._load_detector = None

    # ---- changed parameters ----

    def get_buckets(self) -> ParameterBuckets:
        """Return the buckets of the round in flight, or else those of the current parameters."""
        if self._gossip.buckets is not None and self._phase is _RoundPhase.IN_FLIGHT:
            return self._gossip.buckets
        return self._gossip.rebuild_buckets_if_stale()

    def fit_state_to_new_buckets(self, buckets: ParameterBuckets, replaces_others: bool) -> None:
        """Create the averaging method's state for new buckets, or check a loaded one."""
        states = self._states
        if (replaces_others and not states.stateless) or states.is_missing_from_checkpoint:
            for p in buckets.params:  # The method's new state must start from equal weights.
                consensus.average_over_workers_(p, self._transport)
            states.clear()

        # The averaging method may refuse only one process's shards. All must then raise, or they would hang.
        build_and_check_ranks_agree(
            self._transport, partial(states.create_or_check_loaded_states, buckets), lambda _: ()
        )

    def record_checksums_before_load(self) -> None:
        """Record checksums of the weights before ``model.load_state_dict``, so that a stateful averaging
        method can restart if the load changes them.
        """
        if self._plan.method.restart is not None and not self._gossip.is_suspended:
            self._load_detector = self._load_detector or LoadStateDictDetector()
            self._load_detector.record_checksums(self._gossip.buckets or ())

    def protect_loaded_weights_from_overwrite(self) -> None:
        """Note that the rounds in flight carry the weights from before ``model.load_state_dict``."""
        self._sent_before_load = WeakSet(self.transfers.values())

    def _resend_or_restart_after_load(self) -> None:
        """Resume gossip after a checkpoint or weights were loaded: resend the exchanges that were pending at
        the save, and restart the averaging method for buckets whose weights were replaced.
        """
        replaced = [] if self._load_detector is None else self._load_detector.find_replaced_buckets()
        self._load_detector = None
        if not replaced and not self._buckets_to_resend:
            return

        method = self._plan.method
        with self._gossip.record_peer_loss_or_abandon_if_stopping():
            for index, bucket in enumerate(self._gossip.rebuild_buckets_if_stale()):
                if index in self._buckets_to_resend and self._plan.order is Order.ATC:
                    self._send_bucket(bucket, index, self._gossip.step)
                if index in replaced and method.restart is not None:
                    state = self._states.states[index]
                    self._end_round_and_keep_weights(bucket, state)
                    method.restart(bucket.flatten_params(), state)

    # ---- checkpoints ----

    def state_dict(self, is_for_all_workers: bool) -> dict[str, Any]:
        """Return the averaging method's state, and the buckets in flight."""
        gossip = self._gossip
        is_applied = self._phase is _RoundPhase.APPLIED
        replaced = [] if self._load_detector is None else self._load_detector.find_replaced_buckets()
        # If a stop signal has cut a round short, the averaging states may disagree, so none is saved.
        states = self._states.state_dict() if gossip.gave_up is None else None

        in_flight = dict(self._buckets_to_resend)
        if not is_for_all_workers:  # nothing is in flight for the mean
            for index, bucket in enumerate(gossip.buckets or ()):
                begun = bucket.pending_exchange_start_step
                # The sent weights are saved only if they may differ from the parameters, since otherwise a
                # resumed run can send the saved parameters.
                is_written = bucket.transfer not in self._sent_before_load
                if begun is not None and (
                    self._extra_delay or (is_written and bucket.params_changed_since_send())
                ):
                    in_flight[index] = {"begun": begun, "sent": bucket.flat_copy}

        schedule = {} if self._schedule is None else self._schedule.state_dict(gossip.step, is_applied)
        state: dict[str, Any] = {
            "combined": is_applied,
            "schedule": schedule,
            "states": states,
            "under_way": in_flight,
        }
        if replaced:
            state["replaced"] = replaced
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a saved state. The next step resends the buckets that were in flight."""
        plan = self._plan
        states = state["states"] or ()
        in_flight = state["under_way"]
        for name, must_match in (
            ("averaging", True),
            # Averaging states and weights in flight are saved by bucket, so they need the same buckets.
            ("bucket_mb", any(states) or in_flight),
            ("delay", in_flight),
        ):
            saved_value = state.get(name, getattr(plan, name))
            value = getattr(plan, name)
            if (
                must_match
                and saved_value != value
                and str(saved_value).replace(" ", "") != str(value).replace(" ", "")
            ):
                raise checkpoint_mismatch_error(f"{name} {saved_value!r}", f"{name} {value!r}")

        self._gossip.discard_exchange()
        self._buckets_to_resend = {
            int(k): {**saved, "sent": saved["sent"].clone()} for k, saved in in_flight.items()
        }
        self._load_detector = LoadStateDictDetector(list(state["replaced"]))
        if self._schedule is not None:
            self._schedule.load_state_dict(state["schedule"])

        self._states.load_state_dict(state["states"])
        if self._states.is_missing_from_checkpoint:
            self._gossip.buckets = None  # Building new buckets makes all workers start from their mean.
        elif self._gossip.buckets is not None:
            self._states.create_or_check_loaded_states(self._gossip.buckets)
        self._phase = _RoundPhase.APPLIED if state["combined"] else _RoundPhase.NOT_STARTED
