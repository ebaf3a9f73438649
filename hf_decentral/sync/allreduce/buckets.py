"""Read the sizes of a model's gradients, and size DistributedDataParallel's buckets to suit their chunks."""

from __future__ import annotations

from torch import nn
from torch.nn.parameter import is_lazy

from hf_decentral.sync.codecs.gradients.tiles import Shapes, choose_chunk_size
from hf_decentral.sync.replicas.parameters import get_full_shape, to_local


def suggest_bucket_mb(model: nn.Module) -> float:
    """Return a ``bucket_cap_mb`` for DDP that lets quantized gradients be sent early in the backward pass.

    The bucket size affects only how early gradients are sent, not their averaged values.
    """
    itemsize = max((p.itemsize for p in model.parameters() if p.requires_grad), default=4)
    return choose_chunk_size(count_trainable_elements(model)) / 4 * itemsize / 2**20  # a quarter of a chunk


def count_trainable_elements(model: nn.Module) -> int:
    """Return the number of gradient elements that this process holds."""
    return sum(to_local(p).numel() for p in model.parameters() if p.requires_grad)


def get_trainable_shapes(model: nn.Module) -> Shapes:
    """Return the whole shape of each trained parameter, also of one that is sharded."""
    return {
        name: get_full_shape(p) for name, p in model.named_parameters() if p.requires_grad and not is_lazy(p)
    }
