"""Tell a machine without GPUs from one whose GPUs torch cannot use, which must not train on CPUs instead."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from hf_decentral.errors import LaunchError

CPU_VARIABLES = "ACCELERATE_USE_CPU", "CUDA_VISIBLE_DEVICES"
_DEVICE_FILES = Path("/dev")
_PCI_DEVICES = Path("/sys/bus/pci/devices")
_NVIDIA = "0x10de"
_DISPLAY_CONTROLLER = "0x03"  # the PCI class of GPUs, also of those without a display


def are_cpus_requested(variables: Mapping[str, str]) -> bool:
    """Return whether an environment hides all GPUs, or tells Accelerate to use CPUs."""
    use_cpu, visible = (variables.get(name, "unset").lower() for name in CPU_VARIABLES)
    return use_cpu in ("1", "y", "yes", "t", "true", "on") or visible in ("", "-1")


def _has_nvidia_card() -> bool:
    """Return whether the PCI bus has an NVIDIA GPU, which it shows even without a driver."""
    for vendor in _PCI_DEVICES.glob("*/vendor"):
        kind = vendor.with_name("class").read_text("ascii")
        if vendor.read_text("ascii").startswith(_NVIDIA) and kind.startswith(_DISPLAY_CONTROLLER):
            return True
    return False


def check_gpus_are_usable() -> None:
    """Raise a LaunchError if torch cannot use this machine's NVIDIA GPUs, unless CPUs are requested."""
    import torch

    if torch.accelerator.is_available() or are_cpus_requested(os.environ):
        return
    has_driver = any(_DEVICE_FILES.glob("nvidia[0-9]*"))
    if not (has_driver or _has_nvidia_card()):
        return
    cause = "torch finds no device"
    try:
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except (RuntimeError, AssertionError) as error:  # a build without CUDA asserts
        cause = str(error).strip().partition("\n")[0].partition(". ")[0]
    if torch.version.cuda is None:
        cure = "install a CUDA build of torch"
    elif has_driver:
        cure = f"check CUDA_VISIBLE_DEVICES, and that nvidia-smi shows CUDA {torch.version.cuda} or later"
    else:
        cure = "install or load NVIDIA's driver, and give a container or a Slurm job its GPUs"
    raise LaunchError(
        f"this machine has an NVIDIA GPU, and torch {torch.__version__} cannot use it ({cause})",
        "expected a usable GPU, since the run would otherwise train on CPUs",
        f"{cure}; to train on CPUs, set CUDA_VISIBLE_DEVICES=-1",
    )
