"""Choose the backend of a sharded job, and form its groups. A library's adapter is imported on demand."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import DistributedType, parse_flag_from_env
from torch import nn

from hf_decentral.features.sharded.auto_choice import find_obstacle
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.backend import NodeBackend, make_stock_settings, must_shard_inside_nodes
from hf_decentral.plugin.backend_choice import UNSHARDED_TYPES, find_deepspeed_plugin
from hf_decentral.plugin.ddp_backend import DDPBackend

if TYPE_CHECKING:
    from hf_decentral.features.sharded.deepspeed.nodes import NodeGroups


def choose_sharded_backend(
    accelerator: Accelerator,
    settings: Settings,
    check_agreement: Callable[[], None],
    models: Sequence[nn.Module],
    output_dir: str | None,
) -> NodeBackend:
    """Return the backend of a job whose library shards the model; see ``choose_backend``. Collective."""
    if not settings.chooses_method:
        return _make_backend(accelerator, settings, check_agreement)

    ask_library = None
    if accelerator.distributed_type == DistributedType.FSDP:
        from hf_decentral.features.sharded.fsdp.backend import find_fsdp_obstacle

        ask_library = find_fsdp_obstacle
    elif accelerator.distributed_type == DistributedType.DEEPSPEED and accelerator.parallelism_config is None:
        from hf_decentral.features.sharded.deepspeed.backend import find_zero_obstacle

        ask_library = find_zero_obstacle
    check_agreement()
    obstacle, link = find_obstacle(accelerator, settings, models, output_dir, ask_library)
    if obstacle:
        settings = make_stock_settings(settings)
    backend = _make_backend(accelerator, settings, lambda: None)
    backend.obstacle = obstacle
    backend.link = link
    return backend


def _make_backend(
    accelerator: Accelerator, settings: Settings, check_agreement: Callable[[], None]
) -> NodeBackend:
    distributed_type = accelerator.distributed_type
    if distributed_type == DistributedType.FSDP:
        from hf_decentral.features.sharded.fsdp import backend, mesh

        needs_mesh = must_shard_inside_nodes(settings) or (settings.look_ahead and not settings.lighthouse)
        if needs_mesh and mesh.is_flat(accelerator.parallelism_config) and dist.is_initialized():
            check_agreement()  # nodes with different settings would build different meshes
            mesh.shard_inside_nodes(accelerator, settings)
        return backend.FsdpBackend(accelerator)

    choose_zero_groups(find_deepspeed_plugin(), settings)
    groups = find_zero_groups()
    if groups:
        from hf_decentral.features.sharded.deepspeed.backend import ZeroBackend

        return ZeroBackend(accelerator, groups)

    if distributed_type not in UNSHARDED_TYPES:
        return NodeBackend(accelerator, distributed_type.value)
    if accelerator.parallelism_config is not None:
        return NodeBackend(accelerator, "parallelism_config")
    return DDPBackend(accelerator)


def check_nodes_before_model_loads(args: Any, settings: Settings) -> None:
    """Check the nodes before a Trainer's script loads its model, which ZeRO-3 shards at once. Collective."""
    if settings.chooses_method:
        return  # it loads as in the stock job, since the choice needs its size
    choose_zero_groups(getattr(args, "deepspeed_plugin", None), settings)
    state = getattr(args, "distributed_state", None)
    distributed_type = getattr(state, "distributed_type", None)
    if distributed_type != DistributedType.MULTI_GPU:
        return  # Accelerate ignores FSDP on CPUs, and on one GPU
    if not (args.fsdp or parse_flag_from_env("ACCELERATE_USE_FSDP")):
        return
    has_mesh = args.parallelism_config or parse_flag_from_env("ACCELERATE_USE_PARALLELISM_CONFIG")
    if must_shard_inside_nodes(settings) and not has_mesh:
        from hf_decentral.features.sharded.fsdp.mesh import check_launched_nodes

        check_launched_nodes(settings, args.world_size)


def choose_zero_groups(deepspeed_plugin: Any, settings: Settings) -> None:
    """Make ZeRO shard only inside each node, if a DeepSpeed run gossips or compresses. Collective."""
    if deepspeed_plugin is not None:
        from hf_decentral.features.sharded.deepspeed.nodes import choose_groups

        choose_groups(deepspeed_plugin.deepspeed_config, settings)


def find_zero_groups() -> NodeGroups | None:
    """Return the process groups of a DeepSpeed run whose nodes are workers; None in any other run."""
    if find_deepspeed_plugin() is None:
        return None
    from hf_decentral.features.sharded.deepspeed.nodes import get_node_groups

    return get_node_groups()


def keep_optimizer_under_deepspeed(name: str, is_built_by_script: bool = True) -> None:
    """Stop DeepSpeed from replacing the optimizer that ``--optim`` names, or warn that it will."""
    plugin = find_deepspeed_plugin()
    if plugin is None:
        return
    from hf_decentral.features.sharded.deepspeed import config

    if find_zero_groups() and is_built_by_script:
        config.keep_optimizer(plugin.deepspeed_config, name)
    else:
        config.warn_if_optimizer_is_replaced(plugin.deepspeed_config, name)
