"""Find out whether a GPU can take a second pass in a step, for which the script was not written."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from accelerate import Accelerator
from torch import nn

_RESERVE = 0.1  # of the peak, for fragmentation and longer rows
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


def uses_cuda_graphs(accelerator: Accelerator, models: Sequence[nn.Module]) -> bool:
    """Return whether a module is compiled to CUDA graphs, whose next pass overwrites the gradients."""
    if accelerator.device.type != "cuda":
        return False
    plugin = accelerator.state.dynamo_plugin
    has_option = plugin.mode in _GRAPH_MODES or (plugin.options or {}).get(_GRAPH_OPTION)
    if plugin.backend == "CUDAGRAPHS" or (plugin.backend == "INDUCTOR" and has_option):
        return True
    return any(
        (compiled.get_compiler_config() or {}).get(_GRAPH_OPTION)
        for model in models
        for module in model.modules()
        for compiled in (module, module.forward, module._compiled_call_impl)
        if compiled is not None and hasattr(compiled, "get_compiler_config")
    )
