"""Carries the training state from a donor to joining hosts, and on to their other processes.

Receivers send hashes of weights and moments. The donor answers with an outline, and then with the differing
tensors in chunks, each of which is acknowledged. No wait covers more than a chunk or a few hashes, so a
deadline on each wait counts progress. Only the calling thread touches the state: the network reads and writes
buffers, so a transfer that was abandoned cannot change the state later.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import cache, partial
from typing import Any, Protocol

import torch
from torch import Tensor

from hf_decentral.features.elastic.group import HostGroup, Job, MessageTag
from hf_decentral.features.elastic.state import TrainingState, make_state_mismatch_error
from hf_decentral.sync.replicas.progress import TransferProgress
from hf_decentral.sync.transport.link.channel import Messages
from hf_decentral.sync.transport.link.chunks import Chunk, allocate_transfer_buffers, assign_chunks_to_buffers

_WINDOW = 16  # messages in flight; 16 MB fill 1 Gbit/s at a round trip of 130 ms
_HASH_WINDOW = 1024  # a large model has thousands, and each window costs a round trip
Track = Callable[[int], AbstractContextManager[TransferProgress | None]]
"""Takes a transfer's bytes, and returns the context that shows and counts it."""


class TensorChannel(Protocol):
    """The interface for ordered point-to-point sends and receives of contiguous CPU tensors between ranks."""

    def post_sends_and_receives(self, inbox: Messages = (), outbox: Messages = ()) -> list[Any]:
        """Start non-blocking receives and sends of ``(rank, tensor)`` pairs, and return their work
        handles.
        """

    def wait_for_works(self, works: list[Any]) -> None:
        """Block until the given sends and receives have completed."""


class InterHostChannel:
    """Carries the training state between hosts. On the sender, it also reports progress to the hosts that
    only wait.

    Args:
        wait: a function that waits for one of the group's background jobs.
        timeout: the longest wait for a message, in seconds.
        idle_ranks: the ranks that neither send nor receive the state; given only on the sending host.
    """

    def __init__(
        self, group: HostGroup, wait: Callable[[Job], object], timeout: float, idle_ranks: Sequence[int] = ()
    ) -> None:
        self._group = group
        self._wait = wait
        self._timeout = timeout
        self._idle_ranks = idle_ranks
        self._told_at = time.monotonic()

    def post_sends_and_receives(self, inbox: Messages = (), outbox: Messages = ()) -> list[Any]:
        """Start non-blocking receives and sends of ``(rank, tensor)`` pairs, and return their work
        handles.
        """
        self._send_progress_if_due()
        return self._group.post_sends_and_receives(MessageTag.STATE, inbox, outbox)

    def wait_for_works(self, works: list[Any], timeout: float | None = None) -> None:
        """Block until the given sends and receives have completed."""
        self._send_progress_if_due()
        self._wait(self._group.run_in_background(partial(self._group.wait_for_works, works, timeout)))

    def _send_progress_if_due(self) -> None:
        if self._idle_ranks and time.monotonic() - self._told_at > self._timeout / 4:
            self.send_progress_to_waiting_hosts(is_done=False)

    def send_progress_to_waiting_hosts(self, is_done: bool) -> None:
        """Tell the hosts that only wait during a state transfer that it is ``is_done``, or else that it still
        advances.
        """
        self._told_at = time.monotonic()
        self.wait_for_works(
            self.post_sends_and_receives(
                outbox=[(rank, _make_int_tensor(is_done)) for rank in self._idle_ranks]
            )
        )

    def wait_for_transfer_end(self, donor: int) -> None:
        """Wait while rank ``donor`` sends the training state to other hosts; fail if it stops reporting
        progress.
        """
        done = _make_int_tensor(False)
        while not done:
            self.wait_for_works(self.post_sends_and_receives([(donor, done)]), 2 * self._timeout)


def _make_int_tensor(value: int) -> Tensor:
    return torch.tensor([int(value)], device="cpu")


class _InFlightMessageLimiter:
    """Keeps a limited number of messages in flight."""

    def __init__(
        self, channel: TensorChannel, limit: int = _WINDOW, progress: TransferProgress | None = None
    ) -> None:
        self._channel = channel
        self._limit = limit
        self._progress = progress
        self._posted: deque[tuple[list[Any], int]] = deque()

    def post_sends_and_receives(self, inbox: Messages = (), outbox: Messages = (), nbytes: int = 0) -> None:
        """Start receives and sends, which count as ``nbytes`` of progress; if too many are in flight, wait
        for the oldest so that its buffer can be reused.
        """
        self._posted.append((self._channel.post_sends_and_receives(inbox, outbox), nbytes))
        if len(self._posted) == self._limit:
            self._wait_for_oldest()

    def wait_for_all_messages(self) -> None:
        while self._posted:
            self._wait_for_oldest()

    def _wait_for_oldest(self) -> None:
        works, nbytes = self._posted.popleft()
        self._channel.wait_for_works(works)
        if self._progress:
            self._progress.advance(nbytes)


