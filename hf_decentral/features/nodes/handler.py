"""Gossip between nodes: DDP averages the gradients inside each node, which is then one worker."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from hf_decentral.features.nodes.moments import is_elementwise
from hf_decentral.features.nodes.slices import DDPSlices
from hf_decentral.sync.allreduce.reducer.join import NodeJoin, announce_collective, close_latest_join
from hf_decentral.sync.allreduce.reducer.wrapper import name_feature_of_torch_reducer
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.reads.activity import activity
from hf_decentral.sync.handlers.base import CheckpointSupport, DDPGroup, SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.gossip import GossipHandler
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.sync.transport.groups import destroy_unused_groups
from hf_decentral.sync.transport.nodes import Node, NodeRanks, find_nodes
from hf_decentral.sync.transport.places import assign_host_numbers
from hf_decentral.sync.transport.processes import gather_from_all_processes
from hf_decentral.sync.transport.spare import open_transport_between_nodes
from hf_decentral.utils.log import warn_once


class NodeGossipHandler(GossipHandler):
    """Makes each node one worker, once the run has found nodes with several processes.

    Args:
        is_required: whether the user has asked for it. Otherwise the GPUs of a single node gossip.
    """

    may_average_gradients = True

    def __init__(self, config: SyncConfig, options: Callable[[], dict[str, Any]], is_required: bool) -> None:
        super().__init__(config, options)
        self._is_required = is_required
        self.checkpoints = _NodeCheckpointSupport(self)

    def predict_separate_workers(self) -> int:
        """Return :attr:`num_separate_workers`, also before the nodes are formed. Collective."""
        if self.state.machines.places or self.config.workers == 1:
            return self.num_separate_workers
        nodes = find_nodes(self.config.hosts or assign_host_numbers(self.gather(get_machine())))
        return len(nodes) if self._are_workers(nodes) else self.config.workers

    def _are_workers(self, nodes: NodeRanks) -> bool:
        return len(nodes) < self.config.workers and (len(nodes) > 1 or self._is_required)

    def group_node_processes_into_one_worker(self, model: nn.Module) -> None:
        """Make this process's node one worker, if the run and its first model allow it. Collective."""
        nodes = find_nodes(tuple(self.state.machines.hosts))
        if self.node is not None:
            self.state.nodes = nodes  # method=auto may have left gossip meanwhile
        if self.node is not None or not self._are_workers(nodes):
            return
        if not self._is_required and (obstacle := max(self.gather(_name_obstacle_to_ddp(model)))):
            warn_once(f"Each GPU is a worker, since DDP inside a node may fail on {obstacle}.")
            return
        self.node = Node(nodes, self.config.comm_timeout)
        self.ddp = _NodeGroup(self, self.node)
        self.state.nodes = nodes

    def gather(self, value: Any) -> list[Any]:
        """Gather a value from every process, once this node's backward passes are over. Collective."""
        if self.node is not None:
            activity.count_collective()
            with self.translate_errors():
                announce_collective("gather")
        return super().gather(value)

    def averages_gradients_of(self, module: nn.Module) -> bool:
        """Return whether this node has other processes. Alone, a process needs no memory for buckets."""
        return self.node is not None and len(self.node.ranks) > 1

    def _decentralize_optimizer(
        self, optimizer: Optimizer, model: nn.Module, options: dict[str, Any]
    ) -> None:
        if (node := self.node) is not None:
            # A loop may save optimizer.state_dict() on one process, so its moments stay whole.
            slices_moments = self.state.has_trainer and is_elementwise(optimizer)
            slices_moments &= len(node.all_ranks) > 1 and len(node.ranks) > 1
            DDPSlices(optimizer, node, self.messages.transport, slices_moments).attach(optimizer)
            # Not self.gather, which would meet an earlier model's node for its skipped steps.
            destroy_unused_groups(partial(gather_from_all_processes, self.messages.transport))
            transport = open_transport_between_nodes(
                node.all_ranks,
                self.config.comm_timeout,
                averages_weights=not is_stream(self.config.averaging),
            )
            options = options | {"transport": transport, "hosts": tuple(range(len(node.all_ranks)))}
        super()._decentralize_optimizer(optimizer, model, options)


class _NodeGroup(DDPGroup):
    """The processes of this node, among which DDP averages gradients."""

    def __init__(self, handler: SyncHandler, node: Node) -> None:
        super().__init__(handler)
        self._node = node
        # Weak, since the latest join outlives its training and must not keep the model in memory.
        weak_handler = weakref.proxy(handler)
        self._list_clipping_states = lambda: [handle.recent_steps for handle in weak_handler.handles]

    @property
    def is_used(self) -> bool:
        return True

    def open_join(self) -> NodeJoin:
        return NodeJoin(self._node, self._list_clipping_states)

    def release(self) -> None:
        close_latest_join()
        self._node.release()

    def create_process_group(self, model: DistributedDataParallel) -> Any:
        return self._node.create_group(model)

    def gather(self, value: Any) -> list[Any]:
        return self._node.gather(value)


class _NodeCheckpointSupport(CheckpointSupport):
    @contextmanager
    def gather_moments(self) -> Iterator[None]:
        """Return a context in which each node's first process has whole optimizer states. Collective."""
        with ExitStack() as stack:
            for handle in self.handler.handles:
                if isinstance(handle.slices, DDPSlices) and handle.slices.moments is not None:
                    stack.enter_context(handle.slices.moments.gather())
            yield


def _name_obstacle_to_ddp(model: nn.Module) -> str:
    """Return what a model has that gossip supports, and DDP does not always; or an empty string."""
    if not any(p.requires_grad for p in model.parameters()):
        return "a first model that is frozen"
    return "lazy layers" if any(map(is_lazy, model.parameters())) else name_feature_of_torch_reducer(model)
