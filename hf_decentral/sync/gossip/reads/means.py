"""Compute the mean for a read from each process's copy of its weights, in the host's memory.

A tensor that a reader has replaced since the last step gets the mean of the processes that have replaced it.
So a moving average that one worker swaps in is read as it is, and one that all swap in is averaged. Any other
tensor gets the mean of the processes that have not replaced it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.gossip.bucket import group_by_size
from hf_decentral.sync.transport import ProcessTransport

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.stream.catch_up import StreamCopy

_MESSAGE_ELEMENTS = 1 << 22


class TensorNote(NamedTuple):
    """What a process tells the others about one of its tensors."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    checksum: int
    is_written: bool
    is_replaced: bool


class Note(NamedTuple):
    """What a process tells the others about its model. One that has no model to offer sends the defaults.

    Attributes:
        skipped: the steps that it has skipped since its last, for which no reader needs to wait.
        steps: the steps that its weights include.
        stream_steps: the step of each stream whose shared model it offers.
        streamed: the names of the tensors that those models cover.
        is_blocked: whether it cannot reach the readers' step yet, so that the round has no answer.
    """

    is_reader: bool = False
    skipped: int = 0
    steps: float = torch.inf
    tensors: Mapping[str, TensorNote] = {}
    stream_steps: Sequence[int] = ()
    streamed: Sequence[str] = ()
    is_blocked: bool = False


class Connections(NamedTuple):
    """The connections of reads, which training does not use.

    Attributes:
        everybody: joins all processes.
        between_workers: joins the processes that send the same rows; ``everybody`` unless nodes are workers.
        node_group: the process group of a node that is one worker, else None.
    """

    everybody: ProcessTransport
    between_workers: ProcessTransport
    node_group: Any


def compute_means(
    connections: Connections,
    notes: Sequence[Note],
    values: Mapping[str, Tensor],
    streams: Sequence[StreamCopy],
) -> dict[str, Tensor]:
    """Return the mean of each tensor that differs between the processes. Collective.

    Args:
        notes: those of all processes.
        values: this process's tensors. The streams may overwrite those that they cover.
    """
    if any(note.is_blocked for note in notes):
        return {}
    contributors = _choose_contributors(notes)
    offering = [note for note in notes if note.tensors]
    offered = {name: [notes[rank].tensors[name] for rank in ranks] for name, ranks in contributors.items()}
    described = {name: max(each, key=lambda x: x.dtype.itemsize) for name, each in offered.items()}
    base_steps = _find_common_stream_steps(offering)
    covered = set.intersection(*(set(note.streamed) for note in offering)) if base_steps else set()
    # Catching up is approximate, so it would not keep what the script has written.
    unwritten = {name: [x for x in each if not x.is_written] for name, each in offered.items()}
    streamed = [name for name in contributors if name in covered and len(unwritten[name]) == len(offering)]
    exact = [name for name in contributors if name not in set(streamed)]

    transport = connections.everybody
    means = {}
    for names in _split_into_messages(exact, described):
        own = {name: values[name] for name in names if transport.local[0] in contributors[name]}
        message, parts = _pack(names, own, described)
        transport.average_(message[None])
        for name, part in parts.items():
            means[name] = part.mul_(transport.workers / len(contributors[name])).to(described[name].dtype)
    if not streamed:
        return means

    rows: dict[str, Tensor] = {}
    for stream, step in zip(streams, base_steps, strict=False):
        rows |= stream.catch_up(step)
    for names in _split_into_messages(streamed, described):
        message, parts = _pack(names, {name: rows.pop(name) for name in names if name in rows}, described)
        if connections.node_group is not None:
            with transport.translate_errors():
                dist.all_reduce(message, group=connections.node_group)
        means |= {name: part.to(described[name].dtype) for name, part in parts.items()}
    return means


def is_trained_model_for(own: Note, notes: Sequence[Note]) -> bool:
    """Return whether the result of :func:`compute_means` is what a process would have asked for."""
    if any(note.is_blocked or own.steps > note.steps + note.skipped for note in notes):
        return False
    if own.is_reader:
        return True
    concerned = [own, *(note for note in notes if note.is_reader)]
    has_writes = any(tensor.is_written for note in concerned for tensor in note.tensors.values())
    return not has_writes and len({tuple(note.stream_steps) for note in concerned}) == 1


def _choose_contributors(notes: Sequence[Note]) -> dict[str, list[int]]:
    """Return the ranks whose values make up each tensor's mean, unless the readers have that mean."""
    readers = [note for note in notes if note.is_reader]
    contributors = {}
    for name in dict.fromkeys(name for note in readers for name in note.tensors):
        read = [note.tensors[name] for note in readers if name in note.tensors]
        is_replaced = any(tensor.is_replaced for tensor in read)
        offered = {rank: note.tensors[name] for rank, note in enumerate(notes) if name in note.tensors}
        chosen = {rank: tensor for rank, tensor in offered.items() if tensor.is_replaced == is_replaced}
        involved = [*chosen.values(), *read]
        is_alike = len({tensor.shape for tensor in involved}) == 1
        if is_alike and len({tensor.checksum for tensor in involved}) > 1:
            contributors[name] = list(chosen)
    return contributors


def _find_common_stream_steps(notes: Sequence[Note]) -> list[int]:
    """Return the step of each stream's oldest shared model; none unless that is the readers' model."""
    if len({len(note.stream_steps) for note in notes}) > 1:
        return []
    oldest = list(map(min, zip(*(note.stream_steps for note in notes), strict=True)))
    return oldest if all(list(note.stream_steps) == oldest for note in notes if note.is_reader) else []


def _split_into_messages(names: Iterable[str], described: Mapping[str, TensorNote]) -> Iterator[list[str]]:
    """Yield consecutive names whose tensors have one dtype, and a bounded size together."""
    for _, alike in groupby(names, lambda name: described[name].dtype):
        yield from group_by_size(alike, lambda name: math.prod(described[name].shape), _MESSAGE_ELEMENTS)


def _pack(
    names: Sequence[str], own: Mapping[str, Tensor], described: Mapping[str, TensorNote]
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return a message of at least float32, with zeros for what this process lacks, and its parts."""
    sizes = [math.prod(described[name].shape) for name in names]
    dtype = torch.promote_types(described[names[0]].dtype, torch.float32)
    message = torch.zeros(sum(sizes), dtype=dtype, device="cpu")
    flat_parts = message.split_with_sizes(sizes)
    parts = {name: part.view(described[name].shape) for name, part in zip(names, flat_parts, strict=True)}
    for name, values in own.items():
        parts[name].copy_(values)
    return message, parts
