"""Check compiled kernels against their twins in plain torch, before training relies on them."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec

import torch

from hf_decentral.utils.log import warn_once

TRITON_DEVICE_TYPES = ("cuda",)


def has_triton(device: torch.device) -> bool:
    """Return whether Triton is installed and serves this kind of device."""
    return device.type in TRITON_DEVICE_TYPES and find_spec("triton") is not None


def passes_check(
    matches_twin: Callable[[], bool], device: torch.device, failures: dict[torch.device, str], fallback: str
) -> bool:
    """Run a check that compiles some kernels and compares their results. Warn if it fails or raises.

    Args:
        failures: the reason for each device on which such kernels have failed. They are not tried again.
        fallback: what happens then, such as "Gradients are quantized without Triton".
    """
    if device in failures:
        return False
    try:
        with torch.inference_mode(False), torch.no_grad(), torch.autocast(device.type, enabled=False):
            if matches_twin():
                return True
        failures[device] = "a compiled kernel disagrees with eager torch"
    except Exception as error:  # a missing or broken compiler fails in many ways
        failures[device] = str(error).strip().partition("\n")[0]
    warn_once(f"{fallback}, which is slower: {failures[device]}")
    return False
