"""Connect one set of hosts by gloo, with exchanges that can be abandoned at any moment."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from enum import IntEnum
from functools import partial
from itertools import product
from typing import Any

import psutil
import torch
from torch import Tensor
from torch._C._distributed_c10d import PrefixStore, ProcessGroupGloo, TCPStore

from hf_decentral.errors import LaunchError
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.sync.transport import forwarded_ports as tunnel
from hf_decentral.sync.transport.background import BackgroundThread
from hf_decentral.sync.transport.collectives import (
    CollectiveKind,
    CollectivePipeline,
    CollectiveRequest,
    Steps,
)
from hf_decentral.sync.transport.exchange import Waits
from hf_decentral.sync.transport.link import stripes
from hf_decentral.sync.transport.link.channel import Channel, Messages
from hf_decentral.sync.transport.link.chunks import CHUNK_BYTES, split_into_views
from hf_decentral.sync.transport.link.core import Handle, Link
from hf_decentral.sync.transport.link.tags import get_first_channel_tag
from hf_decentral.sync.transport.lost import summarize_distributed_error
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.network import LOOPBACK, get_local_address_for_host, join_host_port, split_host_port

Job = Callable[..., Any]
"""Waits for background work and returns its result, like ``Future.result``."""
_CONNECT_SECONDS = 30.0


class GroupBrokenError(Exception):
    """Raised when a host of the current group fails or leaves. Handled internally by forming a new group."""


class MessageTag(IntEnum):
    """The number of each kind of message's channel. A reduction also uses the next, for its gather."""

    GRADIENTS, MEAN, ROUND, BARRIER, STATE, END, BUFFERS, SMALL = range(0, 16, 2)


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
            stripes.start_forwarding_devices().result()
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


class _GroupWaiter:
    """Lets a pipeline wait for a group of hosts. ``wait_for_jobs`` gives up as soon as one has left."""

    loss_error: type[Exception] = GroupBrokenError
    stop_errors: tuple[type[BaseException], ...] = (Preempted,)

    def __init__(self, group: HostGroup, wait_for_jobs: Callable[[list[Job]], list[Any]]) -> None:
        self._group = group
        self._wait_for_jobs = wait_for_jobs
        self.seconds = 0.0

    def translate_errors(self, peers: tuple[int, ...], round: int) -> AbstractContextManager[None]:
        return _translate_gloo_errors()

    def wait(self, waits: Waits, round: int) -> None:
        self._group.wait_for_works([work for _, work in waits])

    def wait_for_background_job(self, get_result: Job, other_workers: tuple[int, ...]) -> Any:
        began = time.monotonic()
        (result,) = self._wait_for_jobs([get_result])
        self.seconds += time.monotonic() - began
        return result

    def time_cuda_stream_wait[T](self, wait: Callable[[], T]) -> T:
        return wait()

    def close(self) -> None:
        pass


