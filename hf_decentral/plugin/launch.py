"""Check that an Accelerator, as it was launched, can do what the settings ask for."""

from __future__ import annotations

import logging
import os

import torch
from accelerate import Accelerator
from accelerate.utils import DDPCommunicationHookType

from hf_decentral.errors import LaunchError
from hf_decentral.utils.combinations import NOT_STOCK, make_refusal
from hf_decentral.utils.launched import GPU_VARIABLE
from hf_decentral.utils.log import warn_once

logger = logging.getLogger(__name__)


def describe_gpu_oversubscription() -> str:
    """Describe the problem and its fix if this host has more processes than GPUs; else return ``""``."""
    processes = int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
    gpus = torch.accelerator.device_count()
    if not 0 < gpus < processes or os.environ.get(GPU_VARIABLE):
        return ""
    total = gpus * max(int(os.environ.get("WORLD_SIZE") or 1) // processes, 1)
    noun = "GPUs" if gpus > 1 else "GPU"
    return (
        f"this host runs {processes} processes but has {gpus} {noun}. To train with one "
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


def check_is_accelerator(candidate: object) -> None:
    """Raise a LaunchError unless ``attach`` was given an Accelerator."""
    if not isinstance(candidate, Accelerator):
        raise LaunchError(
            f"attach() was given a {type(candidate).__name__}",
            "expected an accelerate.Accelerator",
            "this plugin works with Accelerate only: make an Accelerator and call plugin.attach(accelerator)",
        )


def check_nothing_is_prepared(accelerator: Accelerator) -> None:
    """Raise a LaunchError if the Accelerator has already prepared a model or an optimizer."""
    num_prepared = len(accelerator._models) + len(accelerator._optimizers)
    if num_prepared:
        raise LaunchError(
            f"this Accelerator has prepared {num_prepared} models and optimizers already",
            "the plugin is attached before anything is prepared, since prepare() wraps models for All-Reduce",
            "call attach(accelerator) right after Accelerator(...)",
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
    if accelerator.device.type != "cpu":
        # Too few GPUs only get a warning, since each process may have its own CUDA_VISIBLE_DEVICES.
        shortage = describe_gpu_oversubscription()
        if shortage:
            warn_once(f"NCCL fails if processes share a GPU, and {shortage}")


def check_accelerate_prepares_model(model: object) -> None:
    """Raise a LaunchError if transformers distributes the model itself, which bypasses our hooks."""
    if getattr(model, "is_distributed_loading_by_transformers", False):
        raise make_refusal(NOT_STOCK, "distributed_config")


def is_device_type_supported(accelerator: Accelerator) -> bool:
    """Return whether gossip and compression can run on the Accelerator's devices."""
    return accelerator.num_processes == 1 or accelerator.device.type in ("cpu", "cuda")


def check_device_type_supported(accelerator: Accelerator) -> None:
    """Raise LaunchError if several workers use devices other than CPU or CUDA, where they would hang."""
    if not is_device_type_supported(accelerator):
        raise make_refusal(NOT_STOCK, "other devices", f"the workers train on {accelerator.device.type!r}")
