"""Refuse a loss that uses other workers' features under gossip, as a contrastive loss does for negatives.

Those come from other weights. The workers then learn to tell each other's features apart, which lowers the
training loss and spoils the model. Scripts also gather tensors for their metrics. So an All-Gather counts
only if it lies between two operations of the loss's graph, and the gathered batch's size first appears in
that graph after it, in a matrix product.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from enum import IntEnum
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.errors import SettingsError
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.listeners import add_backward_listener, find_nodes_in_graph
from hf_decentral.sync.transport.interception import gather_observers, wrap_process_group_methods
from hf_decentral.utils.log import warn_once

# Only so many backward passes after an All-Gather are checked, since walking a graph takes milliseconds.
_CHECKED_PASSES = 20
# Only the last All-Gathers before a backward pass are kept, since an evaluation may run thousands.
_KEPT_GATHERS = 16
# The autograd nodes that score pairs of samples. A cosine similarity ends in a sum.
_PRODUCTS = "MmBackward", "BmmBackward", "CdistBackward", "EuclideanDistBackward", "SumBackward"
_HARM = (
    "under gossip they come from different weights, so the model can end worse while the training loss looks "
    "better"
)
_ADVICE = (
    "use gradient compression, with --topology allreduce --averaging auto, or take only this worker's "
    "negatives, as with gather_across_devices=False"
)


class _Use(IntEnum):
    NONE = 0
    POSSIBLE = 1
    CERTAIN = 2


class _AllGatherRecord(NamedTuple):
    """One All-Gather of the script.

    Attributes:
        next_node: autograd's sequence number of the operation that follows it.
        samples: the number of gathered samples, from all workers together.
    """

    next_node: int
    samples: int

    def find_use(self, nodes: set[Any]) -> _Use:
        """Return whether the graph with these nodes uses the gathered samples."""
        if not any(node._sequence_nr() < self.next_node for node in nodes):
            return _Use.NONE
        # A parameter's node has no inputs, and the highest number.
        later = {node for node in nodes if node._sequence_nr() >= self.next_node and node.next_functions}
        inputs = {source for node in later for source, _ in node.next_functions if source} - later
        products = [node for node in later if node.name().startswith(_PRODUCTS)]
        # Two views of a batch, or its positives and hard negatives, are often concatenated.
        matching_sizes = _collect_sizes(products) & {self.samples, 2 * self.samples}
        if not matching_sizes:
            return _Use.NONE
        is_differentiable = any("AllGather" in node.name() for node in inputs | later)
        if is_differentiable or matching_sizes - _collect_sizes(inputs):
            return _Use.CERTAIN
        return _Use.POSSIBLE  # a layer has as many features as there are gathered samples


def _collect_sizes(nodes: Iterable[Any]) -> set[int]:
    """Return the sizes of all axes of these operations' results."""
    results = [result for node in nodes for result in node._input_metadata]
    return {size for result in results if not result.is_nested_tensor for size in result.shape}


class _AllGatherWatcher:
    """Records the script's All-Gathers, and looks for their results in the next loss's graph."""

    def __init__(self) -> None:
        self.handlers: WeakSet[SyncHandler] = WeakSet()
        self.passes_left = 0
        self._gathers: deque[_AllGatherRecord] = deque(maxlen=_KEPT_GATHERS)

    def record_gather(self, tensor: Tensor, group: dist.ProcessGroup) -> None:
        is_features = tensor.ndim > 1 and tensor.is_floating_point()
        if (
            self.passes_left
            and is_features
            and (self._is_any_handler_gossiping() or self._list_choosing_handlers())
            and group.size() == dist.get_world_size()
        ):
            self._gathers.append(
                _AllGatherRecord(torch._C._autograd._get_sequence_nr(), group.size() * len(tensor))
            )
            add_backward_listener(self)

    def watch_backward(self, losses: Sequence[Tensor]) -> AbstractContextManager[None]:
        if self._gathers:
            self.passes_left -= 1
            nodes = find_nodes_in_graph(losses)
            use = max(gather.find_use(nodes) for gather in self._gathers)
            self._gathers.clear()
            if use:
                self._keep_from_gossip(use)
        return nullcontext()

    def _keep_from_gossip(self, use: _Use) -> None:
        for handler in self._list_choosing_handlers():
            handler.state.gossip_obstacle = "a loss that may use the features of all workers"
        if not self._is_any_handler_gossiping():
            return
        if use is _Use.CERTAIN:
            raise SettingsError(
                "gossip was given to a loss that uses the features of all workers, as for in-batch negatives",
                _HARM,
                _ADVICE,
            )
        warn_once(f"The loss may use features that are gathered from all workers: {_HARM}. If so, {_ADVICE}.")

    def _list_choosing_handlers(self) -> list[SyncHandler]:
        return [own for own in self.handlers if own.state.began_under_auto and own.reduces_gradients]

    def _is_any_handler_gossiping(self) -> bool:
        for handler in self.handlers:
            if not all(map(handler.keeps_replicas_equal, handler.optimizers)):
                return True
        return False


def watch_for_gathered_loss(handler: SyncHandler) -> None:
    """Check the first losses that follow an All-Gather, while this handler's workers gossip or may yet."""
    if handler.config.workers > 1:
        watch = _install_all_gather_watcher()
        watch.handlers.add(handler)
        watch.passes_left = _CHECKED_PASSES


@cache
def _install_all_gather_watcher() -> _AllGatherWatcher:
    watch = _AllGatherWatcher()
    wrap_process_group_methods()
    gather_observers.append(watch.record_gather)
    return watch
