"""Open the further TCP connections of a link, each a gloo backend of its own.

``launch/cluster/bandwidth.py`` chooses their number.
"""

from __future__ import annotations

import os
import resource
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, ProcessGroupGloo, TCPStore

from hf_decentral.sync.transport import forwarded_ports as tunnel
from hf_decentral.sync.transport.background import BackgroundThread
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.network import COMM_TIMEOUT

_OPEN_FILES = 8192
_CONNECT_TIMEOUT = timedelta(seconds=COMM_TIMEOUT)
_groups: Counter[str] = Counter()  # how many sets of stripes each group has


def _stop_preempting() -> None:
    """Give this thread a policy that gloo's inherit. They spin if they preempt a sender that holds a lock."""
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


# One thread, so that all ranks connect in one order.
_connector = ThreadPoolExecutor(1, "hf_decentral connect", _stop_preempting)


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
        options._devices = [devices[stripe]]
        options._threads = 1
        options._timeout = timeout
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


def start_connecting(group: dist.ProcessGroup, gloo: Any) -> Future[list[Any]]:
    """Return the future stripes of a group with the backend ``gloo``. Collective."""
    # Not a count over all groups, since two threads may connect theirs in different orders.
    key = f"{dist.get_process_group_ranks(group)}/{group.group_name}"
    _groups[key] += 1
    name = f"hf_decentral/stripes/{key}/{_groups[key]}"
    if tunnel.is_tunnelled():
        start_forwarding_devices()  # ahead of the job that waits for them
    return _connector.submit(connect_stripes, gloo, _get_store_client, name, _CONNECT_TIMEOUT)


@cache
def _get_store_client(stripe: int) -> TCPStore:
    return TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), timeout=_CONNECT_TIMEOUT)
