"""Find the nodes of a run, and connect the processes inside each."""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from itertools import groupby
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.groups import create_and_track_process_groups, get_backend_string_with_gloo
from hf_decentral.sync.transport.layout import create_groups_and_get_own, destroy_group
from hf_decentral.sync.transport.places import assign_host_numbers, get_hostname_and_node_rank
from hf_decentral.sync.transport.routes import get_staged_backend
from hf_decentral.topology.base import Hosts

NodeRanks = tuple[tuple[int, ...], ...]
"""The ranks of each node's processes."""


def find_nodes(hosts: Hosts = None) -> NodeRanks:
    """Return the ranks of each node. Ranks of a host that are not consecutive count as several nodes.

    Collective, unless ``hosts`` gives the host of each rank.
    """
    found = hosts or assign_host_numbers(messages.gather(get_hostname_and_node_rank()))
    return tuple(tuple(ranks) for _, ranks in groupby(range(len(found)), found.__getitem__))


def get_backend_inside_node() -> str | None:
    """Return the backend for a group inside a node, or None for the default one. Collective.

    GPUs use NCCL there, even if the messages between the nodes are staged.
    """
    return "cpu:gloo,cuda:nccl" if get_staged_backend() else get_backend_string_with_gloo()


class Node:
    """The processes of this node, which train as one worker. Creating one is collective.

    Attributes:
        all_ranks: the ranks of each node of the run.
        ranks: those of this node.
        local_rank: this process's index among them.
        group: their process group, which carries nothing between nodes.
    """

    def __init__(self, all_ranks: NodeRanks, comm_timeout: float) -> None:
        self.all_ranks = all_ranks
        self.ranks = next(ranks for ranks in all_ranks if dist.get_rank() in ranks)
        self.local_rank = self.ranks.index(dist.get_rank())
        self._timeout = timedelta(seconds=comm_timeout)
        self.group = self.create_group(owner=self)

    def create_group(self, owner: object) -> Any:
        """Return a new process group of this node, which lives as long as ``owner``. Collective."""
        create = partial(create_groups_and_get_own, self.all_ranks, self._timeout, get_backend_inside_node())
        return create_and_track_process_groups(create, owner)

    def release(self) -> None:
        """Destroy the node's group permanently. Collective."""
        destroy_group(self.group)
        self.group = None

    def gather(self, value: Any) -> list[Any]:
        """Return a value of each process of this node. Collective among them."""
        return messages.gather(value, self.group)

    def add_up(self, tensor: Tensor, device: torch.device) -> Tensor:
        """Return the sum of a tensor over this node's processes, which send it from ``device``."""
        total = tensor.to(device, copy=True, memory_format=torch.contiguous_format)
        dist.all_reduce(total, group=self.group)
        return total.to(tensor.device)