class HostGroup:
    """The link between the live hosts. Blocking calls run in threads, so that training can abandon them.

    Attributes:
        peers: the other ranks.
    """

    def __init__(self, rank: int, size: int, timeout: float) -> None:
        self.rank = rank
        self.size = size
        self._timeout = timeout
        self.peers = [peer for peer in range(size) if peer != rank]
        self._link: Link | None = None
        self._channels: dict[int, Channel] = {}
        self._closed = False
        self._thread = BackgroundThread()

    def count_sent_bytes(self, *left_out: MessageTag) -> int:
        """Return the bytes sent, except those of some kinds of message."""
        return sum(channel.sent_bytes for tag, channel in self._channels.items() if tag not in left_out)

    def connect(self, store: str, name: str, address: str) -> None:
        """Connect to the other hosts through the TCPStore at ``store``, and block until gloo's group is
        formed.
        """
        gloo: Any = ProcessGroupGloo
        with _translate_gloo_errors():
            options = gloo._Options()
            device = tunnel.get_gloo_device() if tunnel.is_tunnelled() else gloo.create_device(address)
            options._devices = [device]
            options._threads = 1
            options._timeout = timedelta(seconds=min(self._timeout, _CONNECT_SECONDS))
            dial = partial(TCPStore, *split_host_port(store), is_master=False, timeout=options._timeout)
            first = gloo(PrefixStore(name, dial()), self.rank, self.size, options)
            striping = None
            if self.peers and read_launch_info().connections > 1:
                striping = Future[list[Any]]()
                striping.set_result(stripes.connect_stripes(first, lambda _: dial(), name, options._timeout))
        link = Link(first, timedelta(seconds=self._timeout), striping)
        # Only gradients: weights are posted all at once, and their compressed copies would add up to a model.
        compressed = (MessageTag.GRADIENTS, MessageTag.GRADIENTS + 1) if read_launch_info().compresses else ()
        self._channels = {
            k: Channel(link, get_first_channel_tag(k), k in compressed) for k in range(max(MessageTag) + 1)
        }
        self._link = link
        if self._closed:
            self.close()

    def start_connecting(self, store: str, name: str, address: str) -> Job:
        """Run :meth:`connect` in the background, and give it up after the group's timeout.

        An ssh forward accepts a connection even if its far end is cut off, and TCPStore then waits forever.
        """
        job = self.run_in_background(partial(self.connect, store, name, address))
        deadline = time.monotonic() + self._timeout

        def wait(timeout: float | None = None) -> None:
            try:
                job(self._timeout if timeout is None else timeout)
            except TimeoutError:
                if time.monotonic() < deadline:
                    raise
                raise GroupBrokenError(f"no connection within {self._timeout:g} s") from None

        return wait

    def run_in_background(self, work: Callable[[], Any], like: Tensor | None = None) -> Job:
        """Queue ``work`` for the device of ``like``, and return a function that waits for it.

        Of a GroupBrokenError only the message is kept, since its traceback would keep large buffers alive.
        """

        def attempt() -> tuple[Any, str | None]:
            try:
                return work(), None
            except GroupBrokenError as error:
                return None, str(error)

        outcome = self._thread.submit_for(like, attempt, lane=0)

        def result(timeout: float | None = None) -> Any:
            value, cause = outcome(timeout)
            if cause is not None:
                raise GroupBrokenError(cause)
            return value

        return result

    def _get_link(self) -> Link:
        if (link := self._link) is None:
            raise GroupBrokenError("the group was closed")
        return link

    def post_sends_and_receives(
        self, tag: MessageTag, inbox: Messages = (), outbox: Messages = (), recurs: bool = False
    ) -> list[Handle]:
        """Start receives and sends of contiguous CPU tensors, and return their handles.

        Args:
            recurs: also post the receives of the next such exchange, which then takes half a round trip.
        """
        self._get_link()
        with _translate_gloo_errors():
            return [self._channels[tag].start(inbox, outbox, recurs)]

    def wait_for_works(self, works: list[Handle], timeout: float | None = None) -> None:
        """Block until the given sends and receives have completed; raise GroupBrokenError if one fails or
        times out.
        """
        with _translate_gloo_errors():
            while works:
                if self._closed:
                    raise GroupBrokenError("the group was closed")
                works.pop(0).wait(timedelta(seconds=timeout or self._timeout))

    def barrier(self, tag: MessageTag = MessageTag.BARRIER) -> None:
        """Block until all members have called this. Takes half a round trip."""
        inbox, outbox = ([(peer, torch.zeros(1, dtype=torch.uint8)) for peer in self.peers] for _ in range(2))
        self.wait_for_works(self.post_sends_and_receives(tag, inbox, outbox, recurs=True))

    def start_all_gather(self, tensor: Tensor) -> Job:
        """Start to gather a small CPU tensor; return a function that waits for all, stacked by rank."""
        every = torch.stack([tensor] * self.size)
        inbox = [(peer, every[peer]) for peer in self.peers]
        outbox = product(self.peers, [tensor])
        works = self.post_sends_and_receives(MessageTag.SMALL, inbox, outbox, recurs=True)

        def wait() -> Tensor:
            self.wait_for_works(works)
            return every

        return self.run_in_background(wait)

    def broadcast(self, tensors: Sequence[Tensor], tag: MessageTag) -> Job:
        """Start to broadcast rank 0's tensors, and return a function that waits for the result.

        The result is CPU copies of those tensors, or None on rank 0.
        """
        if self.rank:
            data = torch.empty(sum(t.nbytes for t in tensors), dtype=torch.uint8, device="cpu")
        else:
            data = torch.cat([t.detach().contiguous().view(-1).view(torch.uint8).cpu() for t in tensors])

        def transfer() -> list[Tensor] | None:
            chunks = list(split_into_views(data, CHUNK_BYTES))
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

    def open_pipeline(
        self, tag: MessageTag, wait_for_jobs: Callable[[list[Job]], list[Any]]
    ) -> CollectivePipeline:
        """Return a pipeline for reductions among the hosts. Only one may use a tag at a time."""
        self._get_link()
        channels = {
            CollectiveKind.SCATTER: self._channels[tag],
            CollectiveKind.GATHER: self._channels[tag + 1],
        }
        return CollectivePipeline({}, _GroupWaiter(self, wait_for_jobs), tuple(self.peers), channels)

    def check_connection(self, peer: int) -> None:
        """Raise GroupBrokenError if the connection to a peer is closed."""
        with _translate_gloo_errors():
            self._get_link().raise_if_peer_disconnected(peer)

    def close(self) -> None:
        """Close the connections to the other hosts. The background threads then end by themselves."""
        link = self._link
        self._link = None
        self._closed = True
        if link is not None:
            link.abort()
        self._thread = BackgroundThread()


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
