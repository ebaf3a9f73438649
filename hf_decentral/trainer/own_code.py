"""Find the script's own callbacks and layers, which may keep state or read what a fast path changes."""

from __future__ import annotations

import torch
from torch import nn
from transformers import Trainer

from hf_decentral.job.balance.heads import STOCK, is_defined_in, is_method_defined_in

LIBRARIES = (*STOCK, "torch.", "accelerate.", "peft.", "trl.", "bitsandbytes.", "kernels.")


def find_custom_callback(trainer: Trainer, *events: str) -> str:
    """Return the first callback method for these events that no library defines, or an empty string."""
    for callback in trainer.callback_handler.callbacks:
        for event in events:
            if not is_method_defined_in(callback, event, LIBRARIES):
                return f"{type(callback).__name__}.{event}()"
    return ""


def join_models(trainer: Trainer) -> nn.Module:
    """Return one module that holds the trained model and any reference model."""
    models = trainer.model, getattr(trainer, "ref_model", None)
    return nn.ModuleList(model for model in models if isinstance(model, nn.Module))


def find_custom_layer(model: nn.Module) -> str:
    """Return the first ``forward`` or forward hook that no library defines, or an empty string."""
    for layer in model.modules():
        if isinstance(layer, torch.jit.ScriptModule):
            return "a TorchScript layer"
        # The package kernels marks a layer whose forward it has taken from the Hub. Those have no state.
        if "_kernel_repo" not in vars(layer) and not is_defined_in(layer.forward, LIBRARIES):
            return f"{type(layer).__name__}.forward()"
        hooks = *layer._forward_hooks.values(), *layer._forward_pre_hooks.values()
        if not all(is_defined_in(hook, LIBRARIES) for hook in hooks):
            return f"a hook of {type(layer).__name__}"
    return ""
