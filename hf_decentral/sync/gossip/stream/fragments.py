"""Carry the fragments of streamed gossip from the step that encodes them to the step that applies them.

Two machines exchange a fragment directly. On more machines it makes two hops. With a delay of three steps::

    after step t:       each machine sends each owner its part of the fragment
    after step t + 2:   each owner sends the mean of its part to all machines
    after step t + 3:   all machines apply the means

The second hop is the shorter one, since a step sends its replies before its new fragment.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from torch import Tensor

from hf_decentral.sync.gossip.averaging.base import Exchange
from hf_decentral.sync.gossip.bucket import BucketTransfer, defer_interrupt
from hf_decentral.sync.gossip.step import GossipStep
from hf_decentral.sync.gossip.stream import owners
from hf_decentral.sync.gossip.stream.machines import FRAGMENT_BUCKET, REPLY_BUCKET, MachineGroups
from hf_decentral.sync.gossip.stream.rule import (
    Chunk,
    Fragment,
    count_message_bytes,
    split_by_owner,
    split_message,
)
from hf_decentral.sync.gossip.stream.shared_model import SharedModel
from hf_decentral.sync.transport.stopwatch import Stopwatch


@dataclass
class _Message:
    """A fragment in flight.

    Attributes:
        payload: what the local workers have sent.
        transfer: the present hop.
        reply_step: the step after which the owners reply; None once the last hop has begun.
        collected: what each local worker has received as an owner, once it has replied.
    """

    model: SharedModel
    fragment: Fragment
    payload: Tensor
    transfer: BucketTransfer
    reply_step: int | None = None
    collected: Tensor | None = None


class FragmentQueue:
    """The fragments that one optimizer has in flight. All workers must call its methods in the same order.

    Attributes:
        stopwatch: times the steps' waits for other machines.
    """

    def __init__(self, gossip: GossipStep, machines: MachineGroups, delay: int) -> None:
        self.stopwatch = Stopwatch()
        self._gossip = gossip
        self._machines = machines
        self._delay = delay
        self._transport = gossip.transport
        self._shares = gossip.slices.worker_shares or machines.shares
        self._messages: dict[int, _Message] = {}
        # A worker is at most so many steps ahead of one that reads the model.
        self._applied: deque[tuple[int, Fragment, Tensor]] = deque(maxlen=delay + 1)

    @property
    def transfers(self) -> dict[int, BucketTransfer]:
        """The transfers in flight, by the step after which their fragment was encoded."""
        return {step: message.transfer for step, message in self._messages.items()}

    @property
    def payloads(self) -> dict[int, Tensor]:
        """This process's payloads in flight, by the step after which each was encoded.

        A resumed run passes them to :meth:`send` again.
        """
        return {step: message.payload for step, message in self._messages.items()}

    def iterate_sent_chunks(self) -> Iterator[tuple[Chunk, Tensor]]:
        """Yield each chunk in flight between three or more machines, with the local workers' payloads."""
        for message in self._messages.values():
            yield from self._split_payload(message.fragment, message.payload)

    def copy_applied_chunks(self) -> list[tuple[int, Chunk, Tensor]]:
        """Return the local workers' payloads that the last steps have applied, with step and chunk."""
        return [
            (step, chunk, payloads)
            for step, fragment, payload in self._applied
            for chunk, payloads in self._split_payload(fragment, payload.cpu())
        ]

    def _split_payload(self, fragment: Fragment, payload: Tensor) -> Iterator[tuple[Chunk, Tensor]]:
        if self._machines.owners:
            payload = owners.strip_headers(self._split(fragment), payload)
        return zip(fragment, split_message(fragment, payload), strict=True)

    def encode(self, model: SharedModel, fragment: Fragment, outer_lr: float) -> Tensor:
        """Return each local worker's message for a fragment, ``[local workers, bytes]``."""
        if not self._machines.owners:
            return model.encode(fragment)
        return owners.encode_parts(model, self._split(fragment), model.compute_outer_lrs(outer_lr))

    def send(
        self, model: SharedModel, fragment: Fragment, payload: Tensor, step: int, can_postpone: bool = False
    ) -> None:
        """Begin to send a step's fragment, unless it can be postponed and ``postpone_exchange`` is active."""
        message = self._messages[step] = self._prepare_message(model, fragment, payload, step)
        self._start(message.transfer, can_postpone)

    def wait_for_due(self, step: int) -> None:
        """Wait for the transfers that :meth:`advance` needs after optimizer step ``step``."""
        for sent, message in self._messages.items():
            if sent + self._delay <= step:
                with self.stopwatch.time_block():
                    self._reply(message)  # only with a delay of one step, or after a resume
                    message.transfer.wait()
            elif _is_reply_due(message, step):
                with self.stopwatch.time_block():
                    message.transfer.wait()

    def list_due_params(self, step: int) -> list[Tensor]:
        """Return the parameters that :meth:`advance` changes after optimizer step ``step``."""
        due = [message for sent, message in self._messages.items() if sent + self._delay <= step]
        return [message.model.params[chunk.parameter] for message in due for chunk in message.fragment]

    def advance(self, step: int) -> None:
        """Send the owners' replies, and apply the fragments, that are due after optimizer step ``step``."""
        self.wait_for_due(step)
        for message in self._messages.values():
            if _is_reply_due(message, step):
                self._reply(message, can_postpone=True)
        for sent in [sent for sent in self._messages if sent + self._delay <= step]:
            message = self._messages.pop(sent)
            self._apply(message)
            self._applied.append((step, message.fragment, message.payload))

    def apply_all(self) -> None:
        """Apply all fragments in flight, whether they are due or not."""
        for transfer in self.transfers.values():
            transfer.start_if_postponed()
        for message in self._messages.values():
            self._reply(message)
        for sent in list(self._messages):
            self._apply(self._messages.pop(sent))

    def exchange_now(self, model: SharedModel, fragment: Fragment, outer_lr: float) -> None:
        """Send a fragment, wait for it and apply it. All other transfers must have arrived."""
        payload = self.encode(model, fragment, outer_lr)
        message = self._prepare_message(model, fragment, payload, self._gossip.step)
        self._reply(message)
        self._apply(message)

    def clear(self) -> None:
        """Forget the fragments in flight."""
        self._messages.clear()
        self._applied.clear()

    # ---- one fragment ----

    def _prepare_message(
        self, model: SharedModel, fragment: Fragment, payload: Tensor, step: int
    ) -> _Message:
        """Return a fragment's message, whose first hop has not started."""
        machines = self._machines
        reply_step = None
        if machines.owners:
            sizes = list(map(owners.count_part_bytes, self._split(fragment)))
            local_owners = machines.list_local_owners(self._transport)
            largest = max((sizes[owner] for _, owner in local_owners), default=0)
            received = payload.new_empty((len(payload), len(machines) * largest))
            exchange = machines.send_to_owners(payload, sizes, received)
            reply_step = step + (self._delay + 1) // 2
        else:
            received = payload.new_empty((len(payload), len(machines), payload.shape[1]))
            exchange = machines.gather_messages(payload, received)
        transfer = self._prepare_transfer(exchange, received, step, FRAGMENT_BUCKET)
        return _Message(model, fragment, payload, transfer, reply_step)

    def _prepare_transfer(
        self, exchange: Exchange, received: Tensor, step: int, bucket: int
    ) -> BucketTransfer:
        return BucketTransfer(
            exchange, received, self._transport, step, bucket, background=False, is_postponed=True
        )

    def _start(self, transfer: BucketTransfer, can_postpone: bool) -> None:
        if can_postpone and self._gossip.postponed is not None:
            self._gossip.postponed.append(transfer)
        else:
            transfer.start_if_postponed()

    def _reply(self, message: _Message, can_postpone: bool = False) -> None:
        """Wait for a fragment to reach its owners, and start sending their means to all machines.

        It does nothing if the fragment is already on its last hop.
        """
        if message.reply_step is None:
            return
        collected = message.transfer.result()
        parts = self._split(message.fragment)
        sizes = list(map(count_message_bytes, parts))
        replies = collected.new_empty((len(collected), max(sizes)))
        for row, owner, messages in self._iterate_collected(parts, collected):
            reply = owners.encode_reply(message.model, parts[owner], messages, self._shares)
            replies[row, : len(reply)] = reply
        received = collected.new_empty((len(collected), sum(sizes)))
        exchange = self._machines.send_from_owners(replies, sizes, received)
        message.transfer = self._prepare_transfer(exchange, received, message.reply_step, REPLY_BUCKET)
        message.reply_step = None
        message.collected = collected
        self._start(message.transfer, can_postpone)

    def _apply(self, message: _Message) -> None:
        """Wait for a message's last hop, and update the shared model, the weights and the residuals."""
        model = message.model
        received = message.transfer.result()[0]
        with defer_interrupt():
            if message.collected is None:
                local = self._machines.list_local_machines(self._transport)
                model.apply(message.fragment, received, self._shares, local)
                return
            parts = self._split(message.fragment)
            model.apply_mean(message.fragment, received, owners.strip_headers(parts, message.payload))
            replies = received.split_with_sizes(list(map(count_message_bytes, parts)))
            for _, owner, messages in self._iterate_collected(parts, message.collected):
                owners.update_residuals(model, parts[owner], messages, self._shares, replies[owner])

    def _split(self, fragment: Fragment) -> list[Fragment]:
        return split_by_owner(fragment, len(self._machines))

    def _iterate_collected(
        self, parts: list[Fragment], collected: Tensor
    ) -> Iterator[tuple[int, int, Tensor]]:
        """Yield each local owner's row, its machine, and the messages to it, ``[machines, bytes]``."""
        for row, owner in self._machines.list_local_owners(self._transport):
            size = owners.count_part_bytes(parts[owner])
            if size:
                yield row, owner, collected[row, : len(self._machines) * size].view(-1, size)


def _is_reply_due(message: _Message, step: int) -> bool:
    return message.reply_step is not None and message.reply_step <= step
