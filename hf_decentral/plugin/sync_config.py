"""Turn a run's settings into those of its handler, and check that all workers were given the same."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from hf_decentral.config.hosts import resolve_hosts_setting_for_training
from hf_decentral.config.settings import Settings
from hf_decentral.handlers.base import SyncConfig
from hf_decentral.transport.processes import get_hostname_and_node_rank
from hf_decentral.workers.handshake import check_same_on_all_workers

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


def build_sync_config(
    run: Settings, processes: int, workers: int | None = None, mesh: DeviceMesh | None = None
) -> SyncConfig:
    """Return a handler's settings. By default each process is a worker."""
    workers, hosts = workers or processes, resolve_hosts_setting_for_training(run.hosts, processes)
    hosts = hosts and hosts[:: processes // workers]
    return SyncConfig(workers, run.averaging, hosts, run.comm_timeout, run.bucket_mb, mesh, run.look_ahead)


def check_workers_agree(
    config: SyncConfig, topology: str, gather: Callable[[Any], list[Any]], balance: str | None = None
) -> None:
    """Raise a MismatchError on all workers unless they synchronize in the same way. Collective.

    Workers on several hosts then shorten their small collectives, which all must begin at the same call.
    """
    own = {**config.list_shared_settings(topology), "the hosts": config.hosts, "the balance": balance}
    message = "the start of training", own | {"host": get_hostname_and_node_rank()}
    calls, every = zip(*gather(message), strict=True)  # tagged like the Trainer's
    check_same_on_all_workers("what to do next", calls)
    for subject in own:
        check_same_on_all_workers(subject, [repr(settings[subject]) for settings in every])
    if len({settings["host"] for settings in every}) > 1:
        from hf_decentral.transport.small_collectives import shorten_small_collectives

        shorten_small_collectives()
