"""Find out whether a device can take other passes than those for which the script was written."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from accelerate import Accelerator
from torch import nn

_RESERVE = 0.1  # of the peak, for fragmentation and longer rows
_EAGER_DEVICES = ("cpu", "cuda", "xpu")
_GRAPH_MODES = ("reduce-overhead", "max-autotune")
_GRAPH_OPTION = "triton.cudagraphs"


def has_memory_for_second_pass(device: torch.device, models: Sequence[nn.Module]) -> bool:
    """Return whether the peak so far leaves room for the gradients, which a second pass finds in memory."""
    if device.type == "cpu":
        return True
    backend = torch.get_device_module(device)
    if not hasattr(backend, "mem_get_info"):
        return False
    capacity = backend.mem_get_info(device)[0] + backend.memory_reserved(device)
    gradients = sum(p.nbytes for model in models for p in model.parameters() if p.requires_grad)
    return bool((1 + _RESERVE) * backend.max_memory_allocated(device) + gradients <= capacity)


def compiles_each_shape(accelerator: Accelerator, models: Sequence[nn.Module]) -> bool:
    """Return whether a pass of a new shape may be compiled, by ``torch.compile`` or by the device."""
    if accelerator.device.type not in _EAGER_DEVICES or accelerator.state.dynamo_plugin.backend != "NO":
        return True
    return bool(_list_compiled(models))


def uses_cuda_graphs(accelerator: Accelerator, models: Sequence[nn.Module]) -> bool:
    """Return whether a module is compiled to CUDA graphs, whose next pass overwrites the gradients."""
    if accelerator.device.type != "cuda":
        return False
    plugin = accelerator.state.dynamo_plugin
    has_option = plugin.mode in _GRAPH_MODES or (plugin.options or {}).get(_GRAPH_OPTION)
    if plugin.backend == "CUDAGRAPHS" or (plugin.backend == "INDUCTOR" and has_option):
        return True
    return any((part.get_compiler_config() or {}).get(_GRAPH_OPTION) for part in _list_compiled(models))


def _list_compiled(models: Sequence[nn.Module]) -> list[Any]:
    return [
        compiled
        for model in models
        for module in model.modules()
        for compiled in (module, getattr(module, "forward", None), module._compiled_call_impl)
        if compiled is not None and hasattr(compiled, "get_compiler_config")
    ]
