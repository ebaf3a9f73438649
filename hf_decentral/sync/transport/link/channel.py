"""Exchange messages that recur in every step in half a round trip, by posting their receives early.

Gloo sends a message only once the receiver's notice has arrived, so each of its collectives takes a whole
round trip, and a group runs only two at a time. Here the notices are sent a step ahead, and any number of
messages can be in flight. A posted receive has no deadline until it is waited for, and nothing waits for it
at exit.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor
from torch._C._autograd import _enable_record_function

from hf_decentral.sync.transport.link.core import Handle, Link, Transfer
from hf_decentral.sync.transport.link.staging import Stager
from hf_decentral.sync.transport.link.tags import CHANNEL_TAGS, ONLY_TAG
from hf_decentral.sync.transport.lost import is_connection_error

Messages = Iterable[tuple[int, Tensor]]
"""Pairs of a peer and the tensor to send to it or to receive from it."""
# Larger messages get no early receive, since half a round trip is little beside their transfer time.
_MAX_EARLY_BYTES = 1 << 25
# Messages are told apart by their sender and their size in bytes.
_MessageKey = tuple[int, int]


class Channel:
    """One kind of message on a link. A message's tag is its size, and messages of one size arrive in order,
    so ranks need not agree on which receives are early. One thread uses it at a time.

    Args:
        first_tag: added to the tags, which keeps a link's channels apart; see ``tags.py``.
        compresses: whether large messages are compressed without loss, which takes a copy on each side.
    """

    def __init__(self, link: Link, first_tag: int = ONLY_TAG, compresses: bool = False) -> None:
        self.link = link
        self._first_tag = first_tag
        self._compresses = compresses
        self._posted: defaultdict[_MessageKey, deque[tuple[Tensor, Handle]]] = defaultdict(deque)
        self._receive_counts: Counter[_MessageKey] = Counter()
        # Each channel stages its GPU tensors separately, so that no result waits behind another channel's.
        self._stager = Stager()
        self.sent_bytes = 0

    def start(
        self, receives: Messages = (), sends: Messages = (), recurs: bool = False, capacity: int | None = None
    ) -> Transfer:
        """Start to receive and to send CPU tensors.

        Args:
            recurs: also post the receives of the next such exchange.
            capacity: the size of the peers' receives, if the sent tensors are shorter.
        """
        incoming = [(target, *self.receive(peer, target, recurs)) for peer, target in receives]
        outgoing = [self.send(peer, tensor, capacity) for peer, tensor in sends]

        def copy_early_messages() -> None:
            for target, buffer, _ in incoming:
                if buffer is not target:
                    target.view(-1).view(torch.uint8).copy_(buffer)

        return Transfer([*(work for _, _, work in incoming), *outgoing], copy_early_messages)

    def start_all_to_all(self, output: Tensor, input: Tensor) -> Handle:
        """Start sending part ``k`` of ``input`` to rank ``k``, and receiving its part of ``output``."""
        if not input.is_cuda:
            return self._start_cpu_all_to_all(output, input)

        def start(inputs: list[Tensor], outputs: list[Tensor]) -> Callable[[], None]:
            transfer = self._start_cpu_all_to_all(outputs[0], inputs[0])
            # The link's timeout is passed, since gloo's default may be the shorter one for connecting.
            return partial(transfer.wait, self.link.timeout)

        return self._stager.submit(start, [input], [output])

    def _start_cpu_all_to_all(self, output: Tensor, input: Tensor) -> Transfer:
        link = self.link
        received = output.view(-1).tensor_split(link.size)
        sent = input.view(-1).tensor_split(link.size)
        received[link.rank].copy_(sent[link.rank])
        receives = [(peer, received[peer]) for peer in link.peers]
        sends = [(peer, sent[peer]) for peer in link.peers]
        return self.start(receives, sends)

    def send(self, peer: int, tensor: Tensor, capacity: int | None = None) -> Handle:
        """Start to send a tensor. Unless striped, it may be shorter than the receiver's ``capacity``."""
        self.sent_bytes += tensor.nbytes
        return self.link.send(tensor, peer, self._get_tag(capacity or tensor.nbytes), self._compresses)

    def receive(self, peer: int, target: Tensor, recurs: bool = False) -> tuple[Tensor, Handle]:
        """Return the buffer and the handle of the next message: an early receive's, or else ``target``."""
        key = peer, target.nbytes
        if recurs and target.nbytes <= _MAX_EARLY_BYTES:
            # The receives of this message and the next are posted before anything is sent. Later, gloo's
            # notice could reach a peer that has exited, and reset the connection.
            self._post_early_receives(key, 2)
        self._receive_counts[key] += 1

        posted = self._posted[key]
        if posted:
            return posted.popleft()
        return target, self.link.receive(target, peer, self._get_tag(target.nbytes), self._compresses)

    def post_receives_for_next_step(self) -> None:
        """Post receives for messages like those since the last call, the latest first."""
        receive_counts = self._receive_counts
        self._receive_counts = Counter()
        bytes_left = _MAX_EARLY_BYTES
        for (peer, size), count in reversed(receive_counts.items()):
            num_receives = min(count, bytes_left // size) if size else 0
            self._post_early_receives((peer, size), num_receives)
            bytes_left -= num_receives * size

    def _get_tag(self, size: int) -> int:
        return self._first_tag + min(size, CHANNEL_TAGS - 1)

    def _post_early_receives(self, key: _MessageKey, count: int) -> None:
        peer, size = key
        posted = self._posted[key]
        try:
            with hide_from_profiler():
                while len(posted) < count:
                    buffer = torch.empty(size, dtype=torch.uint8, device="cpu")
                    posted.append(
                        (buffer, self.link.receive(buffer, peer, self._get_tag(size), self._compresses))
                    )
        except RuntimeError as error:
            # A closed connection may only mean that the peer has finished. If not, the next message raises.
            if not is_connection_error(error):
                raise


@contextmanager
def hide_from_profiler() -> Iterator[None]:
    """Record no event for the messages started in this context, since it could outlive the profile."""
    _enable_record_function(False)
    try:
        yield
    finally:
        _enable_record_function(True)
