"""Check that an Accelerator, as it was launched, can do what the settings ask for."""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING, Any

import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from accelerate.utils import DDPCommunicationHookType

from hf_decentral.errors import LaunchError
from hf_decentral.utils.combinations import NOT_STOCK, make_refusal
from hf_decentral.utils.launched import GPU_VARIABLE
from hf_decentral.utils.log import warn_once

if TYPE_CHECKING:
    from hf_decentral.job.config.settings import Settings
    from hf_decentral.plugin.deepspeed.nodes import NodeGroups

logger = logging.getLogger(__name__)


def describe_gpu_oversubscription() -> str:
    """Describe the problem and its fix if this host has more processes than GPUs; else return ``""``."""
    processes, gpus = int(os.environ.get("LOCAL_WORLD_SIZE") or 1), torch.accelerator.device_count()
    if not 0 < gpus < processes or os.environ.get(GPU_VARIABLE):
        return ""
    total = gpus * max(int(os.environ.get("WORLD_SIZE") or 1) // processes, 1)
    return (
        f"this host runs {processes} processes but has {gpus} GPU{'s' * (gpus > 1)}. To train with one "
        f"process per GPU, use `accelerate launch --num_processes {total}` or "
        f"`torchrun --nproc-per-node {gpus}`."
    )


def warn_of_ineffective_settings(accelerator: Accelerator, topology: str | None) -> None:
    """Warn of settings that have no effect in this gossip run.

    Args:
        topology: the topology name that the user set, or None if the default applies.
    """
    if accelerator.num_processes == 1 and topology is not None:
        logger.warning(
            "there is one worker: topology %r has no other worker to average with. Without a GPU "
            "`accelerate launch --num_processes N` starts one process only; `ACCELERATE_USE_CPU=true "
            "torchrun --nproc-per-node N SCRIPT` starts N",
            topology,
        )
    hook = getattr(accelerator.ddp_handler, "comm_hook", DDPCommunicationHookType.NO)
    if hook != DDPCommunicationHookType.NO:
        logger.warning(
            "comm_hook=%s has no effect: it compresses gradients, and this run sends weights. To send fewer "
            "bytes, name another averaging, such as DecentralizedPlugin(averaging='bf16')",
            hook.value,
        )


def check_world_size(accelerator: Accelerator) -> None:
    """Check that Accelerate sees all the processes that the launcher started."""
    world = os.environ.get("WORLD_SIZE", "")
    if accelerator.num_processes == 1 and world.isdigit() and int(world) > 1:
        raise LaunchError(
            f"the launcher started {world} processes (WORLD_SIZE), but this Accelerator sees one process",
            f"one run with {world} workers; as it is, {world} separate trainings would run",
            "on a machine without accelerator make it Accelerator(cpu=True), or set ACCELERATE_USE_CPU=true "
            "in the environment before the script starts",
        )
    # Not an error: each process may have been given its own CUDA_VISIBLE_DEVICES.
    if accelerator.device.type != "cpu" and (shortage := describe_gpu_oversubscription()):
        warn_once(f"NCCL fails if processes share a GPU, and {shortage}")


def choose_zero_groups(deepspeed_plugin: Any, settings: Settings) -> None:
    """Keep ZeRO inside each node, if the run has DeepSpeed, and gossips or compresses. Collective then."""
    if deepspeed_plugin is not None:
        from hf_decentral.plugin.deepspeed.nodes import choose_groups

        choose_groups(deepspeed_plugin.deepspeed_config, settings)


def find_deepspeed_plugin() -> Any:
    """Return the ``DeepSpeedPlugin`` that Accelerate now uses, or None."""
    has_any = AcceleratorState._shared_state.get("deepspeed_plugins")
    return AcceleratorState().deepspeed_plugin if has_any else None


def find_zero_groups() -> NodeGroups | None:
    """Return the process groups of a DeepSpeed run whose nodes are workers; None in any other run."""
    if find_deepspeed_plugin() is None:
        return None
    from hf_decentral.plugin.deepspeed.nodes import get_node_groups

    return get_node_groups()


def keep_optimizer_under_deepspeed(name: str, is_built_by_script: bool = True) -> None:
    """Stop DeepSpeed from replacing the optimizer that ``--optim`` names, or warn that it will."""
    if (plugin := find_deepspeed_plugin()) is None:
        return
    from hf_decentral.plugin.deepspeed import config

    if find_zero_groups() and is_built_by_script:
        config.keep_optimizer(plugin.deepspeed_config, name)
    else:
        config.warn_if_optimizer_is_replaced(plugin.deepspeed_config, name)


def check_device_type_supported(accelerator: Accelerator) -> None:
    """Raise LaunchError if several workers use devices other than CPU or CUDA, where they would hang."""
    if accelerator.num_processes > 1 and accelerator.device.type not in ("cpu", "cuda"):
        raise make_refusal(NOT_STOCK, "other devices", f"the workers train on {accelerator.device.type!r}")
