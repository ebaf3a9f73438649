"""Find the scales of bitsandbytes' weights, which are neither parameters nor buffers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn


def include_quantization_scales(tensors: Mapping[str, Tensor], model: nn.Module | None) -> dict[str, Tensor]:
    """Return these tensors of a model, and views of the scales of those in 4 or 8 bits."""
    layers = {} if model is None else _map_weight_ids_to_layers(model)
    result = dict(tensors)
    for name, tensor in tensors.items():
        for scale_name, scales in _find_scales(tensor, layers.get(id(tensor))).items():
            result[f"{name}.{scale_name}"] = scales
    return result


def _map_weight_ids_to_layers(model: nn.Module) -> dict[int, Any]:
    layers: dict[int, Any] = {}
    for module in model.modules():
        # The quantized experts of a mixture of experts are parametrized weights.
        if isinstance(module, nn.utils.parametrize.ParametrizationList):
            layers[id(module._parameters.get("original"))] = module[0]
        else:
            # The parameters are copied into a dict, since TorchScript's mapping has no get().
            layers[id(dict(module._parameters.items()).get("weight"))] = module
    return layers


def _find_scales(weight: Tensor, layer: nn.Module | None) -> dict[str, Tensor]:
    """Return a weight's scales by name; as frozen parameters if a difference means another base model."""
    # The first forward pass moves an 8-bit weight's scales to its layer's state.
    for holder in (weight, getattr(layer, "state", None)):
        scales = getattr(holder, "SCB", None)
        if isinstance(scales, Tensor) and not weight.is_floating_point():
            quantized_values = getattr(holder, "CB", None)
            if quantized_values is not None and quantized_values.device == weight.device:
                # After to(), the weight is a copy that forward() does not read, so tie them as it would.
                weight.data = quantized_values
            return {"SCB": nn.Parameter(scales, requires_grad=False)}

    # Under FSDP, only the layer has a 4-bit weight's scales.
    state: Any = getattr(weight, "quant_state", None) or getattr(layer, "quant_state", None)
    if not hasattr(state, "absmax"):
        return {}
    if state.nested:
        # Nested scales depend on a mean that machines round differently, so they may differ harmlessly.
        parts = [state.absmax, state.state2.absmax, state.offset]
    else:
        # Empty tensors keep the count equal, since an evaluation on a CPU may undo one machine's nesting.
        empty = state.absmax.new_empty(0)
        parts = [nn.Parameter(state.absmax, requires_grad=False), empty, empty]
    return dict(zip((f"{state.quant_type}_absmax", "nested_absmax", "offset"), parts, strict=True))
