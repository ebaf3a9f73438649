"""Name the machines of a run in messages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from hf_decentral.sync.transport.places import Place, get_hostname_and_node_rank
from hf_decentral.utils.launched import read_launch_info


def get_machine() -> Place:
    """Return this machine's name (the launcher's for it, or else the host name) and node rank."""
    info = read_launch_info()
    hostname, node_rank = get_hostname_and_node_rank()
    name = info.names[info.machine] if info.machine < len(info.names) else hostname
    return name, node_rank


def get_machine_names(machines: Sequence[Place]) -> list[str]:
    """Return a name for each rank's :func:`get_machine`; machines of one name get their node rank added."""
    names = [name for name, _ in set(machines)]
    return [name if names.count(name) == 1 else f"{name} (node {node})" for name, node in machines]


def describe_ranks_by_machine(ranks: Iterable[int], machines: Sequence[Place]) -> str:
    """Return a phrase such as "beta and worker 4 on gamma", where beta stands for all its ranks."""
    chosen = set(ranks)
    names = get_machine_names(machines)
    partial = {name for rank, name in enumerate(names) if rank not in chosen}
    parts = (f"worker {k} on {names[k]}" if names[k] in partial else names[k] for k in sorted(chosen))
    *first, last = dict.fromkeys(parts)
    return f"{', '.join(first)} and {last}" if first else last
