"""The process groups on which gossip runs."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from hf_decentral import network
from hf_decentral.transport.lost import describe_cause
from hf_decentral.transport.messages import gather
from hf_decentral.transport.parts import Parts, destroy_group, own_group

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

logger = logging.getLogger(__name__)
_CONNECT = timedelta(seconds=20)
# Why gloo cannot connect, by default group and network setup. A failed trial takes five times its deadline.
_problems: WeakKeyDictionary[Any, dict[tuple[Any, ...], str]] = WeakKeyDictionary()


@dataclass(frozen=True)
class Groups:
    """What a :class:`Processes` is given; it destroys the groups when it is released, except for ``shared``.

    An NCCL communicator takes GPU memory, so only the rounds get one, unless gloo cannot connect.

    Attributes:
        parts: which process belongs to which worker.
        rounds: all workers, for the rounds; None until a topology is prepared.
        calls: all workers, for blocking collectives. One that only some workers call must not match a round.
        inside: the processes of this worker; None if there is only one.
        among: returns a new group of some workers, or None on the others. Collective.
        shared: the script's own group of all workers, for the GPU tensors of blocking collectives; None if
            ``calls`` carries them.
    """

    parts: Parts
    rounds: Any
    calls: Any
    inside: Any
    among: Callable[[Sequence[int]], Any]
    shared: Any = None

    @classmethod
    def open(
        cls, parts: Parts, timeout: timedelta, mesh: DeviceMesh | None = None, *, rounds: bool = True
    ) -> Groups:
        """Return new groups of the default world. Collective.

        Args:
            mesh: the axis from which ``parts`` was made.
            rounds: False leaves that group out.
        """
        backend, everybody = with_gloo(), range(len(parts.workers))
        config, sharded = backend or dist.get_backend_config(), len(parts.ranks) > 1
        shared = None
        if "cpu:gloo" in config and "nccl" in config:
            shared = dist.group.WORLD if not sharded else None if mesh is None else mesh.get_group()
        small = backend if shared is None else "gloo"

        def among(workers: Sequence[int]) -> Any:
            return parts.group([workers], timeout, backend)

        inside = own_group(parts.workers, timeout, small) if sharded else None
        for_rounds = among(everybody) if rounds else None
        return cls(parts, for_rounds, parts.group([everybody], timeout, small), inside, among, shared)


def with_gloo() -> str | None:
    """Return the default backend plus gloo for CPU tensors; None if that is needless or fails. Collective.

    Over gloo, small messages neither stall the GPU nor need an NCCL communicator. It also carries parameters
    that are offloaded to the CPU.
    """
    config = dist.get_backend_config()
    if "cpu:" in config or not dist.is_gloo_available():
        return None
    # Also a barrier: the trial's short deadline starts when all are here.
    own = os.environ.get("GLOO_SOCKET_IFNAME"), network.gloo_binds_loopback(), tuple(network.list_addresses())
    setups = tuple(gather(own))
    known = _problems.setdefault(dist.group.WORLD, {})
    if setups not in known:
        isolated = {addresses for _, loopback, addresses in setups if loopback}
        known[setups] = "several hosts listen on loopback" if len(isolated) > 1 else _try_gloo()
        if known[setups] and dist.get_rank() == 0:
            logger.warning(
                "gloo cannot connect the workers (%s), so small messages go over %s and stall the GPU. Set "
                "GLOO_SOCKET_IFNAME to the network interface on every host.",
                known[setups],
                config,
            )
    return None if known[setups] else f"cpu:gloo,{config}"


def _try_gloo() -> str:
    """Return why gloo cannot connect all processes, or nothing. Collective."""
    trial, problem = None, ""
    try:
        trial = dist.new_group(backend="gloo", timeout=_CONNECT)
    except RuntimeError as error:  # NCCL finds an interface by itself, gloo often does not
        problem = describe_cause(error)
    problems = gather(problem)
    destroy_group(trial)
    return next(filter(None, problems), "")
