"""Let a language model use FlashAttention in pretraining, and copy its batches to the device."""

from __future__ import annotations

from typing import Any

import torch
from transformers import AttentionInterface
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


def copy_to_device(batch: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Return a batch on the device. From pinned memory, the copy need not wait for the queued kernels."""
    if device.type != "cuda":
        return batch.to(device)
    return batch.pin_memory().to(device, non_blocking=True)
