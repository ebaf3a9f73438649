"""Run streamed gossip, whose rule is in ``rule.py``. With a delay of two steps::

    worker:   ... local | send 1 | passes | local | send 2 | passes | local | apply 1, send 3 | passes ...
    network:             <-- fragment 1 -->        <-- fragment 2 -->                 <-- fragment 3 -->

A fragment is applied at a fixed step, however early it has arrived, so timing never changes a result. Nothing
here sends the full model, except for parameters that the script itself has written. An evaluation or a save
gets a *preview*: a copy of the shared model that has caught up with the workers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.migrations import tensors as migrations
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip import consensus, stopping
from hf_decentral.sync.gossip.averaging import build, is_stream
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.bucket import BucketTransfer, ParameterBuckets
from hf_decentral.sync.gossip.exchange import WeightExchange
from hf_decentral.sync.gossip.step import GossipStep
from hf_decentral.sync.gossip.stream.catch_up import StreamCopy, run_rounds
from hf_decentral.sync.gossip.stream.fragments import FragmentQueue
from hf_decentral.sync.gossip.stream.machines import MachineGroups
from hf_decentral.sync.gossip.stream.outer_step import OuterStep
from hf_decentral.sync.gossip.stream.rule import Turns
from hf_decentral.sync.gossip.stream.shared_model import (
    SharedModel,
    find_differing,
    find_pruned_indices,
)
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import get_params, to_local, view_with_worker_axis
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.gpu_cache import PLACEMENT_STEPS
from hf_decentral.sync.transport.processes import gather_from_all_processes
from hf_decentral.sync.transport.spare import SpareTransport
from hf_decentral.utils.log import print_notice_once


class Stream(WeightExchange):
    """Sends a fragment of one optimizer's weights in each step, and keeps the shared model.

    Attributes:
        schedule: the period, the delay and the interval.
        machines: the workers by machine.
        model: the shared model; None before the first step, after a training, and on one machine.
        rewrites: how often the shared model has made this exchange write weights between two steps.
    """

    is_streamed = True

    def __init__(self, gossip: GossipStep, schedule: StreamSchedule, previous: WeightExchange | None) -> None:
        self.schedule = schedule
        self.machines = MachineGroups(gossip.workers, gossip.plan.hosts)
        self.model: SharedModel | None = None
        self.rewrites = 0
        self._in_flight: FragmentQueue = FragmentQueue(gossip, self.machines, schedule.delay)
        self._outer: OuterStep = OuterStep(gossip.optimizer, gossip.transport, bool(self.machines.owners))
        if isinstance(previous, Stream):  # only the schedule has changed
            self._in_flight.stopwatch = previous._in_flight.stopwatch
            if previous.machines.owners == self.machines.owners:
                self._outer = previous._outer
        self._gossip = gossip
        self._transport = gossip.transport
        self._slices = gossip.slices
        self._turns = Turns([], schedule)
        self._turns_taken = 0
        self._loaded: dict[str, Any] = {}  # from a checkpoint, until the parameters are known
        self._has_caught_up = False
        self._has_skipped_preview = False
        self._backups = ExitStack()  # closing it gives the parameters their local weights back

    @property
    def _outer_lr(self) -> float:
        return self._outer.get_outer_lr(self._gossip.step)

    @contextmanager
    def _use_params(self, is_step: bool = False) -> Iterator[list[Tensor]]:
        """Return a context that yields the exchanged parameters, with gradients turned off. Collective.

        It first restores any state that was loaded from a checkpoint.
        """
        if self.model is not None and not is_step:  # an evaluation may need the GPU's memory
            self.model.cache.write_back()
        self._gossip.reshard_and_refresh_slices()
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            self._gossip.record_peer_loss_or_abandon_if_stopping(),
        ):
            params = self.get_buckets().list_deduplicated_params()
            self._restore(params)
            yield params

    # ---- a step ----

    def prepare_params_for_update(self) -> None:
        """Create the shared model if needed, and set the outer learning rate."""
        self._gossip.start_postponed_exchange()
        with self._use_params(is_step=True) as params:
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
        self._has_skipped_preview = False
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
        """Rebuild the shared model for the parameters of new buckets."""
        if self.model is not None:
            self._rebuild(buckets.list_deduplicated_params())

    def protect_loaded_weights_from_overwrite(self) -> None:
        """Finish the upgrade of a loaded state, which needs the loaded model."""
        params = self._slices.list_slices(get_params(self._gossip.optimizer))
        migrations.restore_local_weights(self._loaded, params)

    def continue_from(self, model: SharedModel) -> None:
        """Continue from a model that all workers hold, instead of from their exact mean. Collective."""
        with self._use_params() as params:
            self.model = model
            model.edits.detect()
            self._rebuild(params)
            if params and self.machines.owners:
                self.model.edits.record_weights()
        self._slices.copy_to_model()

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
            if self.model is not None:
                self.model.edits.detect()
                self._in_flight.apply_all()
                self.model.edits.record_weights()
        return self.model

    def catch_up(self) -> None:
        """Bring the shared model close to the workers' mean, by rounds that send every parameter."""
        self.rewrites += 1
        with self._use_params():
            model = self.model
            if model is not None and not self._has_caught_up:
                self._make_preview(model)  # so the result is the model that an evaluation gets
                self._gossip.discard_exchange()  # the preview has their content
                model.accept_preview(self._outer_lr)
                self._has_caught_up = True
        self._slices.copy_to_model()  # not after an error, which may be this process's alone

    def _make_preview(self, model: SharedModel) -> None:
        """Catch up a copy of the shared model, and leave the weights and the fragments as they are."""
        if model.preview is not None:
            return
        if model.is_close_on_all_machines(len(self.machines), self._outer_lr):
            model.preview = model.values
            return
        model.edits.detect()
        self.wait()
        with closing(self._backups):
            for weights in map(to_local, model.params):
                self._backups.callback(weights.detach().copy_, weights.to("cpu", copy=True))
            copy = model.clone(model.params, self._transport)
            run_rounds(copy, self._in_flight, self.machines, self._outer_lr)
        model.preview = copy.values

    @contextmanager
    def swap_in_averaged_weights(self) -> Iterator[None]:
        """Return a context in which the parameters hold the preview, and get their values back after."""
        if self._gossip.is_suspended:
            yield
            return
        model = self.model
        with self._use_params():  # a rebuild may change the weights for good
            is_rebuilt = any(self._transport.gather_in_shard_group(self.model is not model))
            # After a stop signal there is no time for a preview, and the run will be resumed anyway.
            is_signalled = stopping.is_stop_requested() or stopping.is_saving_after_signal()
            if self.model is not None and not self._has_caught_up and self.model.preview is None:
                self._has_skipped_preview = any(gather_from_all_processes(self._transport, is_signalled))
                if not self._has_skipped_preview:
                    self._make_preview(self.model)
        if is_rebuilt:
            self._slices.copy_to_model()
        with closing(self._backups):
            self._backups.enter_context(self._slices.restore_model_on_exit())
            with self._use_params() as params:
                self._write_shared_model(params, back_up=not self._slices.restores_slices)
            self._slices.copy_to_model()
            yield

    def restore_local_weights(self) -> None:
        """End :meth:`swap_in_averaged_weights` from any thread, without communicating."""
        self._backups.close()

    def adopt_averaged_weights(self) -> None:
        """Catch up, and give every worker the shared model for good."""
        self.restore_local_weights()
        self.catch_up()
        with self._use_params() as params:
            self._write_shared_model(params, back_up=False)
        self.model = None  # the script may write the weights next, as when it loads its best checkpoint

    def _write_shared_model(self, params: Sequence[Tensor], back_up: bool) -> None:
        """Give ``params`` the shared values, or the exact mean if the script edits them. Collective."""
        model = self.model
        shared: dict[Tensor, Tensor] = {}
        if model is not None:
            model.edits.detect()
            edited = model.gather_edited_indices()
            shared = {p: model.eval_values[k] for k, p in enumerate(model.params) if k not in edited}
        for p in find_differing(params, self._transport):
            weights = view_with_worker_axis(p, self._transport)
            values = shared.get(p)
            if values is None:
                if model is not None and not self._transport.local[0]:
                    print_notice_once(
                        "The script prunes or changes weights, which streamed gossip follows only slowly. "
                        "So each evaluation and checkpoint sends those weights in full."
                    )
                values = self._transport.average_(weights.clone(memory_format=torch.contiguous_format))
            if back_up:
                self._backups.callback(weights.copy_, weights.to("cpu", copy=True))
            weights.copy_(values)

    def copy_for_read(
        self, tensors: Mapping[str, Tensor], values: Mapping[str, Tensor], transport: Transport
    ) -> list[StreamCopy]:
        """Return a copy that can catch up in another thread; none without a shared model of these tensors.

        Args:
            tensors: the models' tensors by name.
            values: copies of their local values, which catching up overwrites.
            transport: that thread's connection between the workers.
        """
        model = self.model
        if model is None or not self._slices.are_views:
            return []
        names = {tensor: name for name, tensor in tensors.items()}
        params = self._slices.list_model_params(model.params)
        if not all(p in names and p.requires_grad for p in params):
            return []
        rows = [self._slices.view_slice(p, values[names[p]]) for p in params]
        if [x.shape for x in rows] != [z.shape for z in model.values]:
            return []
        edited = model.edits.list_edited()
        copy = StreamCopy(
            self._gossip,
            self.machines,
            transport,
            None if isinstance(self._transport, SpareTransport) else model.clone(rows, transport),
            [names[p] for k, p in enumerate(params) if k not in edited],
            [(names[p], p) for p in params],
            self._in_flight.copy_applied_chunks(),
            self._gossip.step,
            self._outer_lr,
        )
        return [copy]

    # ---- checkpoints ----

    def state_dict(self, is_for_all_workers: bool) -> dict[str, Any]:
        """Return the shared model and this worker's fragments in flight.

        A state for all workers has neither, since gossip then restarts from the saved weights.
        """
        state = {} if is_for_all_workers else self._collect_state()
        return {"combined": False, "schedule": {}, "states": [state], "under_way": {}}

    def _collect_state(self) -> dict[str, Any]:
        if self.model is None:
            return dict(self._loaded)
        sent = self._in_flight.payloads
        state = {**self.model.state_dict(), "sent": sent, "has_caught_up": self._has_caught_up}
        state["lags"] = self._has_skipped_preview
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
