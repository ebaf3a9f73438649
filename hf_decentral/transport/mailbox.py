"""Exchange messages that recur in every step in half a round trip, by posting their receives early.

Gloo sends a message only once the receiver's notice has arrived, so each of its collectives takes a whole
round trip, and a group runs only two at a time. Here the notices are sent a step ahead, and any number of
messages can be in flight. A posted receive has no deadline until it is waited for, and nothing waits for it
at exit.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._autograd import _enable_record_function
from torch._C._distributed_c10d import Work

from hf_decentral.transport.lost import is_connection_error
from hf_decentral.utils.launched import read_launch_info

_MAX_EARLY_BYTES = 1 << 25  # beyond that, half a round trip is little beside the transfer
_Slot = tuple[int, int]  # the sender, and the message's bytes


class Mailbox:
    """Sends and receives contiguous CPU tensors. A message's tag is its size, and messages of one size arrive
    in order, so ranks need not agree on which receives are early. One thread uses it at a time.

    Args:
        gloo: a process group, or its gloo backend.
        first_tag: added to the tags, for a group that has other messages.
    """

    def __init__(self, gloo: Any, first_tag: int = 0) -> None:
        self._gloo, self._first_tag = gloo, first_tag
        self.peers = [rank for rank in range(gloo.size()) if rank != gloo.rank()]
        self._posted: defaultdict[_Slot, deque[tuple[Tensor, Work]]] = defaultdict(deque)
        self._used: Counter[_Slot] = Counter()

    def start(
        self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], recurs: bool = False
    ) -> Callable[[], None]:
        """Start messages to and from the given ranks, and return a function that waits for them, once.

        Args:
            recurs: also post the receives of the next such exchange.
        """
        if recurs:  # before sending: a notice that reaches a rank after its exit resets the connection
            for peer, target in receives.items():
                self._post_early((peer, target.nbytes), 2)
        incoming = [(target, *self._take_receive(peer, target)) for peer, target in receives.items()]
        outgoing = [self._gloo.send([own], peer, self._get_tag(own.nbytes)) for peer, own in sends.items()]

        def finish() -> None:
            for target, buffer, work in incoming:
                work.wait()
                if buffer is not target:
                    target.view(-1).view(torch.uint8).copy_(buffer)
            for work in outgoing:
                work.wait()

        return finish

    def start_all_to_all(self, output: Tensor, input: Tensor, recurs: bool = False) -> Callable[[], None]:
        """Start sending part ``k`` of ``input`` to rank ``k``, and receiving its part of ``output``."""
        received, sent = (x.view(-1).tensor_split(self._gloo.size()) for x in (output, input))
        received[self._gloo.rank()].copy_(sent[self._gloo.rank()])
        return self.start({k: sent[k] for k in self.peers}, {k: received[k] for k in self.peers}, recurs)

    def expect_again(self) -> None:
        """Post receives for messages like those since the last call, the latest first."""
        used, self._used, room = self._used, Counter(), _MAX_EARLY_BYTES
        for (peer, size), count in reversed(used.items()):
            fitting = min(count, room // size) if size else 0
            self._post_early((peer, size), fitting)
            room -= fitting * size

    def _get_tag(self, size: int) -> int:
        return (self._first_tag + size) % 2**31

    def _take_receive(self, peer: int, target: Tensor) -> tuple[Tensor, Work]:
        self._used[peer, target.nbytes] += 1
        if posted := self._posted[peer, target.nbytes]:
            return posted.popleft()
        return target, self._gloo.recv([target], peer, self._get_tag(target.nbytes))

    def _post_early(self, slot: _Slot, count: int) -> None:
        (peer, size), posted = slot, self._posted[slot]
        _enable_record_function(False)  # a profiler's event must not outlive the profile
        try:
            while len(posted) < count:
                buffer = torch.empty(size, dtype=torch.uint8, device="cpu")
                posted.append((buffer, self._gloo.recv([buffer], peer, self._get_tag(size))))
        except RuntimeError as error:
            if not is_connection_error(error):  # the peer may have finished; if not, the next message raises
                raise
        finally:
            _enable_record_function(True)


def find_gloo_backend(group: dist.ProcessGroup) -> Any:
    """Return the gloo backend that sends a group's CPU tensors, or None."""
    cpu = torch.device("cpu")
    backend: Any = group._get_backend(cpu) if cpu in group._device_types else None
    return backend if backend is not None and backend.name() == "gloo" else None


def open_striped_backend(group: dist.ProcessGroup) -> Any:
    """Return a group's gloo backend or None. It stripes and compresses as the link needs. Collective."""
    gloo, info = find_gloo_backend(group), read_launch_info()
    if gloo is None or gloo.size() == 1 or (info.connections == 1 and not info.compresses):
        return gloo
    from hf_decentral.transport.striped import stripe_group

    return stripe_group(group, gloo)


def open_mailbox(group: dist.ProcessGroup) -> Mailbox | None:
    """Return a mailbox on a group that has no other point-to-point messages; None if it lacks gloo."""
    if (gloo := find_gloo_backend(group)) is None:
        return None
    # Balancing watches the methods of torch's own groups. A staged one would start a thread for each send.
    return Mailbox(group if type(group) is dist.ProcessGroup else gloo)
