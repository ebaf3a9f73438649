"""Make a worker's weights and optimizer state ready for a checkpoint."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Protocol

from torch.optim import Optimizer

from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.replicas import replicas
from hf_decentral.sync.replicas.parameters import get_trainable_shards

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip


class _Handler(Protocol):
    config: SyncConfig
    optimizers: list[Optimizer]

    @property
    def handles(self) -> list[Gossip]: ...

    def gather(self, value: Any) -> list[Any]: ...

    def keeps_replicas_equal(self, optimizer: Optimizer) -> bool: ...

    def request_replica_check(self) -> None: ...


class CheckpointSupport:
    """Makes a worker's weights and optimizer state ready for a checkpoint, and checks them."""

    def __init__(self, handler: _Handler) -> None:
        self.handler = handler

    def gather_moments(self) -> AbstractContextManager[None]:
        """Return a context in which optimizer moments that a node has sliced are full again. Collective."""
        return nullcontext()

    def find_drifted_processes(self) -> list[int]:
        """Return the ranks whose weights have drifted from the first worker's under All-Reduce. Collective.

        It only detects drift, so that it is quick even after a stop signal. The next training step repairs
        the weights.
        """
        handler = self.handler
        optimizers = filter(handler.keeps_replicas_equal, handler.optimizers)
        params = (param for optimizer in optimizers for param in get_trainable_shards(optimizer))
        # Processes that hold the same shard share a mesh, so its lowest rank identifies the shard.
        mesh = handler.config.mesh
        shard_id = 0 if mesh is None else int(mesh.mesh.min())

        drifted_ranks = replicas.find_drifted_ranks(params, shard_id, handler.gather)
        if drifted_ranks:
            handler.request_replica_check()
        return drifted_ranks
