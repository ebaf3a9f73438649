"""Save and load models whose library keeps ranges of the flattened parameters elsewhere, as ZeRO does.

In a file, such a range is a shard (see ``shards.py``) with ``"placements": [{"start": 96}]``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

State = dict[str, Any]
SHARD = "decentral_shard"
_START = "start"
ENGINE_KEY = "deepspeed_engine"
"""The key of DeepSpeed's counters, loss scale and schedule in an optimizer's saved state."""
FLAT_STATE_KEY = "deepspeed_flat_state"
"""The key of moments that cannot be split by parameter. They fit only the process that saved them."""


def encode_shard(values: Tensor, shape: Sequence[int], start: int) -> State:
    """Return the elements of a tensor from ``start`` on, as a file holds them."""
    return {SHARD: values, "shape": list(shape), "placements": [{_START: start}]}


def find_start(saved: Any) -> int | None:
    """Return where a loaded shard begins in its flattened tensor; None if it is no such range."""
    start: int | None = getattr(saved, "placements", [{}])[-1].get(_START)
    return start


def find_range(saved: Any, shape: Sequence[int], start: int, size: int) -> Tensor | None:
    """Return some elements of a whole tensor, or of an encoded or loaded shard; None if it lacks them."""
    if isinstance(saved, dict):
        values = saved[SHARD]
        saved_shape = saved["shape"]
        first = saved["placements"][-1][_START]
    else:
        values = getattr(saved, "local", saved)
        saved_shape = saved.shape
        first = find_start(saved) or 0
    found: Tensor = values.reshape(-1)[max(0, start - first) :][:size]
    fits = list(saved_shape) == list(shape) and len(found) == size and (first <= start or not size)
    return found if fits else None


def join_shards(shards: Sequence[Any]) -> Any:
    """Return the whole tensor if these loaded shards cover it, and otherwise the first shard."""
    if sum(shard.local.numel() for shard in shards) != shards[0].numel():
        return shards[0]
    return torch.cat([shard.local for shard in shards]).view(shards[0].shape)
