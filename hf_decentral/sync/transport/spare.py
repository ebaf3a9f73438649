"""The transport between nodes with unequal numbers of processes.

A process sends its slice of the weights to one partner on each other node. So a node has as many senders as
the smallest node has processes. Its further, *spare* processes send nothing. They run the same code on empty
slices, and get the results of the first sender's gathers, so that the whole node takes the same decisions.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.transport.exchange import PendingExchange
from hf_decentral.sync.transport.groups import TransportGroups, create_and_track_process_groups
from hf_decentral.sync.transport.layout import ShardLayout
from hf_decentral.sync.transport.nodes import NodeRanks
from hf_decentral.sync.transport.processes import ProcessTransport
from hf_decentral.sync.transport.wire import Send


class SpareTransport(ProcessTransport):
    """The transport of a spare process, whose tensors are empty."""

    def _connect_gossip_process_group(self, group: Any) -> None:
        self._groups[tuple(range(self.workers))] = group  # None, since this process is no member

    def start(self, request: Send, step: int, bucket: int = 0) -> PendingExchange:
        """Return an exchange that has nothing to wait for."""
        result = request.payload if request.into is None else request.into
        return PendingExchange(request.round, lambda: None, lambda: result)

    def _run_collective(self, collective: Callable[..., object], tensor: Tensor) -> None:
        pass


def open_transport_between_nodes(
    nodes: NodeRanks, comm_timeout: float, averages_weights: bool = True
) -> ProcessTransport:
    """Open a transport on which each node is a worker. Collective.

    Args:
        averages_weights: whether evaluations and saves take the mean of the nodes' full weights.
    """
    layout = ShardLayout.from_nodes(nodes)
    kind = ProcessTransport if dist.get_rank() in layout.ranks[layout.shard] else SpareTransport
    timeout = timedelta(seconds=comm_timeout)
    open_groups = partial(
        TransportGroups.open, layout, timeout, rounds=False, averages_weights=averages_weights
    )
    return create_and_track_process_groups(lambda: kind(comm_timeout, groups=open_groups()))
