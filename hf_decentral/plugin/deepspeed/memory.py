"""Say what a ZeRO job keeps in a node's memory, for the check that its model fits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from hf_decentral.plugin.deepspeed.config import is_optimizer_offloaded, resolve_aliases
from hf_decentral.plugin.node_memory import Footprint, Part
from hf_decentral.sync.replicas.parameters import get_full_shape

OFFLOAD_LINE = "offload_optimizer_device: cpu"
_SHARDED_BY_STAGE: tuple[Part, ...] = ("optimizer", "gradients", "weights")  # each stage adds one
_SUB_GROUP_SIZE = 10**9  # DeepSpeed's default


def compute_footprint(model: nn.Module, config: Mapping[str, Any], copies: int) -> Footprint:
    """Return a model's memory needs under a DeepSpeed config.

    ``copies`` is how many values the optimizer and gossip keep for each trainable parameter.
    """
    config = resolve_aliases(dict(config))
    zero = config.get("zero_optimization", {})
    sharded = _SHARDED_BY_STAGE[: zero.get("stage", 0)]
    offloads: dict[Part, str] = {
        "optimizer": "offload_optimizer",
        "gradients": "offload_optimizer",
        "weights": "offload_param",
    }
    is_half = any(config.get(name, {}).get("enabled") for name in ("bf16", "fp16"))
    size = (torch.bfloat16 if is_half else torch.float32).itemsize
    counts = {p: get_full_shape(p).numel() for p in model.parameters()}
    at_once = zero.get("sub_group_size", _SUB_GROUP_SIZE) if "weights" in sharded else sum(counts.values())
    at_once = _SUB_GROUP_SIZE if at_once == "auto" else int(float(at_once))
    return Footprint(
        trained=sum(count for p, count in counts.items() if p.requires_grad),
        frozen_bytes=sum(count * min(size, p.itemsize) for p, count in counts.items() if not p.requires_grad),
        weight_bytes=size,
        master_bytes=torch.float32.itemsize,
        copies=copies,
        sharded=sharded,
        offloaded=[part for part in sharded if (zero.get(offloads[part]) or {}).get("device") == "cpu"],
        update_elements=at_once if is_half and not is_optimizer_offloaded(config) else 0,
    )
