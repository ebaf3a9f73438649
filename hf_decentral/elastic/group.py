"""Connect one set of hosts by gloo, with exchanges that can be abandoned at any moment."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import contextmanager, suppress
from datetime import timedelta
from enum import IntEnum
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import psutil
import torch
from torch import Tensor
from torch._C._distributed_c10d import PrefixStore, ProcessGroupGloo, TCPStore

from hf_decentral.codecs.gradients.tiles import choose_chunk_size
from hf_decentral.elastic.staging import PinnedMemoryStager
from hf_decentral.errors import LaunchError
from hf_decentral.transport import striped, tunnel
from hf_decentral.transport.background import BackgroundThread
from hf_decentral.transport.collectives import CollectiveKind, CollectiveRequest, Steps
from hf_decentral.transport.lost import summarize_distributed_error
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.network import LOOPBACK, get_local_address_for_host, join_host_port, split_host_port

Job = Callable[..., Any]
"""Waits for background work and returns its result, like ``Future.result``."""
Messages = Iterable[tuple[int, Tensor]]
_CONNECT_SECONDS = 30.0
_CHUNK_BYTES = 1 << 20  # the deadline applies to each, so a slow link is not taken for a lost host


class GroupBrokenError(Exception):
    """Raised when a host of the current group fails or leaves. Handled internally by forming a new group."""


class MessageTag(IntEnum):
    """Gloo send/recv tags, one for each kind of message. A reduction also uses ``tag + 1``, for its
    all-gather.
    """

    GRADIENTS, MEAN, ROUND, BARRIER, STATE, END, BUFFERS, SMALL, UNANSWERED = range(0, 18, 2)


def find_own_address(lighthouse: str) -> str:
    """Return this host's IP address for gloo: that of ``GLOO_SOCKET_IFNAME``, or else the one that routes to
    the lighthouse (torchft's coordinator).
    """
    if tunnel.is_tunnelled():
        return LOOPBACK
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")[0]
    try:
        if interface:
            addresses = {entry.family: entry.address for entry in psutil.net_if_addrs()[interface][::-1]}
            return str(addresses.get(socket.AF_INET) or addresses[socket.AF_INET6])
        return get_local_address_for_host(split_host_port(lighthouse)[0])
    except (OSError, KeyError) as error:
        where = f"on GLOO_SOCKET_IFNAME={interface}" if interface else f"that reaches {lighthouse} ({error})"
        raise LaunchError(
            f"this host has no address {where}",
            "expected a network that joins the hosts and the lighthouse",
            "check --lighthouse, and set GLOO_SOCKET_IFNAME to that network's interface",
        ) from error


def start_tcp_store_server(host: str) -> tuple[Any, str]:
    """Return a TCPStore that listens only on this address, and its ``HOST:PORT``."""
    listen = partial(_open_tcp_store, host)
    if tunnel.is_tunnelled():
        tunnel.get_gloo_device()  # now, so that no other host waits for its forward
        if read_launch_info().connections > 1:
            striped.start_forwarding_devices().result()
    store, port = tunnel.open_forwarded(listen) if tunnel.is_tunnelled() else listen()
    return store, join_host_port(host, port)


def _open_tcp_store(host: str) -> tuple[TCPStore, int]:
    listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    port = listener.getsockname()[1]
    store = TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
    return store, port


@contextmanager
def _translate_gloo_errors() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise GroupBrokenError(summarize_distributed_error(error)) from None


def _start_background_job(thread: BackgroundThread, work: Callable[[], Any]) -> Job:
    """Run ``work`` on a background thread, and return a function that waits for its result.

    If ``work`` raises GroupBrokenError, only the message is stored for the waiting function to raise, since
    the traceback would keep large buffers alive.
    """

    def attempt() -> tuple[Any, str | None]:
        try:
            return work(), None
        except GroupBrokenError as error:
            return None, str(error)

    outcome = thread.submit(attempt)

    def result(timeout: float | None = None) -> Any:
        value, cause = outcome(timeout)
        if cause is not None:
            raise GroupBrokenError(cause)
        return value

    return result


class _PendingExchange(NamedTuple):
    """The pending sends and receives of one phase (scatter or gather) of an All-Reduce, and the receives that
    were posted early for the next phase.
    """

    works: list[Any]
    received: Tensor
    following: tuple[list[Any], Tensor] | None


class HostGroup:
    """A gloo process group of the live hosts. Blocking calls run in threads, so that training can abandon
    them.

    Gloo sends nothing until the receiver has announced its buffer, which costs half a round trip. Barriers
    and the gather phase of an All-Reduce therefore post their receives ahead of time.

    Attributes:
        peers: the other ranks.
        sent_bytes: the bytes sent, counted separately for each message tag since several threads send.
    """

    def __init__(self, rank: int, size: int, timeout: float) -> None:
        self.rank, self.size, self._timeout = rank, size, timeout
        self.peers = [peer for peer in range(size) if peer != rank]
        self.sent_bytes = [0] * max(MessageTag)
        self._gloo: Any = None
        self._backends: list[Any] = []  # one for each connection to a peer
        self._closed = False
        self._next_barrier: dict[MessageTag, list[Any]] = {}
        self._threads = [BackgroundThread() for _ in range(3)]

    def connect(self, store: str, name: str, address: str) -> None:
        """Connect to the other hosts through the TCPStore at ``store``, and block until gloo's group is
        formed.
        """
        gloo: Any = ProcessGroupGloo
        with _translate_gloo_errors():
            options = gloo._Options()
            device = tunnel.get_gloo_device() if tunnel.is_tunnelled() else gloo.create_device(address)
            options._devices, options._threads = [device], 1
            options._timeout = timedelta(seconds=min(self._timeout, _CONNECT_SECONDS))
            dial = partial(TCPStore, *split_host_port(store), is_master=False, timeout=options._timeout)
            first, stripes = gloo(PrefixStore(name, dial()), self.rank, self.size, options), []
            if self.peers and read_launch_info().connections > 1:
                stripes = striped.connect_stripes(first, lambda _: dial(), name, options._timeout)
        self._backends = [first, *stripes]
        # Only gradients: weights are posted all at once, and their compressed copies would add up to a model.
        tags = (MessageTag.GRADIENTS, MessageTag.GRADIENTS + 1) if read_launch_info().compresses else ()
        wrapped = striped.StripedGloo(first, lambda: stripes or [first], tags.__contains__)
        self._gloo = wrapped if stripes or tags else first
        if self._closed:
            self._gloo, self._backends = None, []

    def start_connecting(self, store: str, name: str, address: str) -> Job:
        """Run :meth:`connect` in the background, and give it up after the group's timeout.

        An ssh forward accepts a connection even if its far end is cut off, and TCPStore then waits forever.
        """
        job = self.run_in_background(partial(self.connect, store, name, address))
        deadline = time.monotonic() + self._timeout

        def wait(timeout: float | None = None) -> None:
            try:
                job(self._timeout if timeout is None else timeout)
            except FutureTimeout:
                if time.monotonic() < deadline:
                    raise
                raise GroupBrokenError(f"no connection within {self._timeout:g} s") from None

        return wait

    def run_in_background(self, work: Callable[[], Any]) -> Job:
        """Queue ``work`` on the group's background thread, and return a function that waits for its
        result.
        """
        return _start_background_job(self._threads[0], work)

    def post_sends_and_receives(self, tag: int, inbox: Messages = (), outbox: Messages = ()) -> list[Any]:
        """Start non-blocking receives and sends of ``(rank, contiguous CPU tensor)`` pairs; return their work
        handles.
        """
        if (gloo := self._gloo) is None:
            raise GroupBrokenError("the group was closed")
        with _translate_gloo_errors():
            works = [gloo.recv([tensor], peer, tag) for peer, tensor in inbox]
            for peer, tensor in outbox:
                works.append(gloo.send([tensor], peer, tag))
                self.sent_bytes[tag] += tensor.nbytes
        return works

    def wait_for_works(self, works: list[Any], timeout: float | None = None) -> None:
        """Block until the given sends and receives have completed; raise GroupBrokenError if one fails or
        times out.
        """
        with _translate_gloo_errors():
            while works:
                if self._closed:
                    raise GroupBrokenError("the group was closed")
                works.pop(0).wait(timedelta(seconds=timeout or self._timeout))

    def barrier(self, tag: MessageTag = MessageTag.BARRIER, timeout: float | None = None) -> None:
        """Block until all members have called this. Takes half a round trip."""
        first, following, own = (
            [(peer, torch.zeros(1, dtype=torch.uint8)) for peer in self.peers] for _ in range(3)
        )
        works = self._next_barrier.pop(tag, None) or self.post_sends_and_receives(tag, first)
        # Before sending: then no peer has left yet.
        self._next_barrier[tag] = self.post_sends_and_receives(tag, following)
        self.wait_for_works(works + self.post_sends_and_receives(tag, outbox=own), timeout)

    def start_all_gather(self, tensor: Tensor) -> Job:
        """Start an all-gather of a small CPU tensor; return a function that waits for all tensors, stacked by
        rank.
        """

        def exchange() -> Tensor:
            every = torch.stack([tensor] * self.size)
            inbox, outbox = (
                [(peer, every[peer]) for peer in self.peers],
                [(peer, tensor) for peer in self.peers],
            )
            self.wait_for_works(self.post_sends_and_receives(MessageTag.SMALL, inbox, outbox))
            return every

        return self.run_in_background(exchange)

    def broadcast(self, tensors: Sequence[Tensor], tag: MessageTag) -> Job:
        """Start to broadcast rank 0's tensors, and return a function that waits for the result.

        The result is CPU copies of those tensors, or None on rank 0.
        """
        if self.rank:
            data = torch.empty(sum(t.nbytes for t in tensors), dtype=torch.uint8, device="cpu")
        else:
            data = torch.cat([t.detach().contiguous().view(-1).view(torch.uint8).cpu() for t in tensors])

        def transfer() -> list[Tensor] | None:
            chunks = torch.split(data, _CHUNK_BYTES)
            if not self.rank:
                self.wait_for_works(
                    self.post_sends_and_receives(
                        tag, outbox=[(peer, c) for c in chunks for peer in self.peers]
                    )
                )
                return None
            self.wait_for_works(self.post_sends_and_receives(tag, inbox=[(0, chunk) for chunk in chunks]))
            parts = zip(tensors, torch.split(data, [t.nbytes for t in tensors]), strict=True)
            return [part.clone().view(t.dtype).view(t.shape) for t, part in parts]  # cloned for alignment

        return self.run_in_background(transfer)

    def start_all_reduce(self, collectives: Steps, tag: MessageTag, device_like: Tensor | None = None) -> Job:
        """Run an All-Reduce in the background, and return a function that waits for it.

        The generator ``collectives`` yields its collectives: one gather, or a scatter and then a gather of
        equal size. Each of the two has its own thread, so that successive reductions overlap.

        Args:
            device_like: a tensor on the device on which the steps compute; None is the CPU.
        """
        staging = PinnedMemoryStager(device_like)
        job: Job = lambda: None  # noqa: E731
        for stage, thread in enumerate(self._threads):
            job = _start_background_job(
                thread, partial(self._run_next_scatter_or_gather, collectives, job, tag + stage, staging)
            )
        return job

    def _run_next_scatter_or_gather(
        self, collectives: Steps, previous_job: Job, tag: int, staging: PinnedMemoryStager
    ) -> _PendingExchange | None:
        if self._closed:
            raise GroupBrokenError("the group was closed")
        if flight := previous_job():
            self.wait_for_works(flight.works)
        with staging.on_side_stream():
            try:
                if flight:
                    hop, tensor, _ = collectives.send(staging.to_device(flight.received.flatten(0, 1)))
                else:
                    hop, tensor, _ = next(collectives)
            except StopIteration:
                return None
            own = staging.to_cpu(tensor)
            parts: Sequence[Tensor] = [own] * self.size if hop.is_gather else own.chunk(self.size)
            works, received = flight.following if flight else self._post_receives(tag, parts[0], staging)
            following = None if hop.is_gather else self._post_receives(tag + 1, parts[0], staging)
            works += self.post_sends_and_receives(tag, outbox=[(peer, parts[peer]) for peer in self.peers])
            received[self.rank] = parts[self.rank]
        return _PendingExchange(works, received, following)

    def _post_receives(self, tag: int, like: Tensor, staging: PinnedMemoryStager) -> tuple[list[Any], Tensor]:
        received = staging.allocate_cpu_tensor(self.size, *like.shape, dtype=like.dtype)
        return self.post_sends_and_receives(tag, [(peer, received[peer]) for peer in self.peers]), received

    def check_connection(self, peer: int) -> list[Any]:
        """Test the connection to a peer by posting a receive that is never answered; raise GroupBrokenError
        if it is closed.

        This extra receive is needed because gloo does not fail a partly received message when its connection
        closes.
        """
        return self.post_sends_and_receives(MessageTag.UNANSWERED, [(peer, torch.zeros(1))])

    def close(self) -> None:
        """Close the gloo connections to the other hosts. The background threads then end by themselves."""
        for gloo, peer in product(self._backends, self.peers):
            # Gloo's abort() leaves the sockets open, but a receive that times out closes them all.
            with suppress(RuntimeError):
                gloo.recv([torch.zeros(1)], peer, MessageTag.UNANSWERED).wait(timedelta(milliseconds=1))
        self._closed, self._gloo, self._backends = True, None, []
        self._next_barrier.clear()
        self._threads = [BackgroundThread() for _ in self._threads]


def choose_unquantized_chunk_size(values: Tensor, hosts: int) -> int:
    """Return the elements per chunk of an unquantized All-Reduce: a multiple of ``hosts``, to avoid
    padding.
    """
    return choose_chunk_size(len(values), values.is_cpu) // hosts * hosts


def iter_scatter_gather_for_mean(values: Tensor, hosts: int) -> Steps:
    """Yield the scatter and gather exchanges that replace ``values`` by its mean over the hosts.

    The result is bitwise equal on all hosts.
    """
    own = values
    if missing := -len(values) % hosts:
        own = torch.nn.functional.pad(own, (0, missing))
    shards = yield CollectiveRequest(CollectiveKind.SCATTER, own)
    mean = yield CollectiveRequest(CollectiveKind.GATHER, shards.view(hosts, -1).mean(0))
    values.copy_(mean[: len(values)])
