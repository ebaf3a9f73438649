"""Warn of a loss that uses other workers' features under gossip, as a contrastive loss does for negatives.

Scripts also gather tensors for their metrics. So an All-Gather counts only if it lies between two operations
of the loss's graph, of which the later one has a dimension of the gathered batch's size.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.backward import add_backward_listener, find_nodes_in_graph
from hf_decentral.sync.transport.interception import gather_observers, wrap_process_group_methods
from hf_decentral.utils.log import warn_once

_CHECKED_PASSES = 20  # after an All-Gather; walking a large graph takes milliseconds
_KEPT_GATHERS = 16  # the last ones before a pass; an evaluation may run thousands


class _Gather(NamedTuple):
    next_node: int  # autograd's sequence number of the following operation
    samples: int  # of all workers

    def feeds(self, nodes: set[Any]) -> bool:
        """Return whether the graph with these nodes seems to use the gathered samples."""
        later = [node for node in nodes if node._sequence_nr() >= self.next_node]
        results = [result for node in later if node.next_functions for result in node._input_metadata]
        sizes = {size for result in results if not result.is_nested_tensor for size in result.shape}
        # Two views of a batch, or its positives and hard negatives, are often concatenated.
        return len(later) < len(nodes) and not sizes.isdisjoint((self.samples, 2 * self.samples))


class _GatherWatch:
    def __init__(self) -> None:
        self.handlers: WeakSet[SyncHandler] = WeakSet()
        self.passes_left = 0
        self._gathers: deque[_Gather] = deque(maxlen=_KEPT_GATHERS)

    def record_gather(self, tensor: Tensor, group: dist.ProcessGroup) -> None:
        is_features = tensor.ndim > 1 and tensor.is_floating_point()
        if self.passes_left and is_features and self._gossips() and group.size() == dist.get_world_size():
            self._gathers.append(_Gather(torch._C._autograd._get_sequence_nr(), group.size() * len(tensor)))
            add_backward_listener(self)

    def watch_backward(self, losses: Sequence[Tensor]) -> AbstractContextManager[None]:
        if self._gathers:
            self.passes_left -= 1
            nodes = find_nodes_in_graph(losses)
            if any(gather.feeds(nodes) for gather in self._gathers.copy()):
                self.passes_left = 0
                warn_once(
                    "The loss seems to use features that are gathered from all workers, as for in-batch "
                    "negatives. Under gossip these come from different weights, so the model can end worse "
                    "while the training loss looks better. Use gradient compression instead, with --topology "
                    "allreduce --averaging auto, or take only this worker's negatives."
                )
            self._gathers.clear()
        return nullcontext()

    def _gossips(self) -> bool:
        return not all(all(map(held.keeps_replicas_equal, held.optimizers)) for held in self.handlers)


def watch_for_gathered_loss(handler: SyncHandler) -> None:
    """Check the first losses that follow an All-Gather, while this handler's workers gossip."""
    if handler.config.workers > 1:
        watch = _install_watch()
        watch.handlers.add(handler)
        watch.passes_left = _CHECKED_PASSES


@cache
def _install_watch() -> _GatherWatch:
    watch = _GatherWatch()
    wrap_process_group_methods()
    gather_observers.append(watch.record_gather)
    return watch
