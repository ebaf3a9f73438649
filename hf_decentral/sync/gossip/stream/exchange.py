"""Run streamed gossip, whose rule is in ``rule.py``. With a delay of two steps::

    worker:   ... local | send 1 | passes | local | send 2 | passes | local | apply 1, send 3 | passes ...
    network:             <-- fragment 1 -->        <-- fragment 2 -->                 <-- fragment 3 -->

A fragment is applied at a fixed step, however early it has arrived, so timing never changes a result. Nothing
here sends the full model, except for parameters that the script itself has written. ``model_swap.py`` puts
the shared model into the parameters for an evaluation.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip import consensus
from hf_decentral.sync.gossip.averaging import build, is_stream
from hf_decentral.sync.gossip.averaging.base import StreamSchedule, make_complex_parameters_error
from hf_decentral.sync.gossip.bucket import BucketTransfer, ParameterBuckets
from hf_decentral.sync.gossip.exchange import WeightExchange
from hf_decentral.sync.gossip.step import GossipStep
from hf_decentral.sync.gossip.stream.fragments import FragmentQueue
from hf_decentral.sync.gossip.stream.local_weights import load_local_weights
from hf_decentral.sync.gossip.stream.machines import MachineGroups
from hf_decentral.sync.gossip.stream.model_swap import ModelSwap
from hf_decentral.sync.gossip.stream.outer_step import OuterStep
from hf_decentral.sync.gossip.stream.rule import Turns, plan_full_round
from hf_decentral.sync.gossip.stream.shared_model import (
    SharedModel,
    find_differing,
    find_pruned_indices,
    is_close_enough,
)
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import get_params, to_local
from hf_decentral.sync.transport.gpu_cache import PLACEMENT_STEPS
from hf_decentral.sync.transport.processes import gather_from_all_processes
from hf_decentral.utils.log import print_notice_once, warn_once

_MAX_CATCH_UP_ROUNDS = 4
_CATCH_UP_BYTES = 1 << 23  # of all machines' messages at once, which a GPU must hold


class Stream(WeightExchange):
    """Sends a fragment of one optimizer's weights in each step, and keeps the shared model.

    Attributes:
        schedule: the period, the delay and the interval.
        machines: the workers by machine.
        model: the shared model; None before the first step, after a training, and on one machine.
        can_swap_in_until_step: whether :meth:`swap_in_until_step` may replace :meth:`adopt_averaged_weights`.
        rewrites: how often the shared model has made this exchange write weights between two steps.
    """

    def __init__(self, gossip: GossipStep, schedule: StreamSchedule, previous: WeightExchange | None) -> None:
        self.schedule = schedule
        self.machines = MachineGroups(gossip.workers, gossip.plan.hosts)
        self.model: SharedModel | None = None
        self.can_swap_in_until_step: bool = True
        self.rewrites = 0
        self._in_flight: FragmentQueue = FragmentQueue(gossip, self.machines, schedule.delay)
        self._outer: OuterStep = OuterStep(gossip.optimizer, gossip.transport, bool(self.machines.owners))
        if isinstance(previous, Stream):  # only the schedule has changed
            self._in_flight.stopwatch = previous._in_flight.stopwatch
            if previous.machines.owners == self.machines.owners:
                self._outer = previous._outer
            self.can_swap_in_until_step = previous.can_swap_in_until_step
        self._gossip = gossip
        self._transport = gossip.transport
        self._slices = gossip.slices
        self._turns = Turns([], schedule)
        self._turns_taken = 0
        self._loaded: dict[str, Any] = {}  # from a checkpoint, until the parameters are known
        self._has_caught_up = False
        self._swap: ModelSwap = ModelSwap(gossip)

    @property
    def _outer_lr(self) -> float:
        return self._outer.get_outer_lr(self._gossip.step)

    @contextmanager
    def _use_params(self, is_step: bool = False) -> Iterator[list[Tensor]]:
        """Return a context that yields the exchanged parameters, with gradients turned off. Collective.

        It first restores the local weights, and any state loaded from a checkpoint.
        """
        if self.model is not None and not is_step:  # an evaluation may need the GPU's memory
            self.model.cache.write_back()
        self._gossip.reshard_and_refresh_slices()
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            self._gossip.record_peer_loss_or_abandon_if_stopping(),
        ):
            if self._swap.awaits_step:
                self._end_swap()
            params = self.get_buckets().list_deduplicated_params()
            self._restore(params)
            yield params

    # ---- a step ----

    def prepare_params_for_update(self) -> None:
        """Restore the local weights, create the shared model if needed, and set the outer learning rate."""
        self._gossip.start_postponed_exchange()
        with self._use_params(is_step=True) as params:
            if self._swap.awaits_step and not self.can_swap_in_until_step:
                warn_once(
                    "The script has written or loaded weights over the shared model of streamed gossip, "
                    f"which lacked up to {self.lag_steps} steps. From now on that model catches up after "
                    "each epoch, evaluation and wait_for_everyone(), which takes time."
                )
            self._swap.reset()
            if self.model is not None:
                self.model.edits.detect()
            elif len(self.machines) > 1:
                self._outer.restart()
                self._rebuild(params)
            factor = self._outer.before_update(self.model, self._gossip.step, self.schedule.period)
            if factor != 1 and self.model is not None:
                self.model.scale_unsent(factor, self._in_flight.iterate_sent_chunks())

    def start_sending_updated_params(self) -> None:
        """Average the weights inside the machine, apply the due fragments, and start sending the next."""
        gossip = self._gossip
        gossip.step += 1
        self._outer.after_update()
        params = [] if gossip.buckets is None else gossip.buckets.list_deduplicated_params()
        if len(self.machines) == gossip.workers:  # otherwise all are averaged inside the machine
            self.unchanged = frozenset(params).difference(self._in_flight.list_due_params(gossip.step))
        with gossip.record_peer_loss_or_abandon_if_stopping():
            self.machines.average_inside(params, self._transport, gossip.step)
            if self.model is not None:
                self._take_turn(self.model, gossip.step)

    def _take_turn(self, model: SharedModel, step: int) -> None:
        self._has_caught_up = False
        model.preview = None
        self._turns_taken += 1
        if self._turns_taken % PLACEMENT_STEPS == 0:
            model.move_to_gpu_if_fits()
        self._in_flight.advance(step)
        model.edits.record_weights()
        fragment = self._turns.get_fragment(step)
        if fragment:
            payload = self._in_flight.encode(model, fragment, self._outer_lr)
            self._in_flight.send(model, fragment, payload, step, can_postpone=True)

    def get_current_round(self) -> Round:
        """Return the current step's round, which under streamed gossip always includes all workers."""
        return self._gossip.plan.topology(self._gossip.step)

    # ---- messages in flight ----

    @property
    def transfers(self) -> dict[int, BucketTransfer]:
        """The transfers in flight, by the step after which each began."""
        return self._in_flight.transfers

    def wait(self) -> None:
        """Wait for all fragments in flight, without applying them."""
        self._gossip.start_postponed_exchange()
        with self._gossip.record_peer_loss_or_abandon_if_stopping():
            for transfer in self.transfers.values():
                transfer.wait()

    def wait_until_step_can_run(self) -> None:
        """Wait for the fragments that the next step applies."""
        self._gossip.start_postponed_exchange()
        with self._gossip.record_peer_loss_or_abandon_if_stopping():
            self._in_flight.wait_for_due(self._gossip.step + 1)
        self._slices.wait_for_shard_group()

    @property
    def late_seconds(self) -> float:
        """How long steps have waited for other machines' fragments."""
        return self._in_flight.stopwatch.seconds

    def discard_unapplied_messages(self) -> None:
        """Forget the fragments in flight. If all workers do, their content is sent at its next turn."""
        self._in_flight.clear()

    # ---- changed parameters ----

    def get_buckets(self) -> ParameterBuckets:
        """Return the current parameters' buckets, of which streamed gossip uses only the order and ties."""
        return self._gossip.rebuild_buckets_if_stale()

    def fit_state_to_new_buckets(self, buckets: ParameterBuckets, replaces_others: bool) -> None:
        """Rebuild the shared model for the parameters of new buckets.

        Raises:
            SettingsError: they are complex.
        """
        if any(bucket.dtype.is_complex for bucket in buckets):
            raise make_complex_parameters_error()
        if self.model is not None:
            self._rebuild(buckets.list_deduplicated_params())

    def protect_loaded_weights_from_overwrite(self) -> None:
        """Keep the weights that the script has loaded.

        If they are the shared model of a loaded checkpoint, put that checkpoint's local weights in place.
        """
        self._swap.after_weights_load()
        load_local_weights(self._loaded.get("local", {}), self._list_optimized())

    def _list_optimized(self) -> list[Tensor]:
        return self._slices.list_slices(get_params(self._gossip.optimizer))

    def continue_from(self, model: SharedModel) -> None:
        """Continue from a model that all workers hold, instead of from their exact mean. Collective."""
        with self._slices.copy_to_model_on_exit(), self._use_params() as params:
            self.model = model
            model.edits.detect()
            self._rebuild(params)
            if params and self.machines.owners:
                self.model.edits.record_weights()

    def _adopt(self, model: SharedModel, residuals: Mapping[str, Tensor]) -> None:
        self.model = model
        local = [owner for _, owner in self.machines.list_local_owners(self._transport)]
        model.allocate_residuals(self.machines.owners, local, residuals)
        model.pin_values()
        self._in_flight.stopwatch.on_gpu = model.device.type == "cuda"
        self._turns = model.plan_turns(self.schedule, self.machines.owners)

    def _rebuild(self, params: Sequence[Tensor]) -> None:
        """Build the shared model of ``params``, keeping the previous model's values where it can.

        New, resized and edited parameters start from the workers' exact mean.
        """
        old = self.model
        values = {} if old is None else old.find_reusable_values(params, old.gather_edited_indices())
        for p in find_differing([p for k, p in enumerate(params) if k not in values], self._transport):
            consensus.average_over_workers_(p, self._transport)
        pruned = find_pruned_indices(params, self._transport)
        self.model = None
        if params:
            model = SharedModel(params, self._transport, values)
            model.edits.mark(pruned)  # which keeps their zeros
            self._adopt(model, {} if old is None else model.inherit_from(old))

    # ---- the model of all workers ----

    @property
    def lag_steps(self) -> int:
        """The period; 0 on one machine, whose workers hold their exact mean."""
        return self.schedule.period if len(self.machines) > 1 else 0

    def release_model(self) -> SharedModel | None:
        """Apply what is in flight, and return the shared model for :meth:`continue_from`. Collective."""
        with self._use_params():
            self._apply_all_messages()
        return self.model

    def _apply_all_messages(self) -> None:
        if self.model is None:
            return
        self.model.edits.detect()
        self._in_flight.apply_all()
        self.model.edits.record_weights()

    def catch_up(self) -> None:
        """Bring the shared model close to the workers' mean, by rounds that send every parameter."""
        if self._swap.is_changed_on_any_worker():
            return
        self.rewrites += 1
        with self._slices.copy_to_model_on_exit(), self.use_local_weights(), self._use_params():
            model = self.model
            if model is None or self._has_caught_up:
                return
            if model.preview is not None:
                self._gossip.discard_exchange()  # the preview has their content
                model.accept_preview(self._outer_lr)
            else:
                self._apply_all_messages()
                self._run_rounds(model)
                model.edits.record_weights()
            self._has_caught_up = True

    def preview_catch_up(self) -> None:
        """Catch up a copy of the shared model, and leave the weights and the fragments as they are."""
        if self._swap.is_changed_on_any_worker():
            return
        with (
            self._slices.copy_to_model_on_exit(),
            self.use_local_weights(),
            self._use_params(),
            ExitStack() as stack,
        ):
            model = self.model
            if model is None or self._has_caught_up or model.preview is not None:
                return
            if self._is_close_enough(model):
                return
            model.edits.detect()
            self.wait()
            for weights in map(to_local, model.params):
                stack.callback(weights.copy_, weights.to("cpu", copy=True))
            copy = model.clone()
            self._run_rounds(copy)
            model.preview = copy.values

    def _run_rounds(self, model: SharedModel) -> None:
        max_bytes = _CATCH_UP_BYTES // len(self.machines)
        fragments = plan_full_round(model.list_chunks(), self.machines.owners, max_bytes)
        for _ in range(_MAX_CATCH_UP_ROUNDS):
            if self._is_close_enough(model):
                break
            for fragment in fragments:
                self._in_flight.exchange_now(model, fragment, self._outer_lr)

    def _is_close_enough(self, model: SharedModel) -> bool:
        return model.is_close_on_all_machines(len(self.machines), self._outer_lr)

    @contextmanager
    def swap_in_averaged_weights(self) -> Iterator[None]:
        """Return a context in which the parameters hold the shared model, and get their values back after."""
        # The parameters already hold the shared model, or the script's edits of it.
        if self._gossip.is_suspended or self._swap.is_changed_on_any_worker():
            yield
            return
        model = self.model
        with self.use_local_weights(), self._use_params():  # a rebuild may change the weights for good
            is_rebuilt = any(self._transport.gather_in_shard_group(self.model is not model))
        if is_rebuilt:
            self._slices.copy_to_model()
        is_backed_up = self._slices.restores_slices and not self.is_swapped_in
        # Closing ends the contexts alike after an error.
        with closing(self._swap.context), ExitStack() as stack:
            stack.enter_context(self._slices.restore_model_on_exit())
            stack.enter_context(self.use_local_weights())
            with self._use_params() as params:
                self._swap.context.push(stack.pop_all())  # only now, since _use_params() may close it
                self._swap.write_shared_model(self.model, params, back_up=not is_backed_up)
            self._slices.copy_to_model()
            yield

    def swap_in_until_step(self) -> None:
        """Put the shared model into the parameters until the next step, and back up the local weights."""
        if self._swap.awaits_step and all(gather_from_all_processes(self._transport, self.is_swapped_in)):
            return
        self.rewrites += 1
        with self._slices.copy_to_model_on_exit(), self._use_params() as params:
            self._swap.swap_in_until_step(self.model, params)

    @property
    def is_swapped_in(self) -> bool:
        """Whether the parameters still hold what :meth:`swap_in_until_step` gave them."""
        return self._swap.is_swapped_in

    def use_local_weights(self) -> AbstractContextManager[None]:
        """Return a context in which the local weights replace the model of :meth:`swap_in_until_step`."""
        return self._swap.use_local_weights(lambda: self.model)

    @contextmanager
    def use_local_weights_in_model(self) -> Iterator[None]:
        """Do what :meth:`use_local_weights` does, for all of a worker's processes. Collective among them."""
        if not any(self._transport.gather_in_shard_group(self.is_swapped_in)):
            yield
            return
        # closing() hides an error from the stack's contexts, so they swap the shared model back in even if
        # the caller's block raises.
        with self._slices.restore_model_on_exit(), closing(ExitStack()) as stack:
            stack.enter_context(self.use_local_weights())
            self._slices.copy_to_model()
            yield

    def restore_local_weights(self) -> None:
        """Give the parameters this worker's weights back, if they hold the shared model."""
        self._swap.context.close()
        if self.is_swapped_in:
            self.rewrites += 1
            self._swap.restore()

    def _end_swap(self) -> None:
        """Restore the local weights, or start again from a model that the script has loaded. Collective."""
        self.restore_local_weights()
        was_written, is_replaced = self._swap.gather_writes()
        if was_written:  # each such write would lose the progress that the shared model lacks
            self.can_swap_in_until_step = False
        if is_replaced:
            self._gossip.discard_exchange()
            self.model = None

    def lacks_progress(self) -> bool:
        """Return whether the swapped-in model is far behind this worker."""
        if self.model is None or self._has_caught_up or self.model.preview is not None:
            return False
        if self._swap.is_changed():  # an edit of it still lags, unlike a model that was loaded
            return not self._swap.has_loaded
        with self.use_local_weights():
            distance = self._outer_lr**2 * self.model.measure_squared_distance()
        return not is_close_enough(distance, float(self.model.progress), len(self.machines))

    def adopt_averaged_weights(self) -> None:
        """Catch up, and give every worker the shared model for good."""
        self.restore_local_weights()
        self.catch_up()
        with self._use_params() as params:
            self._swap.write_shared_model(self.model, params)
        # The script may write the weights next, as when it loads its best checkpoint.
        self.model = None
        self._swap.reset()

    # ---- checkpoints ----

    def state_dict(self, is_for_all_workers: bool) -> dict[str, Any]:
        """Return the shared model and this worker's fragments in flight.

        A state for all workers has neither, since gossip then restarts from the saved weights.
        """
        state = {} if is_for_all_workers else self._collect_state()
        if state and self.is_swapped_in:
            state["local"] = self._swap.state_dict(self._list_optimized())
        return {"combined": False, "schedule": {}, "states": [state], "under_way": {}}

    def _collect_state(self) -> dict[str, Any]:
        if self.model is None:
            return dict(self._loaded)
        sent = self._in_flight.payloads
        state = {**self.model.state_dict(), "sent": sent, "has_caught_up": self._has_caught_up}
        if self.machines.owners:
            residuals = dict(self.model.residuals.tensors)
            state |= {"owners": self.machines.owners, "residuals": residuals, "gain": self._outer_lr}
        return state | self._outer.state_dict(self.model)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a :meth:`state_dict`. With an empty one, the workers start from their exact mean."""
        now = self._gossip.plan.averaging
        before = state.get("averaging", now)
        if not is_stream(before):
            raise checkpoint_mismatch_error(f"averaging {before!r}", f"averaging {now!r}")
        self._gossip.discard_exchange()
        self.model = None
        self._swap.reset()
        self._loaded = deepcopy(dict((state.get("states") or [{}])[0]))
        saved_turns = build(before).stream, self._loaded.get("owners", 0)
        if self._loaded and saved_turns != (self.schedule, self.machines.owners):
            self._loaded["sent"] = {}  # cut for another schedule; their rows are sent at their next turn
        self.protect_loaded_weights_from_overwrite()  # the script may have loaded its model first

    def _restore(self, params: Sequence[Tensor]) -> None:
        """Build the shared model from a loaded checkpoint, if any, and resend its fragments in flight."""
        state = self._loaded
        self._loaded = {}
        if not state or len(self.machines) == 1:
            return
        model = SharedModel.from_state_dict(params, self._transport, state)
        view = [*map(compute_tensor_checksum, model.values), *state["sent"]]
        views = self._transport.gather(view)
        if any(self._transport.gather_in_shard_group(any(other != views[0] for other in views))):
            if not self._transport.local[0]:
                print_notice_once(
                    "The workers loaded different shared models, and start from their exact mean."
                )
            return
        self._adopt(model, state.get("residuals", {}))
        self._outer.load_state_dict(state, model, self._gossip.step, self.schedule.period)
        self._has_caught_up = state["has_caught_up"]
        for step, payload in state["sent"].items():
            self._in_flight.send(model, self._turns.get_fragment(step), payload.to(model.device), step)
