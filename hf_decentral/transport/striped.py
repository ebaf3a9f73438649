"""Stripe large point-to-point messages over several TCP connections, each a gloo backend of its own.

On a long link TCP's window limits a connection: it shrinks at each lost packet, and after each pause between
two steps. The windows of several connections add up. ``launch/bandwidth.py`` chooses their number.
"""

from __future__ import annotations

import os
import resource
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import PrefixStore, ProcessGroupGloo, TCPStore, Work

from hf_decentral.transport import compression, tunnel
from hf_decentral.transport.background import BackgroundThread
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.network import COMM_TIMEOUT

_MIN_STRIPE_BYTES = 1 << 13
_OPEN_FILES = 8192
_CONNECT_TIMEOUT = timedelta(seconds=COMM_TIMEOUT)
_groups: Counter[tuple[int, ...]] = Counter()  # how many had these members


def _stop_preempting() -> None:
    """Give this thread a policy that gloo's inherit. They spin if they preempt a sender that holds a lock."""
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


# One thread, so that all ranks connect in one order.
_connector = ThreadPoolExecutor(1, "hf_decentral connect", _stop_preempting)


class _StripedWork(NamedTuple):
    works: list[Work]
    timeout: timedelta
    finish: Callable[[], None] = lambda: None

    def wait(self, timeout: timedelta | None = None) -> None:
        for work in self.works:
            work.wait(timeout or self.timeout)
        self.finish()


class StripedGloo:
    """The ``send`` and ``recv`` of a gloo backend, for contiguous tensors of equal size on both sides.

    A message's size and tag alone decide its connections, so the messages of one tag stay in order.

    Args:
        gloo: carries the small messages.
        get_stripes: returns backends of the same ranks for the large ones, and may wait until they connect.
        compresses: says by its tag whether a large message is compressed, which takes a copy on each side.
    """

    def __init__(
        self, gloo: Any, get_stripes: Callable[[], Sequence[Any]], compresses: Callable[[int], bool]
    ) -> None:
        self._gloo, self._get_stripes, self._timeout = gloo, get_stripes, gloo.options._timeout
        self._compresses = compresses
        self.rank, self.size = gloo.rank, gloo.size

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> _StripedWork:
        """Start to send one tensor."""
        if not (stripes := self._choose_stripes(tensors[0].nbytes, tag)):
            return _StripedWork([self._gloo.send(tensors, peer, tag)], self._timeout)
        split = compression.compress_into_parts if self._compresses(tag) else torch.tensor_split
        parts = split(_view_as_bytes(tensors[0]), len(stripes))
        works = [gloo.send([part], peer, tag) for gloo, part in zip(stripes, parts, strict=True)]
        return _StripedWork(works, self._timeout)

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> _StripedWork:
        """Start to receive one tensor, which is complete only after ``wait()``."""
        if not (stripes := self._choose_stripes(tensors[0].nbytes, tag)):
            return _StripedWork([self._gloo.recv(tensors, peer, tag)], self._timeout)

        def post(parts: Iterable[Tensor]) -> list[Work]:
            return [gloo.recv([part], peer, tag) for gloo, part in zip(stripes, parts, strict=True)]

        message = _view_as_bytes(tensors[0])
        if not self._compresses(tag):
            return _StripedWork(post(torch.tensor_split(message, len(stripes))), self._timeout)
        buffer = compression.allocate_parts(len(message), len(stripes))
        decompress = partial(compression.decompress_from_parts, buffer, message)
        return _StripedWork(post(buffer), self._timeout, decompress)

    def _choose_stripes(self, nbytes: int, tag: int) -> list[Any]:
        """Return the backend for each part of a message; none for a small one."""
        if (most := nbytes // _MIN_STRIPE_BYTES) < 2:
            return []
        stripes = self._get_stripes()
        return [stripes[(tag + k) % len(stripes)] for k in range(min(most, len(stripes)))]


def _view_as_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().view(-1).view(torch.uint8)


def connect_stripes(gloo: Any, get_store: Callable[[int], Any], name: str, timeout: timedelta) -> list[Any]:
    """Return a backend with the ranks of ``gloo`` for each stripe. Collective.

    Each takes several round trips, so all connect at once.

    Args:
        get_store: returns the store client for a stripe. They cannot share one, since waiting blocks it.
    """
    if tunnel.is_tunnelled():
        devices = start_forwarding_devices().result()
    else:  # each device has a thread that polls, and only ssh needs a port for each connection
        devices = [gloo.options._devices[0]] * read_launch_info().connections

    def connect(stripe: int) -> Any:
        backend: Any = ProcessGroupGloo
        options = backend._Options()
        options._devices, options._threads, options._timeout = [devices[stripe]], 1, timeout
        return backend(PrefixStore(f"{name}/{stripe}", get_store(stripe)), gloo.rank(), gloo.size(), options)

    # The usual limit of 1024 would leave too few for the script's data loaders.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, _OPEN_FILES)), hard))
    # Not a pool, which refuses jobs once the script has ended: the other ranks may be waiting already.
    jobs = [BackgroundThread().submit(partial(connect, stripe)) for stripe in range(len(devices))]
    return [job() for job in jobs]


@cache
def start_forwarding_devices() -> Future[list[Any]]:
    """Return this process's future gloo devices in the tunnel, each on its own ssh connection."""
    count = read_launch_info().connections
    first = int(os.environ.get("LOCAL_RANK", 0)) * count
    return _connector.submit(tunnel.open_gloo_devices, range(first, first + count))


def stripe_group(group: dist.ProcessGroup, gloo: Any) -> StripedGloo:
    """Add stripes to a group's gloo backend. They connect while the first step computes. Collective."""
    info = read_launch_info()
    if info.connections == 1:
        return StripedGloo(gloo, lambda: [gloo], lambda _: info.compresses)
    members = tuple(dist.get_process_group_ranks(group))
    _groups[members] += 1
    name = f"hf_decentral/stripes/{members}/{_groups[members]}"
    if tunnel.is_tunnelled():
        start_forwarding_devices()  # ahead of the job that waits for them
    stripes = _connector.submit(connect_stripes, gloo, _get_store_client, name, _CONNECT_TIMEOUT)
    return StripedGloo(gloo, stripes.result, lambda _: info.compresses)


@cache
def _get_store_client(stripe: int) -> TCPStore:
    return TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), timeout=_CONNECT_TIMEOUT)
