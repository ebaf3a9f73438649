"""Stand for the processes among which DDP averages gradients."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.sync.allreduce.reducer.join import NodeJoin
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.transport.groups import create_ring_group

if TYPE_CHECKING:
    from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce


class _Handler(Protocol):
    config: SyncConfig
    quantized_reducers: weakref.WeakKeyDictionary[nn.Module, QuantizedAllReduce]
    reduces_gradients: bool

    def gather(self, value: Any) -> list[Any]: ...


class DDPGroup:
    """The processes with which DDP averages this one's gradients: all, unless a node is one worker."""

    def __init__(self, handler: _Handler) -> None:
        self.handler = handler

    @property
    def is_used(self) -> bool:
        """Whether models are wrapped in DistributedDataParallel."""
        return self.handler.reduces_gradients

    def open_join(self) -> NodeJoin | None:
        """Return the object that lets a node's processes run unequal numbers of backward passes.

        Each training needs a new one. It is None unless a node is one worker. Collective.
        """
        return None

    def release(self) -> None:
        """Free a node's group, once the handler is closed and trains no further model. Collective."""

    def create_process_group(self, model: DistributedDataParallel) -> Any:
        """Return a new group of these processes, for a model's gradients. Collective."""
        return create_ring_group(model, self.handler.config.comm_timeout)

    def gather(self, value: Any) -> list[Any]:
        """Return a value of each of these processes. Collective among them."""
        return self.handler.gather(value)

    def set_averaged_parameters(self, module: nn.Module, params: Mapping[str, Tensor]) -> None:
        """Expect other parameters from the model inside a DDP wrapper, as after unfreezing. Collective."""
        for ddp_model, reducer in self.handler.quantized_reducers.items():
            if ddp_model.module is module:
                reducer.set_parameters(params)
