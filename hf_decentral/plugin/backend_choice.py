"""Find out which library holds a run's model, and choose its backend."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from accelerate import Accelerator
from accelerate.state import AcceleratorState
from torch import nn

from hf_decentral import features
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin import launch
from hf_decentral.plugin.backend import NodeBackend
from hf_decentral.plugin.ddp_backend import DDPBackend

UNSHARDED_TYPES = ("NO", "MULTI_CPU", "MULTI_GPU", "MULTI_XPU", "MULTI_NPU")


def choose_backend(
    accelerator: Accelerator,
    settings: Settings,
    check_agreement: Callable[[], None],
    models: Sequence[nn.Module] = (),
    output_dir: str | None = None,
) -> NodeBackend:
    """Return an Accelerator's backend, which shards only inside each node if the run needs that. Collective.

    Args:
        check_agreement: raises unless all processes have the same settings.
        models, output_dir: from which ``method=auto`` decides how to shard, if they are known.
    """
    is_sharded = (
        accelerator.distributed_type not in UNSHARDED_TYPES
        or accelerator.parallelism_config is not None
        or any(getattr(model, "is_distributed_loading_by_transformers", False) for model in models)
    )
    if is_sharded:
        return features.choose_sharded_backend(accelerator, settings, check_agreement, models, output_dir)

    backend = DDPBackend(accelerator)
    if settings.chooses_method and not launch.is_device_type_supported(accelerator):
        backend.obstacle = f"the device type {accelerator.device.type}"
    return backend


def find_deepspeed_plugin() -> Any:
    """Return the ``DeepSpeedPlugin`` that Accelerate now uses, or None."""
    has_plugins = AcceleratorState._shared_state.get("deepspeed_plugins")
    return AcceleratorState().deepspeed_plugin if has_plugins else None
