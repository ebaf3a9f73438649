"""Workers of several processes: each holds a part of the model, as FSDP2 or tensor parallelism cut it, and
talks to those that hold the same part of the other workers."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from hf_decentral.errors import ParameterError
from hf_decentral.transport.messages import gather

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Parts:
    """Which process holds which part of which worker.

    Attributes:
        ranks: the processes that hold a part, in the order of their workers, for each part.
        part: the one of this process.
    """

    ranks: tuple[tuple[int, ...], ...]
    part: int

    @classmethod
    def along(cls, mesh: DeviceMesh | None) -> Parts:
        """The parts of workers that stand along an axis of a mesh; without one, each process is a worker.
        Collective.

        Raises:
            ParameterError: not one axis, or processes whose workers have different numbers of them.
        """
        if mesh is None:
            return cls((tuple(range(dist.get_world_size())),), 0)
        if mesh.ndim != 1:
            axes: tuple[Any, ...] = mesh.mesh_dim_names or tuple(range(mesh.ndim))
            raise ParameterError(
                f"mesh= has the axes {', '.join(map(repr, axes))}",
                "expected one axis, along which the workers stand",
                "name it, as in decentralize(optimizer, mesh=mesh['replicate'])",
            )
        own: tuple[int, ...] = tuple(sorted(mesh.mesh.tolist()))
        everybodys = [own] * dist.get_world_size()
        if _all_take_part(mesh):  # those whom the mesh leaves out would never come here
            everybodys = gather(own)
        ranks = tuple(sorted(set(everybodys)))
        everybody = sorted(rank for part in ranks for rank in part)
        if len(set(map(len, ranks))) > 1 or everybody != list(range(dist.get_world_size())):
            shown = "; ".join(", ".join(map(str, part)) for part in ranks)
            raise ParameterError(
                f"the processes that would average with each other are {shown}",
                f"expected workers with equally many of the {dist.get_world_size()} processes",
                "make one mesh of all processes, as init_device_mesh(device, (workers, devices), "
                "mesh_dim_names=('replicate', 'shard')), and pass mesh['replicate']",
            )
        if len(own) == 1 < len(ranks):
            logger.warning(
                "mesh= has one worker, of %d processes, which trains alone. For several workers, make it as "
                "init_device_mesh(device, (workers, devices), mesh_dim_names=('replicate', 'shard')).",
                len(ranks),
            )
        return cls(ranks, ranks.index(own))

    @property
    def workers(self) -> tuple[tuple[int, ...], ...]:
        """The processes of each worker."""
        return tuple(zip(*self.ranks, strict=True))

    def group(
        self, together: Iterable[Iterable[int]], timeout: timedelta | None, backend: str | None = None
    ) -> Any:
        """That of this process, of the process groups which each part has for several groups of workers; None
        where its worker is in none of them. Collective."""
        groups = [[part[worker] for worker in workers] for workers in together for part in self.ranks]
        return own_group(groups, timeout, backend)


def _all_take_part(mesh: DeviceMesh) -> bool:
    """False where an axis is that of a mesh which has not all processes."""
    whole = getattr(mesh, "_get_root_mesh", lambda: mesh)()
    return whole.ndim == 1 or whole.size() == dist.get_world_size()


def own_group(
    together: Sequence[Sequence[int]], timeout: timedelta | None, backend: str | None = None
) -> Any:
    """The group of this process, of several that all processes make; None where it is in none. Collective."""
    groups = [dist.new_group(list(ranks), timeout=timeout, backend=backend) for ranks in together]
    return next((group for group in groups if isinstance(group, dist.ProcessGroup)), None)


def destroy_group(group: Any) -> None:
    """Destroy a process group, unless it is None or gone. Gloo's threads end with its last reference."""
    if group is not None and dist.is_initialized():
        with suppress(ValueError):  # destroyed before, alone or with an earlier default group
            dist.destroy_process_group(group)
