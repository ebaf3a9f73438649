"""Choose between GPUs and CPUs, so that one launch command works on every machine."""

from __future__ import annotations

import os

import torch
from accelerate.utils import is_torch_xla_available, parse_flag_from_env

from hf_decentral.hook.launcher import find_launcher_config
from hf_decentral.job.config.launch_file import read_launch_file
from hf_decentral.plugin import launch
from hf_decentral.utils.gpus import check_gpus_are_usable
from hf_decentral.utils.log import warn_once


def should_use_cpu(backend: str | None = None) -> bool:
    """Return whether this process should train on the CPU: ``Accelerator(cpu=should_use_cpu())``.

    True if there is no GPU, or if ``ACCELERATE_USE_CPU`` or the launch file's ``use_cpu`` asks for it. Also
    true, with a warning, if a single-host run has more processes than GPUs, which NCCL would refuse;
    ``ACCELERATE_USE_CPU=false`` turns that fallback off.

    Args:
        backend: the process group's backend, if the script names one. With gloo, processes can share a GPU.

    Raises:
        LaunchError: the machine has NVIDIA GPUs that torch cannot use, and nothing asks for CPUs.
    """
    # The launch file is read here, since Accelerate forwards its use_cpu only to a single process.
    config = find_launcher_config()
    launch_file = {} if config is None else read_launch_file(config, "accelerate launch --config_file")
    is_requested = launch_file.get("use_cpu") is True or launch_file.get("distributed_type") == "MULTI_CPU"
    if not torch.accelerator.is_available():
        if is_torch_xla_available():
            return False
        if not is_requested:
            check_gpus_are_usable()
        return True
    if os.environ.get("ACCELERATE_USE_CPU"):
        return bool(parse_flag_from_env("ACCELERATE_USE_CPU"))
    if is_requested:
        return True

    shortage = "" if backend == "gloo" else launch.describe_gpu_oversubscription()
    # Only a run on one host falls back to CPUs, since several hosts could disagree on the backend.
    if shortage and os.environ.get("WORLD_SIZE") == os.environ.get("LOCAL_WORLD_SIZE"):
        warn_once(f"Training on CPUs: {shortage}")
        return True
    return False


def name_device(device: torch.device) -> str:
    """Return a device's name for messages, such as "NVIDIA H200" or "CPU"."""
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type.upper()


# Accelerate 1.11 calls a CPU worker's device "cpu:0", to which torch.load cannot map a checkpoint by itself.
try:
    torch.serialization.default_restore_location(torch.UntypedStorage(0), "cpu:0")  # type: ignore[no-untyped-call]
except RuntimeError:
    # The try block keeps this from running twice, since torch cannot sort two entries of one priority.
    torch.serialization.register_package(
        97, lambda storage: None, lambda storage, location: storage if location == "cpu:0" else None
    )
