"""Copy a process's weights for a round of reads, while its training thread may be in the middle of a step."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from hf_decentral.sync.gossip.consensus import map_checksums
from hf_decentral.sync.gossip.reads.activity import activity
from hf_decentral.sync.gossip.reads.means import Note, TensorNote
from hf_decentral.sync.gossip.reads.rounds import ReadRounds
from hf_decentral.sync.gossip.reads.weights import Weights
from hf_decentral.sync.replicas.deferred import weight_views
from hf_decentral.sync.transport import ProcessTransport
from hf_decentral.sync.transport.background import use_idle_stream
from hf_decentral.sync.transport.spare import SpareTransport

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip
    from hf_decentral.sync.gossip.stream.catch_up import StreamCopy


class Offer(NamedTuple):
    """A process's part in a round.

    Attributes:
        tensors: the models' tensors, by name.
        values: their local values.
        edition: that of the weights; None if they are from the middle of a step.
    """

    note: Note
    tensors: dict[str, Tensor]
    values: dict[str, Tensor]
    streams: list[StreamCopy]
    edition: int | None


NO_OFFER = Offer(Note(), {}, {}, [], None)


def try_to_offer(weights: Weights, handles: Sequence[Gossip], rounds: ReadRounds, note: Note) -> Offer | None:
    """Return a copy of the weights, or None if the training thread is changing them.

    Gossip applies an average in two passes, between which the weights are near zero. So they are copied
    between two steps, or while a step waits for another worker, which may be the reader.
    """
    with activity.lock:
        if rounds.request is not None or rounds.has_ended or activity.has_complete_weights:
            offer = _copy(weights, handles, rounds, note, is_between_steps=True)
            return offer if offer.edition == weights.edition else None
        if any(isinstance(handle.transport, SpareTransport) for handle in handles):
            return NO_OFFER  # it waits for its node, which has the same weights
        waits = _list_blocking_waits(handles)
        if not (waits or rounds.stands_still):
            return None
        if weight_views.are_near_zero:
            return NO_OFFER
        offer = _copy(weights, handles, rounds, note, is_between_steps=False)
        return offer if waits == _list_blocking_waits(handles) else None


def _list_blocking_waits(handles: Sequence[Gossip]) -> list[Any]:
    transports = [handle.transport for handle in handles if isinstance(handle.transport, ProcessTransport)]
    return [wait for wait in map(ProcessTransport.find_blocking_wait, transports) if wait is not None]


def _copy(
    weights: Weights, handles: Sequence[Gossip], rounds: ReadRounds, note: Note, is_between_steps: bool
) -> Offer:
    tensors = weights.tensors
    gpu = next((tensor.device for tensor in tensors.values() if tensor.is_cuda), None)
    # The training's own CUDA stream may be waiting for the reader.
    with nullcontext() if gpu is None else use_idle_stream(gpu):
        if is_between_steps:
            weights.notice_writes()
        edition = weights.edition
        checksums = map_checksums(tensors.values())
        backups = {item.tensor: item.values for item in weights.backups if item.is_due(checksums)}
        checksums |= zip(backups, map_checksums(backups.values()).values(), strict=True)

        values = {}
        for name, tensor in tensors.items():
            local = backups.get(tensor, tensor).detach()
            # Frozen weights are large and seldom differ, so they are copied only if they are sent.
            is_frozen = isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad
            values[name] = local if is_frozen and tensor not in backups else local.to("cpu", copy=True)

        streams = []
        for handle in handles:
            if handle.stream is not None:
                streams += handle.stream.copy_for_read(tensors, values, rounds.connections.between_workers)
        if is_between_steps:
            weights.notice_writes()

    notes = {}
    for name, tensor in tensors.items():
        is_written = is_between_steps and tensor in weights.written
        # A written tensor may only have been cast, or put back.
        is_new = is_written and not weights.of_last_step.agree_with(tensor, values[name])
        notes[name] = TensorNote(tuple(tensor.shape), tensor.dtype, checksums[tensor], is_written, is_new)

    note = note._replace(
        steps=torch.inf if rounds.stands_still else activity.position.steps,
        tensors=notes,
        stream_steps=[stream.step for stream in streams],
        streamed=[name for stream in streams for name in stream.names],
    )
    return Offer(note, tensors, values, streams, edition if is_between_steps else None)
