"""Send and receive tensors between the ranks of a group, as fast as the path between their machines allows.

On a long link TCP's window limits a connection: it shrinks at each lost packet, and after each pause between
two steps. The windows of several connections add up, so a large message is striped over them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, Protocol, cast

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.transport.link import compression, stripes, tags
from hf_decentral.sync.transport.link.staging import Stager
from hf_decentral.sync.transport.lost import LinkError
from hf_decentral.utils.launched import read_launch_info

MIN_STRIPE_BYTES = 1 << 13
_POLL_SECONDS = 0.1
# Connecting has its own minimum timeout, since opening many ssh forwards can take a long time.
_MIN_CONNECT_SECONDS = 120.0


class Handle(Protocol):
    """A send or receive in flight: gloo's own handle, a staged one, or a :class:`Transfer`."""

    def wait(self, timeout: timedelta = ..., /) -> object:
        """Block until it is complete, and raise a RuntimeError if it fails. Call it only once."""


class Transfer(NamedTuple):
    """Sends and receives in flight. A received tensor is complete only after :meth:`wait`, called once."""

    works: Sequence[Handle]
    finish: Callable[[], None] = lambda: None
    timeout: timedelta | None = None

    def wait(self, timeout: timedelta | None = None) -> None:
        """Wait up to ``timeout`` for each part, by default as long as its group allows."""
        timeout = timeout or self.timeout
        for work in self.works:
            if timeout:
                work.wait(timeout)
            else:
                work.wait()
        self.finish()


