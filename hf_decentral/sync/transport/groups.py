"""Create the process groups of gossip, and destroy the groups of trainings that are over.

torch keeps every group, with its threads and sockets, until it is destroyed. A finalizer cannot do that:
under NCCL it is collective, and each process collects garbage at another time.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist

from hf_decentral.sync.transport.forwarded_ports import is_tunnelled
from hf_decentral.sync.transport.layout import (
    ShardLayout,
    create_group,
    create_groups_and_get_own,
    destroy_group,
)
from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.sync.transport.lost import summarize_distributed_error
from hf_decentral.sync.transport.messages import gather
from hf_decentral.sync.transport.routes import (
    choose_route,
    count_messages_that_repay_gloo,
    get_distant_gloo_group,
    get_staged_backend,
)
from hf_decentral.utils import network

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.nn.parallel import DistributedDataParallel

logger = logging.getLogger(__name__)
_CONNECT_TIMEOUT = timedelta(seconds=20)
# Trials of gloo are cached by default group and network setup, since a failure takes five timeouts.
_gloo_connection_errors: WeakKeyDictionary[Any, dict[tuple[Any, ...], str]] = WeakKeyDictionary()
# Each entry has an owner and its process groups. The order is the same on every rank.
_owned: list[tuple[ref[Any], list[ref[Any]]]] = []


@dataclass(frozen=True)
class TransportGroups:
    """The process groups on which the multi-process transport (:class:`ProcessTransport`) communicates.
    Releasing the transport destroys all but ``shared``.

    An NCCL group takes GPU memory even while it is idle. So only ``rounds`` uses NCCL, and ``calls`` if it
    averages GPU tensors. The others use gloo if it can connect.

    Attributes:
        layout: which rank belongs to which worker.
        rounds: the group of all workers for gossip messages; None until a topology is prepared.
        calls: a second group of all workers, which keeps blocking collectives apart from gossip messages.
        shards: the group of the processes that share this worker's sharded model; None if it is unsharded.
        new_group: a collective function that creates a group of the given workers; non-members get None.
        shared: the script's own group of all workers, for the GPU tensors of blocking collectives; None if
            ``calls`` sends them.
        gathers: the channel for small gathers on ``calls``, if that has gloo.
        relay: the group of this worker's first and spare processes, if this is one of them; else None.
    """

    layout: ShardLayout
    rounds: Any
    calls: Any
    shards: Any
    new_group: Callable[[Sequence[int]], Any]
    shared: Any = None
    gathers: Channel | None = None
    relay: Any = None

    @classmethod
    def open(
        cls,
        layout: ShardLayout,
        timeout: timedelta,
        mesh: DeviceMesh | None = None,
        *,
        rounds: bool = True,
        averages_weights: bool = True,
    ) -> TransportGroups:
        """Create a transport's process groups over all ranks, and return them. Collective.

        Args:
            mesh: the device mesh axis that runs across the workers, from which ``layout`` was made.
            rounds: whether to create the group for gossip messages too.
            averages_weights: whether blocking collectives send full weights. If not, gloo is fast enough for
                their few GPU tensors.
        """
        backend = choose_staged_backend()
        if count_messages_that_repay_gloo(layout.ranks) == math.inf:
            backend = get_backend_string_with_gloo()
        all_workers = range(len(layout.ranks_by_worker))
        config = backend or dist.get_backend_config()
        is_sharded = len(layout.ranks) > 1 or bool(layout.spare)
        shared = None
        if "cpu:gloo" in config and "nccl" in config:
            if not is_sharded:
                shared = dist.group.WORLD
            elif mesh is not None:
                shared = mesh.get_group()
        cpu_backend = remove_nccl(backend)
        calls_backend = backend if shared is None and averages_weights else cpu_backend

        def new_group(workers: Sequence[int]) -> Any:
            return layout.new_group([workers], timeout, backend)

        shards = (
            create_groups_and_get_own(layout.ranks_by_worker, timeout, cpu_backend) if is_sharded else None
        )
        gossip_group = new_group(all_workers) if rounds else None
        calls = layout.new_group([all_workers], timeout, calls_backend)
        relay_members = [
            (first, *spare) for first, spare in zip(layout.ranks[0], layout.spare, strict=False) if spare
        ]
        relay = create_groups_and_get_own(relay_members, timeout, cpu_backend)
        link = None if calls is None else Link.open(calls, is_striped=False)
        return cls(
            layout, gossip_group, calls, shards, new_group, shared, Channel(link) if link else None, relay
        )


def choose_staged_backend() -> str | None:
    """Return the backend of staged groups if those may connect the machines, else None. Collective."""
    choose_route(lambda: "gloo" in (get_backend_string_with_gloo() or dist.get_backend_config()))
    return get_staged_backend()


def get_backend_string_with_gloo() -> str | None:
    """Return a backend string such as ``"cpu:gloo,cuda:nccl"``, which adds gloo to the default backend.
    Collective.

    Return None if the default backend already handles CPU tensors, or if gloo cannot connect.

    Over gloo, small messages neither stall the GPU nor need an NCCL communicator. It also sends parameters
    that are offloaded to the CPU.
    """
    config = dist.get_backend_config()
    if "cpu:" in config or not dist.is_gloo_available():
        return None
    # An ssh tunnel connects the hosts' loopback interfaces, so gloo needs no trial.
    if is_tunnelled():
        return f"cpu:gloo,{config}"

    local_setup = (
        os.environ.get("GLOO_SOCKET_IFNAME"),
        network.gloo_binds_loopback(),
        tuple(network.list_addresses()),
    )
    # This gather is also a barrier, so the trial's short timeout starts only when all ranks are here.
    setups = tuple(gather(local_setup))
    errors = _gloo_connection_errors.setdefault(dist.group.WORLD, {})
    if setups not in errors:
        loopback_hosts = {addresses for _, binds_loopback, addresses in setups if binds_loopback}
        if len(loopback_hosts) > 1:
            errors[setups] = "several hosts listen on loopback"
        else:
            errors[setups] = _find_gloo_connection_error()
        if errors[setups] and dist.get_rank() == 0:
            logger.warning(
                "gloo cannot connect the workers (%s), so small messages go over %s and stall the GPU. Set "
                "GLOO_SOCKET_IFNAME to the network interface on every host.",
                errors[setups],
                config,
            )
    return None if errors[setups] else f"cpu:gloo,{config}"


def remove_nccl(backend: str | None) -> str | None:
    """Return the backend for a group without GPU tensors: gloo alone, if ``backend`` has it beside NCCL.

    Args:
        backend: a backend string, or None for the default group's.
    """
    config = backend or dist.get_backend_config()
    return "gloo" if "cpu:gloo" in config and "nccl" in config else backend


def _find_gloo_connection_error() -> str:
    """Return why gloo cannot connect all processes, or an empty string if it can. Collective."""
    trial = None
    problem = ""
    try:
        trial = create_group(backend="gloo", timeout=_CONNECT_TIMEOUT)
    # Gloo often fails to find a network interface where NCCL finds one.
    except RuntimeError as error:
        problem = summarize_distributed_error(error)
    problems = gather(problem)
    destroy_group(trial)
    return next(filter(None, problems), "")


def create_and_track_process_groups[T](create_groups: Callable[[], T], owner: object = None) -> T:
    """Call ``create_groups`` and return its result, recording the process groups that it creates so that they
    can be destroyed once ``owner`` (by default the result) is garbage collected. Collective.
    """
    earlier_groups = set(dist.distributed_c10d._world.pg_map)
    result = create_groups()
    earlier_groups.add(get_distant_gloo_group())  # it serves every later training too
    groups = [ref(group) for group in dist.distributed_c10d._world.pg_map if group not in earlier_groups]
    _owned.append((ref(result if owner is None else owner), groups))
    return result


def create_ring_group(model: DistributedDataParallel, comm_timeout: float) -> Any:
    """Return a group of all workers that, unlike the default one, has ``comm_timeout``. Collective.

    It has the default group's backend at any distance, so it sums at the stock job's speed and to its bits.
    """
    timeout = timedelta(seconds=comm_timeout)
    create = partial(create_groups_and_get_own, [range(dist.get_world_size())], timeout)
    group = create_and_track_process_groups(create, owner=model)
    # A first call makes NCCL allocate its buffers now, rather than during the backward pass.
    if model.device_type == "cuda":
        dist.all_reduce(torch.zeros(1, device=model.device), group=group)
    return group


def destroy_unused_groups(gather: Callable[[Any], list[Any]]) -> None:
    """Destroy the tracked process groups whose owning object was garbage collected on every process.
    Collective.
    """
    unused = {index for index, (owner, _) in enumerate(_owned) if owner() is None}
    for index in sorted(set.intersection(*gather(unused)), reverse=True):
        for group in _owned.pop(index)[1]:
            destroy_group(group())
