"""Find out whether another node's launcher has ended, which torch does not tell the workers that wait for it.

The launchers of ``accelerate launch`` and torchrun meet in a store on node 0 before they start any worker,
and stay connected to it. So a closed connection tells a node that has ended from one that is slow.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterable
from typing import Any

import psutil
from torch._C._distributed_c10d import Store

_CONNECT_SECONDS = 20.0
_CONNECTIONS_KEY = "hf_decentral/connections"


def has_first_launcher_ended() -> bool:
    """Return whether the store that node 0's launcher had opened is known to be closed."""
    if not _uses_launchers_store():  # else a slow worker 0 has yet to open it
        return False
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    try:
        socket.create_connection(address, _CONNECT_SECONDS).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)  # any other proves nothing
    return False


def declare_connections(store: Store) -> None:
    """Tell node 0 which connections to the store are this worker's, and so no launcher's."""
    if _uses_launchers_store():
        local = (item for item in _list_connections() if item.pid == os.getpid())
        ends = [
            _format_address(item.laddr) for item in local if item.raddr.port == int(os.environ["MASTER_PORT"])
        ]
        store.set(f"{_CONNECTIONS_KEY}/{os.environ['RANK']}", json.dumps(ends))


def has_another_launcher_failed(store: Store) -> bool:
    """Return whether fewer launchers are connected than have met. Only worker 0 can know that.

    Any connection that no worker has declared counts as a launcher's, so a proxy can only hide a failure.
    """
    if os.environ.get("RANK") != "0" or not _are_launchers_due_to_stay(store):
        return False
    declared = [_read_declared(store, rank) for rank in range(int(os.environ["WORLD_SIZE"]))]
    port = int(os.environ["MASTER_PORT"])
    clients = {_format_address(item.raddr) for item in _list_connections() if item.laddr.port == port}
    sees_store = not clients.isdisjoint(declared[0])  # a container may hide the launcher's sockets
    return sees_store and len(clients.difference(*declared)) < int(os.environ["GROUP_WORLD_SIZE"])


def _uses_launchers_store() -> bool:
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def _are_launchers_due_to_stay(store: Store) -> bool:
    """Return whether the launchers have met in this store, and none has finished or may be started again."""
    if not _uses_launchers_store() or os.environ.get("TORCHELASTIC_MAX_RESTARTS") != "0":
        return False
    # Only the static rendezvous writes these keys. Under any other, the launchers have a separate store.
    prefix = f"{os.environ.get('TORCHELASTIC_RUN_ID')}/torchelastic"
    has_finished = store.check([f"{prefix}/agent/terminal_state/num_members"])
    return store.check([f"{prefix}/role_info/0"]) and not has_finished


def _read_declared(store: Store, rank: int) -> Iterable[str]:
    key = f"{_CONNECTIONS_KEY}/{rank}"
    return json.loads(store.get(key)) if store.check([key]) else ()


def _list_connections() -> list[Any]:
    """Return this machine's open TCP connections; none if the system hides them."""
    try:
        return [item for item in psutil.net_connections("tcp") if item.status == psutil.CONN_ESTABLISHED]
    except (psutil.Error, OSError):
        return []


def _format_address(address: Any) -> str:
    """Return a connection's end in the same form on both sides, of which one may use IPv6 for IPv4."""
    return f"{address.ip.removeprefix('::ffff:')}:{address.port}"
