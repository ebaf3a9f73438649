"""Check compiled kernels against their twins in plain torch, before training relies on them."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from importlib.util import find_spec

import torch

from hf_decentral.errors import LaunchError
from hf_decentral.utils.log import print_notice_once_per_terminal, warn_once

TRITON_DEVICE_TYPES = ("cuda",)
KERNELS_VARIABLE = "HF_DECENTRAL_KERNELS"
INSTALL_COMPILER = "install a compiler and Python's headers, as with `apt install g++ python3-dev`"
# Triton and torch.compile build a Python module first. torch wraps the errors, so only their text is left.
_BUILD_ERROR = re.compile(r"Command .*'-shared'|find C(\+\+)? compiler|C\+\+ compiler found|Python\.h")


def are_kernels_enabled() -> bool:
    """Return False if the user has turned off all compiled kernels: Triton's and torch.compile's."""
    return os.environ.get(KERNELS_VARIABLE, "1").lower() not in ("0", "false", "no", "off")


def has_triton(device: torch.device) -> bool:
    """Return whether Triton is installed, allowed, and serves this kind of device."""
    return device.type in TRITON_DEVICE_TYPES and are_kernels_enabled() and find_spec("triton") is not None


def passes_check(
    matches_twin: Callable[[], bool], device: torch.device, failures: dict[torch.device, str], fallback: str
) -> bool:
    """Run a check that compiles some kernels and compares their results. Warn if it fails or raises.

    Args:
        failures: the reason for each device on which such kernels have failed. They are not tried again.
        fallback: what happens then, such as "Gradients are quantized without Triton".

    Raises:
        LaunchError: the check has left the GPU unusable.
    """
    if device in failures or not are_kernels_enabled():
        return False
    if device.type == "cuda":
        print_notice_once_per_terminal(
            "Compiling and checking GPU kernels, which can take a minute the first time. "
            f"{KERNELS_VARIABLE}=0 turns them off."
        )
    try:
        with torch.inference_mode(False), torch.no_grad(), torch.autocast(device.type, enabled=False):
            if matches_twin():
                return True
        failures[device] = "a compiled kernel disagrees with eager torch"
    except Exception as error:  # a missing or broken compiler fails in many ways
        failures[device] = _get_first_line(error)
        if _BUILD_ERROR.search(str(error)):
            failures[device] = f"a C module could not be built; {INSTALL_COMPILER}"
    if device.type == "cuda":
        _check_gpu_still_works(device)
    warn_once(f"{fallback}, which is slower: {failures[device]}")
    return False


def _check_gpu_still_works(device: torch.device) -> None:
    """Raise if plain torch cannot take over. After an illegal address, CUDA fails every call of a process."""
    try:
        torch.cuda.current_stream(device).synchronize()
    except RuntimeError as error:
        raise LaunchError(
            f"{device} failed while compiled kernels were checked ({_get_first_line(error)})",
            "this process cannot use the GPU any more, so plain torch cannot replace them",
            f"start again with {KERNELS_VARIABLE}=0, and report this error",
        ) from error


def _get_first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0]
