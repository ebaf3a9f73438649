"""Turn a run's settings into those of its handler, and check that all workers were given the same."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from hf_decentral.job.config.hosts import assign_workers_to_hosts
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import GPUS
from hf_decentral.plugin.membership import Membership
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.averaging.rules import parse_per_parameter_rules
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.replicas.handshake import check_same_on_all_workers
from hf_decentral.sync.replicas.presence import check_all_workers_present
from hf_decentral.sync.transport.places import get_hostname_and_node_rank
from hf_decentral.utils.combinations import BETWEEN_NODES, make_refusal

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


def build_sync_config(
    settings: Settings, processes: int, workers: int | None = None, mesh: DeviceMesh | None = None
) -> SyncConfig:
    """Return a handler's settings. By default each process is a worker."""
    workers = workers or processes
    hosts = None
    if settings.hosts:
        hosts = assign_workers_to_hosts(settings.hosts, processes)
        hosts = hosts[:: processes // workers]  # each worker takes the host of its first process
    timeout = _resolve_comm_timeout(settings)
    return SyncConfig(
        workers, settings.averaging, hosts, timeout, settings.bucket_mb, mesh, settings.look_ahead
    )


def gossips_between_nodes(settings: Settings, has_topology_object: bool, config: SyncConfig) -> bool:
    """Return whether DDP is to make each node one worker. A sharding library does that by itself.

    Args:
        has_topology_object: whether the script gave a ``Topology``, which is built for its processes.

    Raises:
        SettingsError: the setting ``gossip_between`` asks for what this run cannot do.
    """
    if config.mesh is not None or config.workers == 1 or settings.gossip_between == GPUS:
        return False
    obstacles = {
        "a switch to All-Reduce": settings.strategy.switch_step is not None,
        "a cluster file": settings.cluster is not None or settings.write_cluster is not None,
        "averaging rules by name": bool(parse_per_parameter_rules(settings.averaging)[1]),
    }
    obstacle = next((name for name, applies in obstacles.items() if applies), None)
    if settings.gossip_between is None:
        if obstacle or has_topology_object:
            return False
        return settings.has_auto_topology or is_stream(settings.averaging)
    if obstacle:
        raise make_refusal(BETWEEN_NODES, obstacle)
    return True


def _resolve_comm_timeout(settings: Settings) -> float:
    """Return ``comm_timeout``, by default at least as long as DDP would wait in the script's own group."""
    drops_silent_hosts = Membership.from_settings(settings).can_change
    if settings.is_explicitly_set("comm_timeout") or drops_silent_hosts or not dist.is_initialized():
        return settings.comm_timeout
    return max(settings.comm_timeout, read_default_group_timeout())


def read_default_group_timeout() -> float:
    """Return the seconds that the script's process group waits, or 0 if its backend does not tell."""
    group = dist.distributed_c10d._get_default_group()
    timeouts = [0.0]
    for device in group._device_types:
        with suppress(AttributeError, RuntimeError):  # some backends, such as MPI, have no options
            timeouts.append(group._get_backend(device).options._timeout.total_seconds())
    return max(timeouts)


def check_workers_agree(
    config: SyncConfig,
    topology: str,
    gather: Callable[[Any], list[Any]],
    balance: str | None = None,
    same_batch: bool = False,
    gossip_between: str | None = None,
    method: str | None = None,
) -> None:
    """Raise a MismatchError on all workers unless they synchronize in the same way. Collective.

    On several hosts it also turns on the faster small collectives, which all workers must do at once.
    """
    check_all_workers_present()
    local_settings: dict[str, object] = {
        "the method": method,
        **config.list_shared_settings(topology),
        "the hosts": config.hosts,
        "the balance": balance,
        "same_batch": same_batch,
        "gossip_between": gossip_between,
    }
    # The message names this call, as the Trainer's messages do, to detect a worker that is in another call.
    message = ("the start of training", local_settings | {"host": get_hostname_and_node_rank()})
    calls, all_settings = zip(*gather(message), strict=True)
    check_same_on_all_workers("what to do next", calls)
    for subject in local_settings:
        check_same_on_all_workers(subject, [repr(settings[subject]) for settings in all_settings])

    machines = len({settings["host"] for settings in all_settings})
    if machines > 1:
        from hf_decentral.sync.transport.small_collectives import shorten_small_collectives

        shorten_small_collectives(machines)
