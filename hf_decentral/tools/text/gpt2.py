"""Build a GPT-2 of transformers for fast pretraining, and copy its batches to the device."""

from __future__ import annotations

from types import MethodType
from typing import Any

import torch
from transformers import AttentionInterface, GPT2Config, GPT2LMHeadModel
from transformers.integrations.sdpa_attention import sdpa_attention_forward

_ATTENTION = "causal_without_mask"
_LOCAL_ATTENTION_SETTINGS = ("sliding_window", "attention_chunk_size")


def allow_flash_attention(model: Any) -> None:
    """Let a causal language model of transformers attend without a mask. Its batches must have no padding.

    Without a cache, or under ``torch.compile``, transformers gives SDPA a dense mask, which rules out
    FlashAttention. A model that needs its mask, as for a sliding window, is left as it is.
    """
    config = model.config
    has_local_attention = any(getattr(config, name, None) for name in _LOCAL_ATTENTION_SETTINGS)
    if config._attn_implementation != "sdpa" or not model.is_backend_compatible() or has_local_attention:
        return
    # For a name that has no mask function transformers builds no mask, and SDPA then applies `is_causal`.
    AttentionInterface.register(_ATTENTION, sdpa_attention_forward)
    model.set_attn_implementation(_ATTENTION)


def build_gpt2(*, bias: bool = True, **config: Any) -> GPT2LMHeadModel:
    """Return a randomly initialized GPT-2 that takes unpadded ``input_ids``, and returns only its loss.

    It is saved as an ordinary GPT-2, which ``from_pretrained`` loads.

    Args:
        bias: whether the biases are trained.
        config: the arguments of ``GPT2Config``.
    """
    model = GPT2LMHeadModel(GPT2Config(**config | {"attn_implementation": "sdpa"}))
    allow_flash_attention(model)
    # A subclass would put its name into config.json.
    model.forward = MethodType(_compute_loss, model)
    model.loss_type = "ForCausalLM"  # what transformers falls back to, with a warning
    # GPT-2 in transformers cannot be built without biases. They begin at zero; frozen, they stay there:
    # the same function and the same updates as without them, and from_pretrained can load the model.
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(bias or not name.endswith(".bias"))
    return model


def _compute_loss(model: GPT2LMHeadModel, input_ids: torch.Tensor) -> torch.Tensor:
    """Return the mean loss of a batch.

    As outputs, the logits, keys and values would be stored, converted to float32, and given gradients of
    zeros by a compiled backward pass.
    """
    loss: torch.Tensor = GPT2LMHeadModel.forward(model, input_ids, labels=input_ids, use_cache=False).loss
    return loss


def copy_to_device(batch: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Return a batch on the device. From pinned memory, the copy need not wait for the queued kernels."""
    if device.type != "cuda":
        return batch.to(device)
    return batch.pin_memory().to(device, non_blocking=True)
