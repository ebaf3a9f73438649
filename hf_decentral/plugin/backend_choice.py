"""Find out which library holds a run's model, and choose its backend. An adapter is imported on demand."""

from __future__ import annotations

from collections.abc import Callable

import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import DistributedType

from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.backend import NodeBackend, needs_nodes
from hf_decentral.plugin.ddp_backend import DDPBackend
from hf_decentral.plugin.launch import choose_zero_groups, find_deepspeed_plugin, find_zero_groups

_UNSHARDED = ("NO", "MULTI_CPU", "MULTI_GPU", "MULTI_XPU", "MULTI_NPU")


def choose_backend(
    accelerator: Accelerator, settings: Settings, check_agreement: Callable[[], None]
) -> NodeBackend:
    """Return an Accelerator's backend, which shards only inside each node if the run needs that. Collective.

    Args:
        check_agreement: raises unless all processes have the same settings.
    """
    kind = accelerator.distributed_type
    if kind == DistributedType.FSDP:
        from hf_decentral.plugin.fsdp import backend, mesh

        needs_mesh = needs_nodes(settings) or (settings.look_ahead and not settings.lighthouse)
        if needs_mesh and mesh.is_flat(accelerator.parallelism_config) and dist.is_initialized():
            check_agreement()  # a node with other settings would build no mesh, or another
            mesh.shard_inside_nodes(accelerator, settings)
        return backend.FsdpBackend(accelerator)
    choose_zero_groups(find_deepspeed_plugin(), settings)
    if groups := find_zero_groups():
        from hf_decentral.plugin.deepspeed.backend import ZeroBackend

        return ZeroBackend(accelerator, groups)
    if kind not in _UNSHARDED:
        return NodeBackend(accelerator, kind.value)
    if accelerator.parallelism_config is not None:
        return NodeBackend(accelerator, "parallelism_config")
    return DDPBackend(accelerator)
