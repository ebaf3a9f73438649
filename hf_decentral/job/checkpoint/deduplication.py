"""Leave out of a process's file what the checkpoint holds elsewhere."""

from __future__ import annotations

from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from hf_decentral.job.checkpoint.edits import OPTIMIZER_FILES, list_safetensors_weights
from hf_decentral.job.checkpoint.folder import COMMON
from hf_decentral.job.checkpoint.shards import (
    compute_moments_checksum,
    locate_referenced_file,
    make_reference,
    make_stock_reference,
    read_stock_moments,
    write_state,
)
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import find_nonzero_rows, is_dtensor, to_local
from hf_decentral.sync.transport.layout import ShardLayout
from hf_decentral.utils.shard_reads import read_local_state

# In a stream's state: for each value that it leaves out, a reference, or the checksum of a sharded weight.
_IN_MODEL_FILE = "in_model_file"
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


# ---- streamed gossip's shared model, which up to 0.8.0 was also the model file ----


def _index_weights(model: nn.Module) -> dict[int, Tensor]:
    """Return this process's shards of a model's trained weights, by their checksums."""
    params = (p for p in read_local_state(model, keep_vars=True).values() if isinstance(p, nn.Parameter))
    return {compute_tensor_checksum(p): to_local(p).detach() for p in params if p.requires_grad}


def restore_shared_model(state: State, folder: Path, models: list[nn.Module]) -> bool:
    """Put back the shared model once the model file is loaded; return False if that file has changed."""
    index_loaded = cache(lambda: {key: x for model in models for key, x in _index_weights(model).items()})
    index_loaded_rows = cache(partial(_index_rows, models))

    def find(source: State | int, shape: torch.Size) -> Tensor | None:
        if isinstance(source, int):
            return index_loaded().get(source)
        rows = _read_rows(source, folder)
        if rows is None:  # the models may have got the same weights from a file of another format
            rows = index_loaded_rows(*source["rows"], shape).get(source["checksum"])
        return rows

    for stream in list_stream_states(state):
        values = stream["values"]
        for k, source in stream.pop(_IN_MODEL_FILE, {}).items():
            found = find(source, values[k].shape)
            if found is None:
                return False
            values[k] = found.to("cpu", copy=True).reshape(values[k].shape)
    return True


def _index_rows(models: list[nn.Module], start: int, stop: int, shape: torch.Size) -> dict[int, Tensor]:
    """Return a range of rows of each unsharded parameter in which it has this shape, by their checksums."""
    params = (p for model in models for p in model.parameters() if type(p) is nn.Parameter and p.dim())
    candidates = (p.detach()[start:stop] for p in params)
    return {compute_tensor_checksum(rows): rows for rows in candidates if rows.shape == shape}


def _read_rows(source: State, folder: Path) -> Tensor | None:
    """Return the rows that a reference stands for; None if no model file has them any more."""
    # A script may have saved the same weights again, in other shards.
    for path in dict.fromkeys([locate_referenced_file(source, folder), *list_safetensors_weights(folder)]):
        with suppress(OSError, SafetensorError, IndexError), safe_open(path, "pt") as file:
            rows: Tensor = file.get_slice(source["tensor"])[slice(*source["rows"])]
            if compute_tensor_checksum(rows) == source["checksum"]:
                return rows
    return None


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
