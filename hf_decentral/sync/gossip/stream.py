"""Run streamed gossip, whose rule is in ``sync/gossip/averaging/stream.py``. With a delay of two steps::

    worker:   ... local | send 1 | passes | local | send 2 | passes | local | apply 1, send 3 | passes ...
    network:             <-- fragment 1 -->        <-- fragment 2 -->                 <-- fragment 3 -->

A fragment is applied at a fixed step, however early it has arrived, so timing never changes a result. Nothing
here sends the whole model, except for parameters that the script itself has written.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_decentral.sync.gossip import consensus
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.averaging.stream import Fragment, Turns, group_chunks
from hf_decentral.sync.gossip.bucket import BucketTransfer, defer_interrupt
from hf_decentral.sync.gossip.machines import MachineGroups
from hf_decentral.sync.gossip.shared_model import SharedModel
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import to_local, view_with_worker_axis
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.stopwatch import Stopwatch
from hf_decentral.topology.base import Hosts
from hf_decentral.utils.log import warn_once

# The shared model has caught up once no worker's squared distance from it exceeds this part of its progress,
# times the number of machines: their differences are mostly noise, which cancels in their mean.
# A round takes as long as a period's steps, and beyond this point it gains less loss than those steps would.
_CLOSE_ENOUGH = 0.05
_MAX_CATCH_UP_ROUNDS = 4
_CATCH_UP_BYTES = 1 << 23  # of all machines' messages at once, which a GPU must hold


class _Message(NamedTuple):
    """A fragment in flight."""

    fragment: Fragment
    payload: Tensor
    transfer: BucketTransfer


class Stream:
    """The streamed gossip of one optimizer. Its methods that take ``params`` are collective.

    Attributes:
        schedule: the period, the delay and the interval.
        machines: the workers by machine.
        stopwatch: the time that steps have waited for other machines' fragments.
        model: the shared model; None before the first step, after :meth:`settle`, and on one machine.
    """

    def __init__(self, schedule: StreamSchedule, hosts: Hosts, transport: Transport) -> None:
        self.schedule = schedule
        self.machines = MachineGroups(transport.workers, hosts)
        self.model: SharedModel | None = None
        self.stopwatch = Stopwatch()
        self._transport = transport
        self._turns = Turns([], schedule)
        self._in_flight: dict[int, _Message] = {}  # by the step after which each was encoded
        self._loaded: dict[str, Any] = {}  # from a checkpoint, until the parameters are known
        self._has_caught_up = False

    @property
    def transfers(self) -> dict[int, BucketTransfer]:
        """The transfers in flight, by the step after which each began."""
        return {step: message.transfer for step, message in self._in_flight.items()}

    def wait_for_due_messages(self, step: int) -> list[int]:
        """Wait for the messages that are applied once so many steps are taken, and return their steps."""
        due = [sent for sent in self._in_flight if sent + self.schedule.delay <= step]
        for sent in due:
            with self.stopwatch.time_block():
                self._in_flight[sent].transfer.wait()
        return due

    def adopt(self, model: SharedModel) -> None:
        """Continue from a shared model that all workers hold."""
        self.model = model
        self.stopwatch.on_gpu = model.device.type == "cuda"
        self._turns = model.plan_turns(self.schedule)

    # ---- a step ----

    def before_step(self, params: Sequence[Tensor]) -> None:
        """Make sure that there is a shared model of these parameters."""
        if len(self.machines) == 1:
            return
        self._restore(params)
        if self.model is not None:
            self.model.detect_edits()
        else:
            self.rebuild(params)

    def after_step(self, params: Sequence[Tensor], step: int, is_held: bool) -> list[BucketTransfer]:
        """Average inside the machine, apply what is due, and begin to send this step's fragment.

        Args:
            step: the number of steps taken.
            is_held: whether to leave it to the caller to start the returned transfers.
        """
        self.machines.average_inside(params, self._transport, step)
        if self.model is None:
            return []
        self._has_caught_up = False
        for sent in self.wait_for_due_messages(step):
            self._apply(self._in_flight.pop(sent))
        self.model.record_weights()
        if not (fragment := self._turns.get_fragment(step)):
            return []
        self._in_flight[step] = self._send(fragment, self.model.encode(fragment), step, is_held)
        return [self._in_flight[step].transfer]

    def _send(self, fragment: Fragment, payload: Tensor, step: int, is_held: bool = False) -> _Message:
        received = payload.new_empty((len(payload), len(self.machines), payload.shape[1]))
        exchange = self.machines.gather_messages(payload, received)
        transfer = BucketTransfer(exchange, received, self._transport, step, 0, False, is_held)
        return _Message(fragment, payload, transfer)

    def _apply(self, message: _Message) -> None:
        received = message.transfer.result()[0]
        local = self.machines.list_local_machines(self._transport)
        with defer_interrupt():
            if self.model is not None:
                self.model.apply(message.fragment, received, self.machines.shares, local)

    def discard_messages(self) -> None:
        """Forget the fragments in flight. If all workers do, their content is sent at its next turn."""
        self._in_flight.clear()

    def rebuild(self, params: Sequence[Tensor]) -> None:
        """Make a shared model of these parameters. Those that it lacks start from their exact mean."""
        known: dict[int, Tensor] = {}
        if (old := self.model) is not None:
            edited = self._gather_edited(old)
            pairs = enumerate(zip(old.params, old.values, strict=True))
            known = {id(p): z for k, (p, z) in pairs if k not in edited}
        values = {
            k: known[id(p)]
            for k, p in enumerate(params)
            if id(p) in known and known[id(p)].shape == view_with_worker_axis(p, self._transport).shape[1:]
        }
        for p in find_differing([p for k, p in enumerate(params) if k not in values], self._transport):
            consensus.average_over_workers_(p, self._transport)
        self.model = None
        if params:
            model = SharedModel(params, self._transport, values)
            if old is not None:
                model.progress.copy_(old.progress)
            self.adopt(model)

    # ---- the model of all workers ----

    def apply_all_messages(self, params: Sequence[Tensor]) -> None:
        """Wait for the fragments in flight, and apply them now."""
        self._restore(params)
        if self.model is None:
            return
        self.model.detect_edits()
        for transfer in self.transfers.values():
            transfer.start_if_postponed()
        for step in list(self._in_flight):
            self._apply(self._in_flight.pop(step))
        self.model.record_weights()

    def catch_up(self, params: Sequence[Tensor], step: int) -> None:
        """Bring the shared model close to the workers' mean, by rounds that send every parameter."""
        self.apply_all_messages(params)
        if self.model is None or self._has_caught_up:
            return
        parts = group_chunks(self.model.list_chunks(), _CATCH_UP_BYTES // len(self.machines))
        for _ in range(_MAX_CATCH_UP_ROUNDS):
            if self._is_close_enough(self.model):
                break
            for part in parts:
                self._apply(self._send(part, self.model.encode(part), step))
        self.model.record_weights()
        self._has_caught_up = True

    def _is_close_enough(self, model: SharedModel) -> bool:
        shards = self._transport.gather_in_shard_group(
            (model.measure_squared_distance(), float(model.progress))
        )
        distance, progress = map(sum, zip(*shards, strict=True))
        return not any(self._transport.gather(distance > _CLOSE_ENOUGH * len(self.machines) * progress))

    @contextmanager
    def show_shared_model(self, params: Sequence[Tensor]) -> Iterator[None]:
        """Return a context in which the parameters hold the shared model, and get their values back after."""
        with ExitStack() as stack:
            for weights, shared in self._iterate_shared_values(params):
                stack.callback(weights.copy_, weights.to("cpu", copy=True))
                weights.copy_(shared)
            yield

    def settle(self, params: Sequence[Tensor], step: int) -> None:
        """Catch up, and give every worker the shared model for good."""
        self.catch_up(params, step)
        for weights, shared in self._iterate_shared_values(params):
            weights.copy_(shared)
        self.model = None  # the script may write the weights next, as when it loads its best checkpoint

    def _iterate_shared_values(self, params: Sequence[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the weights that differ between the workers, each with the values that all are to have."""
        self._restore(params)
        shared: dict[int, Tensor] = {}
        edited: set[int] = set()
        if (model := self.model) is not None:
            model.detect_edits()
            edited = {id(model.params[k]) for k in self._gather_edited(model)}
            shared = {id(p): z for p, z in zip(model.params, model.values, strict=True)}
        for p in find_differing(params, self._transport):
            weights = view_with_worker_axis(p, self._transport)
            if id(p) in shared and id(p) not in edited:
                yield weights, shared[id(p)]
                continue
            if id(p) in edited and not self._transport.local[0]:
                warn_once(
                    "The script changes weights between steps, which the shared model of streamed gossip "
                    "follows only slowly. So each evaluation and checkpoint sends those weights in full."
                )
            yield weights, self._transport.average_(weights.clone(memory_format=torch.contiguous_format))

    def _gather_edited(self, model: SharedModel) -> set[int]:
        return set().union(*self._transport.gather(model.list_edited()))

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Any]:
        """Return the shared model and this worker's fragments in flight. It does not communicate."""
        if self.model is None:
            return dict(self._loaded)
        sent = {step: message.payload for step, message in self._in_flight.items()}
        return {**self.model.state_dict(), "sent": sent, "has_caught_up": self._has_caught_up}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a :meth:`state_dict`. With an empty one, the workers start from their exact mean."""
        self.model = None
        self._in_flight = {}
        self._loaded = deepcopy(dict(state))

    def _restore(self, params: Sequence[Tensor]) -> None:
        """Take up a loaded state, and send again what was in flight when it was saved."""
        state, self._loaded = self._loaded, {}
        if not state or len(self.machines) == 1:
            return
        model = SharedModel.from_state_dict(params, self._transport, state)
        view = [*map(compute_tensor_checksum, model.values), *state["sent"]]
        if any(other != view for other in self._transport.gather(view)):
            warn_once("The workers have loaded different shared models, so they start from their exact mean.")
            return
        self.adopt(model)
        self._has_caught_up = state["has_caught_up"]
        for step, payload in state["sent"].items():
            fragment = self._turns.get_fragment(step)
            self._in_flight[step] = self._send(fragment, payload.to(model.device), step)


def find_differing(params: Sequence[Tensor], transport: Transport) -> list[Tensor]:
    """Return the parameters that are not bitwise equal on all workers. Collective."""
    if len(transport.local) > 1:
        return [p for p in params if not torch.equal(p, p[:1].expand_as(p))]
    checksums = transport.gather([compute_tensor_checksum(to_local(p)) for p in params])
    return [p for p, *every in zip(params, *checksums, strict=True) if len(set(every)) > 1]