@torch.no_grad()
def send_state(
    channel: TensorChannel,
    ranks: Sequence[int],
    state: TrainingState,
    track: Track = lambda total: nullcontext(),
    on_compared: Callable[[int, list[str]], None] = lambda rank, names: None,
) -> None:
    """Send the training state to ``ranks``, skipping what they all have already, such as a frozen base model.

    Args:
        on_compared: is called before sending, with each rank and the names of its differing weights.
    """
    window = _InFlightMessageLimiter(channel, _HASH_WINDOW)
    hashes = []
    for own in state.iter_weight_hashes():
        theirs = [_make_int_tensor(0) for _ in ranks]
        hashes.append((own, theirs))
        window.post_sends_and_receives(zip(ranks, theirs, strict=True))
    window.wait_for_all_messages()
    differs = [[int(other) != own for other in theirs] for own, theirs in hashes]
    weights = state.get_weights()
    for k, rank in enumerate(ranks):
        on_compared(rank, [name for name, flags in zip(weights, differs, strict=False) if flags[k]])
    outline, sections = state.split_structure_and_tensors(list(map(any, differs)))
    window.post_sends_and_receives(outbox=[(rank, _make_int_tensor(len(outline))) for rank in ranks])
    window.wait_for_all_messages()
    send = partial(_send_tensors, channel, ranks, allocate_transfer_buffers(_WINDOW, weights.values()))
    send([torch.frombuffer(bytearray(outline), dtype=torch.uint8)], None)
    with track(sum(tensor.nbytes for tensors in sections for tensor in tensors)) as progress:
        for tensors in sections:
            send(tensors, progress)


def _send_tensors(
    channel: TensorChannel,
    ranks: Sequence[int],
    buffers: Tensor,
    tensors: Sequence[Tensor],
    progress: TransferProgress | None,
) -> None:
    window = _InFlightMessageLimiter(channel, len(buffers), progress)
    for data, chunk in assign_chunks_to_buffers(tensors, buffers):
        for part, place in chunk:
            place.copy_(part)
        inbox = [(rank, _make_int_tensor(0)) for rank in ranks]
        outbox = [(rank, data) for rank in ranks]
        window.post_sends_and_receives(inbox, outbox, sum(part.nbytes for part, _ in chunk))
    window.wait_for_all_messages()


@torch.no_grad()
def receive_state(
    channel: TensorChannel, donor: int, state: TrainingState, track: Track = lambda total: nullcontext()
) -> None:
    """Receive the training state from rank ``donor``, and load it in place. If the transfer fails half way,
    ``state.mixed`` stays True to mark the state as inconsistent.
    """
    window = _InFlightMessageLimiter(channel, _HASH_WINDOW)
    header = _make_int_tensor(0)
    for own in state.iter_weight_hashes():
        window.post_sends_and_receives(outbox=[(donor, _make_int_tensor(own))])
    window.post_sends_and_receives([(donor, header)])
    window.wait_for_all_messages()
    if not 0 < (size := int(header)) <= state.max_bytes:
        raise make_state_mismatch_error(
            f"its outline has {size} bytes, and this model allows {state.max_bytes}"
        )
    receiver = _ChunkReceiver(
        channel, donor, allocate_transfer_buffers(_WINDOW, state.get_weights().values())
    )
    outline = torch.empty(size, dtype=torch.uint8, device="cpu")
    receiver.receive_into([outline], None)
    with ExitStack() as stack:
        get_progress = cache(lambda total: stack.enter_context(track(total)))
        state.load_from_donor(
            outline.numpy().tobytes(),
            lambda tensors, total: receiver.receive_into(tensors, get_progress(total)),
        )


class _ChunkReceiver:
    """Receives another host's training state in chunks, and writes them into tensors."""

    def __init__(self, channel: TensorChannel, donor: int, buffers: Tensor) -> None:
        self._channel = channel
        self._donor = donor
        self._buffers = buffers

    def receive_into(self, tensors: Sequence[Tensor], progress: TransferProgress | None) -> None:
        """Receive the next chunks of the training state into ``tensors``."""
        acknowledgements = _InFlightMessageLimiter(self._channel)
        for chunk in self._receive_chunks(assign_chunks_to_buffers(tensors, self._buffers)):
            for part, place in chunk:
                part.copy_(place)
                if progress:
                    progress.advance(part.nbytes)
            acknowledgements.post_sends_and_receives(outbox=[(self._donor, _make_int_tensor(0))])
        acknowledgements.wait_for_all_messages()

    def _receive_chunks(self, chunks: Iterable[tuple[Tensor, Chunk]]) -> Iterator[Chunk]:
        posted: deque[tuple[list[Any], Chunk]] = deque()

        def take() -> Chunk:
            works, chunk = posted.popleft()
            self._channel.wait_for_works(works)
            return chunk

        for data, chunk in chunks:
            posted.append((self._channel.post_sends_and_receives([(self._donor, data)]), chunk))
            if len(posted) == _WINDOW:
                yield take()
        while posted:
            yield take()
