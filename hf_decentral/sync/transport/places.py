"""Tell which workers share a machine."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence

from hf_decentral.sync.transport.wire import Transport

# Set by torchrun (and so by `accelerate launch`) and by SLURM: the number of the launcher or node. Two
# launchers on one machine count as two hosts.
_NODE_VARIABLES = ("GROUP_RANK", "SLURM_NODEID")

Place = tuple[str, str]
"""A machine's host name, and the launcher's node rank."""


def get_hostname_and_node_rank() -> Place:
    """Return this process's host name and node rank."""
    node = next((os.environ[name] for name in _NODE_VARIABLES if name in os.environ), "")
    return socket.gethostname(), node


def assign_host_numbers(hostnames_and_node_ranks: Sequence[Place]) -> tuple[int, ...]:
    """Return each worker's host number, counted from 0, given each worker's ``(host name, node rank)``.

    Workers share a host if both the host name and the launcher's node rank agree.
    """
    numbers: dict[Place, int] = {}
    return tuple(numbers.setdefault(place, len(numbers)) for place in hostnames_and_node_ranks)


def find_host_of_each_worker(transport: Transport) -> tuple[int, ...] | None:
    """Return each worker's host number, or None if all workers are in one process. Collective."""
    if len(transport.local) == transport.workers:
        return None
    return assign_host_numbers(
        transport.gather(transport.gather_in_shard_group(get_hostname_and_node_rank())[0])
    )