class Link:
    """Sends and receives contiguous tensors, which have equal sizes on both sides.

    A message's size and tag alone decide its connections, so the messages of one tag stay in order.

    Args:
        gloo: a gloo backend or its group, which carries the small messages.
        timeout: that backend's timeout, which also applies to the stripes.
        striping: the stripes, which are further backends for large messages; they may still be connecting.
        near: the peers on this machine, whose messages are neither striped nor compressed.

    Attributes:
        is_striped: whether large messages to other machines take several connections.
    """

    def __init__(
        self,
        gloo: Any,
        timeout: timedelta,
        striping: Future[list[Any]] | None = None,
        near: Collection[int] = (),
    ) -> None:
        self._gloo = gloo
        self.timeout = timeout
        self._striping = striping
        self._same_machine_peers = near
        self.rank: int = gloo.rank()
        self.size: int = gloo.size()
        self.peers = [peer for peer in range(self.size) if peer != self.rank]
        self.is_striped = striping is not None
        self._stager = Stager()

    @classmethod
    def open(cls, group: dist.ProcessGroup, is_striped: bool = True) -> Link | None:
        """Return a link among a group's ranks, or None if the group lacks gloo. Collective.

        The stripes connect in the background, as while the first step computes.

        Args:
            is_striped: False keeps all messages on the group's own connections.
        """
        gloo = find_gloo_backend(group)
        if gloo is None:
            return None
        if not is_striped:
            # Sends go through torch's own ProcessGroup, whose calls balancing times. Our StagedGroup would
            # start a thread for each send, so its gloo backend sends instead.
            sender = group if type(group) is dist.ProcessGroup else gloo
            return cls(sender, gloo.options._timeout)

        machines = list_machine_of_each_rank(group)
        near = [rank for rank, machine in enumerate(machines) if machine == machines[gloo.rank()]]
        striping = stripes.start_connecting(group, gloo) if needs_parallel_connections(group) else None
        return cls(gloo, gloo.options._timeout, striping, near)

    def send(self, tensor: Tensor, peer: int, tag: int, compresses: bool = False) -> Handle:
        """Start to send a tensor, which must not change until the returned handle's ``wait`` returns.

        Args:
            compresses: whether a large message is compressed without loss; the receiver must say the same.
        """
        if tensor.is_cuda:

            def send_cpu_copy(inputs: list[Tensor], _: list[Tensor]) -> Callable[[], object]:
                return self.send(inputs[0], peer, tag, compresses).wait

            return self._stager.submit(send_cpu_copy, [tensor], [], False)

        backends = self._choose_backends_for_message_parts(tensor.nbytes, peer, tag, compresses)
        if not backends:
            return cast(Handle, self._get_gloo_or_raise_if_aborted().send([tensor], peer, tag))
        split = compression.compress_into_parts if compresses else torch.tensor_split
        parts = split(_view_as_bytes(tensor), len(backends))
        works = [gloo.send([part], peer, tag) for gloo, part in zip(backends, parts, strict=True)]
        return Transfer(works, timeout=self.timeout)

    def receive(self, tensor: Tensor, peer: int, tag: int, compresses: bool = False) -> Handle:
        """Start to receive into a tensor, which is complete once the returned handle's ``wait`` returns."""
        if tensor.is_cuda:

            def receive_on_cpu(_: list[Tensor], outputs: list[Tensor]) -> Callable[[], object]:
                return self.receive(outputs[0], peer, tag, compresses).wait

            return self._stager.submit(receive_on_cpu, [], [tensor], False)

        backends = self._choose_backends_for_message_parts(tensor.nbytes, peer, tag, compresses)
        if not backends:
            return cast(Handle, self._get_gloo_or_raise_if_aborted().recv([tensor], peer, tag))

        def start_receives(parts: Iterable[Tensor]) -> list[Handle]:
            return [gloo.recv([part], peer, tag) for gloo, part in zip(backends, parts, strict=True)]

        message = _view_as_bytes(tensor)
        if not compresses:
            return Transfer(start_receives(torch.tensor_split(message, len(backends))), timeout=self.timeout)
        buffer = compression.allocate_parts(len(message), len(backends))
        return Transfer(
            start_receives(buffer), partial(compression.decompress_from_parts, buffer, message), self.timeout
        )

    def _choose_backends_for_message_parts(
        self, nbytes: int, peer: int, tag: int, compresses: bool
    ) -> list[Any]:
        """Return the backend for each part of a message; none for one that is sent as it is."""
        gloo = self._get_gloo_or_raise_if_aborted()
        striping = self._striping
        max_parts = nbytes // MIN_STRIPE_BYTES
        if max_parts < 2 or peer in self._same_machine_peers:
            return []

        if striping:
            backends = self._wait_for_stripes_to_connect(striping)
        elif compresses:
            backends = [gloo]
        else:
            return []
        num_parts = min(max_parts, len(backends))
        return [backends[(tag + part) % len(backends)] for part in range(num_parts)]

    def _wait_for_stripes_to_connect(self, striping: Future[list[Any]]) -> list[Any]:
        """Return the stripes once they have connected; raise at the deadline, or after :meth:`abort`."""
        deadline = time.monotonic() + max(self.timeout.total_seconds(), _MIN_CONNECT_SECONDS)
        while not (striping.done() or wait([striping], _POLL_SECONDS).done):
            # This raises if another thread has aborted the link.
            self._get_gloo_or_raise_if_aborted()
            if time.monotonic() > deadline:
                raise LinkError("opening its connections timed out")
        return striping.result()

    def _get_gloo_or_raise_if_aborted(self) -> Any:
        # self._gloo is read only once, since another thread may set it to None by aborting the link.
        gloo = self._gloo
        if gloo is None:
            raise LinkError("it was closed")
        return gloo

    def raise_if_peer_disconnected(self, peer: int) -> Handle:
        """Raise if the connection to a peer is closed, which a partly received message would not notice."""
        return cast(
            Handle, self._get_gloo_or_raise_if_aborted().recv([torch.zeros(1)], peer, tags.UNANSWERED.start)
        )

    def abort(self) -> list[Any]:
        """Close all connections, which fails the waits here and on the peers; return their backends.

        Any thread may call it. Gloo cannot cancel an operation, but a receive that times out closes them all.
        """
        gloo = self._gloo
        striping = self._striping
        self._gloo = None
        self._striping = None

        backends = [gloo] if gloo else []
        if striping is not None and striping.done() and not striping.exception():
            backends += striping.result()
        for backend in backends:
            for peer in self.peers:
                with suppress(RuntimeError):
                    backend.recv([torch.zeros(1)], peer, tags.UNANSWERED.start).wait(
                        timedelta(milliseconds=1)
                    )
        return backends


def _view_as_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().view(-1).view(torch.uint8)


def find_gloo_backend(group: dist.ProcessGroup) -> Any:
    """Return the gloo backend that sends a group's CPU tensors, or None."""
    cpu = torch.device("cpu")
    backend: Any = group._get_backend(cpu) if cpu in group._device_types else None
    return backend if backend is not None and backend.name() == "gloo" else None


def list_machine_of_each_rank(group: dist.ProcessGroup) -> list[int]:
    """Return the machine of each of a group's ranks. If it is unknown, each rank counts as one."""
    ranks = dist.get_process_group_ranks(group)
    return read_launch_info().list_machines(ranks) or ranks


def needs_parallel_connections(group: dist.ProcessGroup) -> bool:
    """Return whether a group spans machines between which the launcher has opened several connections."""
    return read_launch_info().connections > 1 and len(set(list_machine_of_each_rank(group))) > 1
