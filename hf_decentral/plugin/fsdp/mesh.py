"""Give an FSDP job a device mesh with one replica on each node, and refuse nodes that cannot have one."""

from __future__ import annotations

import os
from collections.abc import Sequence

from accelerate import Accelerator, ParallelismConfig

from hf_decentral.errors import LaunchError
from hf_decentral.job.config.hosts import resolve_hosts_setting_for_training
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.fsdp.conversion import convert_to_fsdp2
from hf_decentral.sync.transport.nodes import find_nodes
from hf_decentral.utils.launched import read_launch_info


class NodeParallelism(ParallelismConfig):  # type: ignore[misc]
    """A mesh that was taken from the hosts, and not declared by the job."""


def shard_inside_nodes(accelerator: Accelerator, settings: Settings) -> None:
    """Make an Accelerator shard its models by FSDP2 inside each node. Collective.

    Raises:
        LaunchError: on every node, unless there are several with the same number of GPUs, at least two.
    """
    nodes = find_nodes(resolve_hosts_setting_for_training(settings.hosts, accelerator.num_processes))
    check_node_sizes([len(ranks) for ranks in nodes])
    if not accelerator.is_fsdp2:
        convert_to_fsdp2(accelerator)
    config = NodeParallelism(dp_replicate_size=len(nodes), dp_shard_size=len(nodes[0]))
    accelerator.state.parallelism_config = config
    accelerator.state.device_mesh = config.get_device_mesh(accelerator.device.type)


def check_launched_nodes(settings: Settings, processes: int) -> None:
    """Check the nodes' sizes without communicating, if the settings or the launcher's variables give them."""
    nodes, local = (int(os.environ.get(name) or 0) for name in ("GROUP_WORLD_SIZE", "LOCAL_WORLD_SIZE"))
    if hosts := resolve_hosts_setting_for_training(settings.hosts, processes):
        check_node_sizes([len(ranks) for ranks in find_nodes(hosts)])
    elif sum(sizes := read_launch_info().workers) == processes:
        check_node_sizes(sizes)
    elif nodes in (1, processes):
        check_node_sizes([processes // nodes] * nodes)
    elif nodes == 2 and 0 < local < processes:
        first = local if os.environ.get("GROUP_RANK") == "0" else processes - local
        check_node_sizes([first, processes - first])


def check_node_sizes(sizes: Sequence[int]) -> None:
    """Raise a LaunchError unless nodes with these numbers of processes can each be a sharded worker."""
    given, fewest = f"FSDP was started on nodes with {', '.join(map(str, sizes))} processes", min(sizes)
    if len(sizes) == 1:
        can_split = fewest >= 4 and fewest % 2 == 0
        raise LaunchError(
            f"FSDP shards one model over the {fewest} processes of a single node",
            "gossip and compression work between nodes, so they need at least two",
            "for stock FSDP, put `DECENTRAL_TOPOLOGY=allreduce DECENTRAL_AVERAGING=plain` before the command"
            + "; to try two workers on this node, `DECENTRAL_HOSTS=2`" * can_split,
        )
    if fewest == 1:
        raise LaunchError(
            given,
            "each node holds the whole model, and a node with one GPU has nothing to shard it over",
            "write `distributed_type: MULTI_GPU` in the launch file, and leave out fsdp_config and --fsdp",
        )
    if fewest != max(sizes):
        raise LaunchError(
            given,
            "expected the same number on each, since a GPU exchanges its shard with one GPU of another node",
            f"put `CUDA_VISIBLE_DEVICES={','.join(map(str, range(fewest)))}` before each node's command, and "
            f"give Accelerate `--num_processes {fewest * len(sizes)}`, or torchrun "
            f"`--nproc-per-node {fewest}`",
        )
