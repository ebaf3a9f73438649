"""Open listeners that the other machines reach through ssh's port forwards.

In a tunnelled run everything listens on 127.0.0.1, and the first machine's launcher forwards each port to the
same port on every other machine. The numbers must be equal, since gloo compares addresses to decide which
side connects. A worker asks through the launchers' store, before it gives its address to anybody.
"""

from __future__ import annotations

import os
import secrets
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import cache
from typing import Any

from torch._C._distributed_c10d import ProcessGroupGloo, TCPStore

from hf_decentral.errors import LaunchError
from hf_decentral.utils.launched import FORWARD_ATTEMPTS, FORWARD_REQUESTS, LaunchInfo, read_launch_info
from hf_decentral.utils.network import COMM_TIMEOUT, LOOPBACK, list_listening_ports

_device_lock = threading.Lock()


def is_tunnelled() -> bool:
    """Return whether this worker reaches the other machines through ssh."""
    return bool(read_launch_info().tunnel_port)


def open_forwarded[T](listen: Callable[[], tuple[T, int]], info: LaunchInfo | None = None) -> tuple[T, int]:
    """Return a listener and its port, once all machines can connect to that port on their own loopback.

    Args:
        listen: opens a listener at a free port of 127.0.0.1. It is called again if another machine uses
            that port.
        info: by default, that of this worker.
    """
    return _open_all_forwarded(listen, info or read_launch_info(), [0])[0]


def _open_all_forwarded[T](
    listen: Callable[[], tuple[T, int]], info: LaunchInfo, stripes: Sequence[int]
) -> list[tuple[T, int]]:
    """Return a forwarded listener for each of the given ssh connections, asking for all at once."""
    store: Any = TCPStore(LOOPBACK, info.tunnel_port, timeout=timedelta(seconds=COMM_TIMEOUT))
    tried: dict[int, list[tuple[T, int]]] = {stripe: [] for stripe in stripes}
    for _ in range(FORWARD_ATTEMPTS):
        for stripe in stripes:
            tried[stripe].append(listen())  # the earlier ones stay open, so that this gets another port
        requests = [f"{info.ssh_index} {tried[k][-1][1]} {secrets.token_hex(8)} {k}" for k in stripes]
        store.append(FORWARD_REQUESTS, "".join(f"{request}\n" for request in requests))
        answers = store.multi_get([f"{FORWARD_REQUESTS}/{request}" for request in requests])
        if not (stripes := [stripe for stripe, answer in zip(stripes, answers, strict=True) if answer]):
            return [listeners[-1] for listeners in tried.values()]
    problem = next(filter(None, answers)).decode(errors="replace")
    raise LaunchError(
        f"none of {FORWARD_ATTEMPTS} ports could be forwarded ({problem})",
        "expected an sshd that forwards any free port of 127.0.0.1",
        "remove PermitListen and PermitOpen from its sshd_config and from authorized_keys",
    )


def get_gloo_device() -> Any:
    """Return the forwarded gloo device that all process groups of this process share."""
    with _device_lock:
        return _open_forwarded_gloo_device(os.getpid())


def open_gloo_devices(stripes: Sequence[int]) -> list[Any]:
    """Return a new forwarded gloo device for each of the given ssh connections."""
    return [device for device, _ in _open_all_forwarded(_open_gloo_device, read_launch_info(), stripes)]


@cache
def _open_forwarded_gloo_device(pid: int) -> Any:  # a fork lacks the device's thread
    return open_forwarded(_open_gloo_device)[0]


def _open_gloo_device() -> tuple[Any, int]:
    # Gloo neither takes nor tells a port. Repeat if another thread has opened one at the same time.
    while True:
        before = list_listening_ports()
        device = ProcessGroupGloo.create_device(hostname=LOOPBACK)
        if len(opened := list_listening_ports() - before) == 1:
            return device, opened.pop()
        if not opened:
            raise LaunchError(
                "the port at which gloo listens is not listed in /proc/net/tcp",
                "ssh must know it to forward it",
                "use a container that shows its sockets, or a VPN and --no-tunnel",
            )
