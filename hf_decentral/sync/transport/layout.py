"""Map ranks to workers and shards, and create process groups among the ranks that hold the same shard."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from hf_decentral.errors import ParameterError
from hf_decentral.sync.transport.messages import gather

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class ShardLayout:
    """Maps ranks to workers (model replicas) and model shards, where FSDP2 or tensor parallelism spreads each
    worker over several processes.

    Attributes:
        ranks: for each shard, the ranks that hold it, in the order of their workers.
        shard: the index of this process's shard; 0 for a spare process.
        spare: for each worker, the ranks that hold no shard (see ``spare.py``); empty if there are none.
    """

    ranks: tuple[tuple[int, ...], ...]
    shard: int
    spare: tuple[tuple[int, ...], ...] = ()

    @classmethod
    def from_nodes(cls, nodes: Sequence[tuple[int, ...]]) -> ShardLayout:
        """Return the layout with a worker for each node, and a shard for each process of the smallest."""
        ranks = tuple(zip(*nodes, strict=False))
        spare = tuple(node[len(ranks) :] for node in nodes)
        shard = next((k for k, holders in enumerate(ranks) if dist.get_rank() in holders), 0)
        return cls(ranks, shard, spare if any(spare) else ())

    @classmethod
    def from_mesh(cls, mesh: DeviceMesh | None) -> ShardLayout:
        """Return the layout of ranks for the device mesh axis that runs across the workers; with None, each
        process is a worker. Collective.

        Raises:
            ParameterError: the mesh has several axes, or its workers have different numbers of processes.
        """
        if mesh is None:
            return cls((tuple(range(dist.get_world_size())),), 0)
        if mesh.ndim != 1:
            axes: tuple[Any, ...] = mesh.mesh_dim_names or tuple(range(mesh.ndim))
            raise ParameterError(
                f"mesh= has the axes {', '.join(map(repr, axes))}",
                "expected one axis, which runs across the workers",
                "name it, as in decentralize(optimizer, mesh=mesh['replicate'])",
            )
        shard_ranks: tuple[int, ...] = tuple(sorted(mesh.mesh.tolist()))
        gathered = [shard_ranks] * dist.get_world_size()
        # The gather needs all ranks, and ranks outside the mesh would never join it.
        if _covers_all_ranks(mesh):
            gathered = gather(shard_ranks)

        ranks = tuple(sorted(set(gathered)))
        covered = sorted(rank for shard in ranks for rank in shard)
        if len(set(map(len, ranks))) > 1 or covered != list(range(dist.get_world_size())):
            shown = "; ".join(", ".join(map(str, shard)) for shard in ranks)
            raise ParameterError(
                f"the processes that would average with each other are {shown}",
                f"expected workers with equally many of the {dist.get_world_size()} processes",
                "make one mesh of all processes, as init_device_mesh(device, (workers, devices), "
                "mesh_dim_names=('replicate', 'shard')), and pass mesh['replicate']",
            )
        if len(shard_ranks) == 1 and len(ranks) > 1:
            logger.warning(
                "mesh= has one worker, of %d processes, which trains alone. For several workers, make it as "
                "init_device_mesh(device, (workers, devices), mesh_dim_names=('replicate', 'shard')).",
                len(ranks),
            )
        return cls(ranks, ranks.index(shard_ranks))

    @property
    def ranks_by_worker(self) -> tuple[tuple[int, ...], ...]:
        """For each worker (model replica), the ranks of the processes that hold its shards, or are spare."""
        holders = zip(*self.ranks, strict=True)
        return tuple(ranks + spare for ranks, spare in zip_longest(holders, self.spare, fillvalue=()))

    def new_group(
        self, members: Iterable[Iterable[int]], timeout: timedelta | None, backend: str | None = None
    ) -> Any:
        """Create a process group for each set of workers in ``members``, separately for each model shard;
        return the group that contains this rank, or None. Collective.
        """
        groups = [[shard[worker] for worker in workers] for workers in members for shard in self.ranks]
        return create_groups_and_get_own(groups, timeout, backend)


def _covers_all_ranks(mesh: DeviceMesh) -> bool:
    """Return whether the device mesh that ``mesh`` was sliced from contains all ranks; a mesh of one axis is
    assumed to.
    """
    root_mesh = getattr(mesh, "_get_root_mesh", lambda: mesh)()
    return root_mesh.ndim == 1 or root_mesh.size() == dist.get_world_size()


def create_group(
    ranks: Sequence[int] | None = None, timeout: timedelta | None = None, backend: str | None = None
) -> Any:
    """Return ``dist.new_group`` of some ranks, by default of all. Collective among all ranks."""
    world = dist.distributed_c10d._get_default_group()
    device = world.bound_device_id
    # After init_process_group(device_id=...), torch before 2.15 makes the ranks outside any new group split
    # NCCL's communicator. The members of a gloo group do not join in, so all would hang.
    if is_gloo_only(backend or dist.get_backend_config()):
        world.bound_device_id = None
    try:
        return dist.new_group(ranks, timeout=timeout, backend=backend)
    finally:
        world.bound_device_id = device


def is_gloo_only(backend: str) -> bool:
    """Return whether a backend string, such as ``"cpu:gloo,cuda:nccl"``, sends all tensors over gloo."""
    return all(entry.endswith("gloo") for entry in backend.split(","))


def create_groups_and_get_own(
    members: Sequence[Sequence[int]], timeout: timedelta | None, backend: str | None = None
) -> Any:
    """Create a process group for each list of ranks; return this rank's, or None. Collective."""
    groups = [create_group(list(ranks), timeout, backend) for ranks in members]
    own_group = next((group for group in groups if isinstance(group, dist.ProcessGroup)), None)

    if own_group is not None and "cpu:" in dist.get_backend_config(own_group):
        # gloo returns while other ranks still connect. If this rank then exits, they fail or hang.
        # dist.barrier() could choose the GPU, and so create an NCCL communicator.
        dist.all_reduce(torch.zeros(1, dtype=torch.int32, device="cpu"), group=own_group)
    return own_group


def destroy_group(group: Any) -> None:
    """Destroy a process group, unless it is None or gone. Gloo's threads end with its last reference."""
    if group is not None and dist.is_initialized():
        # The group may have been destroyed already, by itself or with an earlier default group.
        with suppress(ValueError):
            dist.destroy_process_group(group)
