"""Give an FSDP job a device mesh with one replica on each node, and refuse nodes that cannot have one."""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import timedelta
from functools import partial

from accelerate import Accelerator, ParallelismConfig

from hf_decentral.features.sharded.fsdp.conversion import convert_to_fsdp2
from hf_decentral.job.config.hosts import assign_workers_to_hosts
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.backend import INSIDE, check_node_sizes
from hf_decentral.plugin.sync_config import read_default_group_timeout
from hf_decentral.sync.transport.nodes import find_nodes
from hf_decentral.utils.launched import read_launch_info

check_sizes = partial(check_node_sizes, "FSDP", smallest=2)


class NodeParallelism(ParallelismConfig):  # type: ignore[misc]
    """A mesh that was taken from the hosts, and not declared by the job."""

    # The Trainer reads these of any mesh, but Accelerate 1.11 lacks them.
    sp_backend = None
    sp_size = 1


def is_flat(config: ParallelismConfig | None) -> bool:
    """Return whether a job declares no mesh, or one that only shards over all processes, as no mesh does."""
    return config is None or bool(config.dp_shard_size == config.total_size)


def shard_inside_nodes(accelerator: Accelerator, settings: Settings) -> None:
    """Make an Accelerator shard its models by FSDP2 inside each node. Collective.

    Raises:
        LaunchError: on every node, unless there are several with the same number of GPUs, at least two.
    """
    hosts = assign_workers_to_hosts(settings.hosts, accelerator.num_processes) if settings.hosts else None
    nodes = find_nodes(hosts)
    check_sizes([len(ranks) for ranks in nodes])
    if not accelerator.is_fsdp2:
        convert_to_fsdp2(accelerator)
    config = NodeParallelism(dp_replicate_size=len(nodes), dp_shard_size=len(nodes[0]))
    accelerator.state.parallelism_config = config
    mesh = accelerator.state.device_mesh = config.get_device_mesh(accelerator.device.type)
    # A mesh's groups get torch's default, but the stock job shards over the script's group.
    timeout = timedelta(seconds=max(settings.comm_timeout, read_default_group_timeout()))
    for name in (*mesh.mesh_dim_names, INSIDE, "dp", "dp_cp"):
        with suppress(RuntimeError):  # a backend whose timeout is fixed, such as MPI
            mesh[name].get_group().set_timeout(timeout)


def check_launched_nodes(settings: Settings, processes: int) -> None:
    """Check the nodes' sizes without communicating, if the settings or the launcher's variables give them."""
    nodes, local = (int(os.environ.get(name) or 0) for name in ("GROUP_WORLD_SIZE", "LOCAL_WORLD_SIZE"))
    if settings.hosts:
        hosts = assign_workers_to_hosts(settings.hosts, processes)
        check_sizes([len(ranks) for ranks in find_nodes(hosts)])
    elif sum(sizes := read_launch_info().workers) == processes:
        check_sizes(sizes)
    elif nodes in (1, processes):
        check_sizes([processes // nodes] * nodes)
    elif nodes == 2 and 0 < local < processes:
        first = local if os.environ.get("GROUP_RANK") == "0" else processes - local
        check_sizes([first, processes - first])
