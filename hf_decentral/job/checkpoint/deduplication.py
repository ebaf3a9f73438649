"""Leave out of a process's file what the checkpoint holds elsewhere."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from hf_decentral.job.checkpoint.edits import OPTIMIZER_FILES
from hf_decentral.job.checkpoint.folder import COMMON
from hf_decentral.job.checkpoint.shards import (
    compute_moments_checksum,
    make_reference,
    make_stock_reference,
    read_stock_moments,
    write_state,
)
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.parameters import find_nonzero_rows, is_dtensor
from hf_decentral.sync.transport.layout import ShardLayout

_BLOCK = 64  # elements of a residual that are left out together


def list_stream_states(process: State) -> list[State]:
    """Return the states of streamed gossip in a process's state."""
    states = (optimizer.get(STATE_KEY, {}).get("states") or () for optimizer in process.get("optimizers", ()))
    return [state for of_optimizer in states for state in of_optimizer if "values" in state]


# ---- the pinned blocks that a stream's tensors share ----


def narrow_stream_storages(state: State) -> None:
    """Give each tensor of a stream a storage of its own size, since ``torch.save`` writes whole storages."""
    for stream in list_stream_states(state):
        stream.update(tree_map_only(Tensor, _narrow_storage, stream))


def _narrow_storage(tensor: Tensor) -> Tensor:
    """Return a view of a host tensor whose storage covers only its elements. Nothing is copied."""
    if type(tensor) is not Tensor or not tensor.is_cpu or not tensor.is_contiguous():
        return tensor
    if not tensor.numel():
        return tensor.new_empty(tensor.shape)
    start = int(tensor.storage_offset()) * tensor.itemsize
    storage = tensor.untyped_storage()[start : start + tensor.nbytes]
    return tensor.new_empty(0).set_(storage, 0, tensor.shape, tensor.stride())


# ---- what all sharded nodes on a disk have alike ----


def write_common_state(state: State, handler: SyncHandler, folder: Path, rank: int) -> None:
    """Replace parts of ``state`` by references to a file that the first node writes."""
    entries: list[tuple[State, str]] = [(stream, "values") for stream in list_stream_states(state)]
    if not handler.replicas_differ:
        entries += [(optimizer, "state") for optimizer in state["optimizers"] if "state" in optimizer]
        for model in state["models"]:  # buffers are not sharded, and may differ
            entries += [(model, name) for name, x in model.items() if is_dtensor(x) or isinstance(x, dict)]
    layout = ShardLayout.from_mesh(handler.config.mesh)
    first = layout.ranks_by_worker[0][layout.shard]
    if entries and rank == first:
        write_state({"items": [parent[key] for parent, key in entries]}, folder / COMMON.format(first))
    for index, (parent, key) in enumerate(entries):
        parent[key] = make_reference(COMMON.format(first), index)


# ---- the first unsharded node's moments, which are also optimizer.pt ----


def drop_stock_moments(state: State, folder: Path) -> None:
    """Replace an optimizer's moments by a reference, if ``optimizer.pt`` has exactly those."""
    for optimizer in state["optimizers"]:
        if "state" not in optimizer:  # a wrapper's state_dict() may have a layout of its own
            continue
        reference = make_stock_reference(OPTIMIZER_FILES[0], compute_moments_checksum(optimizer["state"]))
        if read_stock_moments(reference, folder, mmap=True):
            optimizer["state"] = reference


# ---- residuals, which under DDP are zero outside a GPU's share of its node's ----


def pack_residual(flat: Tensor) -> Any:
    """Return a residual without its blocks of zeros, unless it has few."""
    if flat.dtype != torch.float32 or flat.dim() != 1 or len(flat) < _BLOCK**2:
        return flat
    missing = -len(flat) % _BLOCK
    padded = nn.functional.pad(flat, (0, missing)) if missing else flat.contiguous()
    blocks = padded.view(-1, _BLOCK)
    is_used = find_nonzero_rows(blocks)
    return flat if is_used.float().mean() > 0.9 else (len(flat), is_used, blocks[is_used])


def unpack_residual(saved: Any) -> Tensor:
    """Undo :func:`pack_residual`."""
    if isinstance(saved, Tensor):
        return saved
    from hf_decentral.sync.allreduce.residuals import make_zeros  # only quantized runs load it

    size, is_used, values = saved
    blocks = make_zeros(len(is_used) * _BLOCK, values.device).view(-1, _BLOCK)
    blocks[is_used] = values
    return blocks.view(-1)[:size]
