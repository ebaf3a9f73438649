"""Find the scales of bitsandbytes' weights, which are neither parameters nor buffers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn


def add_scales(tensors: Mapping[str, Tensor], model: nn.Module | None) -> dict[str, Tensor]:
    """Return these tensors of a model, and views of the scales of those in 4 or 8 bits."""
    layers: dict[int, Any] = {}
    for module in () if model is None else model.modules():
        if isinstance(module, nn.utils.parametrize.ParametrizationList):  # as for the experts of an MoE
            layers[id(module._parameters.get("original"))] = module[0]
        else:  # TorchScript's mapping has no get()
            layers[id(dict(module._parameters.items()).get("weight"))] = module
    return dict(tensors) | {
        f"{name}.{part}": scales
        for name, tensor in tensors.items()
        for part, scales in _find_scales(tensor, layers.get(id(tensor))).items()
    }


def _find_scales(weight: Tensor, layer: nn.Module | None) -> dict[str, Tensor]:
    """Return a weight's scales by name; as frozen parameters if a difference means another base model."""
    for holder in (weight, getattr(layer, "state", None)):  # the first forward pass moves them
        if isinstance(scales := getattr(holder, "SCB", None), Tensor) and not weight.is_floating_point():
            codes = getattr(holder, "CB", None)
            if codes is not None and codes.device == weight.device:
                weight.data = codes  # as forward does; after to(), the weight is a copy that it does not read
            return {"SCB": nn.Parameter(scales, requires_grad=False)}
    # Under FSDP only the layer has them.
    state: Any = getattr(weight, "quant_state", None) or getattr(layer, "quant_state", None)
    if not hasattr(state, "absmax"):
        return {}
    if state.nested:  # they depend on a mean, which machines round differently
        parts = [state.absmax, state.state2.absmax, state.offset]
    else:  # equally many, since an evaluation on a CPU may undo the nesting on one machine
        parts = [nn.Parameter(state.absmax, requires_grad=False), *[state.absmax.new_empty(0)] * 2]
    return dict(zip((f"{state.quant_type}_absmax", "nested_absmax", "offset"), parts, strict=True))
