"""A Trainer whose workers shard their model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from accelerate.parallelism_config import ParallelismConfig
from torch import Tensor
from torch.distributed.tensor import DTensor

from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.sharding import take_processors_for_accelerators
from tests.trainer import runs


def build_model() -> torch.nn.Module:
    """Return a model with few distinct shapes, since DTensor is slow the first time it meets each.

    A process's half of the widest matrix is large enough to be quantized.
    """
    return runs.model(n_embd=32, n_inner=32, n_positions=32)


def trainer(
    folder: str, devices: int = 2, model: Callable[[], torch.nn.Module] = build_model, **changed: Any
) -> DecentralizedTrainer:
    """Two workers of two processes, or of one."""
    sharding = {
        "fsdp": True,
        "fsdp_config": {"transformer_layer_cls_to_wrap": ["GPT2Block"]},
        "parallelism_config": ParallelismConfig(dp_replicate_size=2, dp_shard_size=2),
    }
    layout = {"per_device_train_batch_size": 4} if devices == 1 else sharding
    settings = runs.settings(folder, **{"topology": "ring", **layout, **changed})
    args = DecentralizedTrainingArguments(**settings)
    assert args.device.type == "cpu"
    if devices > 1:
        take_processors_for_accelerators()
    return DecentralizedTrainer(model(), args, train_dataset=runs.Rows(), eval_dataset=runs.Rows(9))


def weights(model: torch.nn.Module) -> Tensor:
    parameters = (p.full_tensor() if isinstance(p, DTensor) else p for p in model.parameters())
    return torch.cat([p.detach().flatten() for p in parameters])
