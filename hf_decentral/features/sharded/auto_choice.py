"""Decide under ``method=auto`` whether a model is sharded inside each node, or the job stays the stock job.

That cannot change once the model is prepared, so it is decided without the time of a step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import torch.distributed as dist
from accelerate import Accelerator
from torch import nn

from hf_decentral.errors import DecentralizedError
from hf_decentral.job.checkpoint.directory import ACCELERATE_PREFIX, TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.folder import LAYOUT, read_manifest
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin import launch
from hf_decentral.plugin.sync_config import build_sync_config
from hf_decentral.sync.allreduce.reducer.wrapper import name_feature_of_torch_reducer
from hf_decentral.sync.handlers.state import CHANGED_LINK_RATIO, NEGLIGIBLE_SENDING_SECONDS
from hf_decentral.sync.replicas.parameters import get_full_shape
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.link_test import LinkBandwidth, measure_link_bandwidth, ring_all_reduce_mean_
from hf_decentral.sync.transport.nodes import find_nodes
from hf_decentral.sync.transport.processes import get_comm_device
from hf_decentral.utils.combinations import NOT_STOCK, make_refusal

# Bits per second from which sharding over all nodes is overlapped with compute. For GPUs it lies between
# 100 Gbit Ethernet and the InfiniBand for which FSDP and ZeRO were made.
_FAST_LINK = {"cuda": 150e9, "cpu": 1.5e9}

FindObstacle = Callable[[Accelerator, nn.ModuleList, list[int]], str]


def find_obstacle(
    accelerator: Accelerator,
    settings: Settings,
    models: Sequence[nn.Module],
    output_dir: str | None,
    ask_library: FindObstacle | None,
) -> tuple[str, LinkBandwidth | None]:
    """Return why a sharded job stays the stock job, or ``""``; and the link, if it was measured. Collective.

    Args:
        output_dir: where the job saves its checkpoints, if that is known.
        ask_library: raises or names what FSDP or ZeRO cannot do on nodes of some sizes. It is None under any
            other sharding.
    """
    processes = accelerator.num_processes
    nodes = find_nodes(build_sync_config(settings, processes).hosts) if processes > 1 else ((0,),)
    if len(nodes) == 1:
        return "a job on one machine", None
    model = nn.ModuleList(models)
    try:
        obstacle = _find_local_obstacle(accelerator, model, [len(ranks) for ranks in nodes], ask_library)
    except DecentralizedError as refusal:
        if not refusal.obstacle:
            raise
        obstacle = refusal.obstacle
    obstacles = messages.gather(obstacle)  # the nodes' memory and configs may differ
    if any(obstacles):
        return next(filter(None, obstacles)), None

    sizes = messages.gather(sum(get_full_shape(p).numel() * p.itemsize for p in model.parameters()))
    device = accelerator.device
    link = measure_link_bandwidth(ring_all_reduce_mean_, processes, max(sizes), get_comm_device(device))
    fast = min(_FAST_LINK[device.type], 8 * max(sizes) / NEGLIGIBLE_SENDING_SECONDS)
    checkpoint = _find_latest_checkpoint(output_dir)
    if checkpoint:  # a resumed job keeps its choice, unless the link is far on the other side
        was_inside_nodes = LAYOUT in read_manifest(checkpoint, any_version=True)
        fast *= CHANGED_LINK_RATIO if was_inside_nodes else 1 / CHANGED_LINK_RATIO
    is_fast = messages.gather(link.bits_per_second >= fast)[0]
    return "a fast link" if is_fast else "", link


def _find_local_obstacle(
    accelerator: Accelerator, model: nn.ModuleList, node_sizes: list[int], ask_library: FindObstacle | None
) -> str:
    """Raise what compression would refuse, or return what only ``auto`` avoids. It does not communicate."""
    launch.check_device_type_supported(accelerator)
    for part in model:
        launch.check_accelerate_prepares_model(part)
    if ask_library is None:
        raise make_refusal(NOT_STOCK, "sharding across all processes")
    obstacle = name_feature_of_torch_reducer(model) or ask_library(accelerator, model, node_sizes)
    if not (obstacle or model):
        return "a sharded model of unknown size (model_init, or attach() without the model)"
    return obstacle


def _find_latest_checkpoint(output_dir: str | None) -> Path | None:
    if output_dir is None or dist.get_rank() > 0:
        return None
    return CheckpointDir(output_dir, TRAINER_PREFIX).find_latest(CheckpointDir(output_dir, ACCELERATE_PREFIX))
