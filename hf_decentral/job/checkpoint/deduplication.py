"""Leave out of a process's file what the checkpoint holds elsewhere."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from hf_decentral.job.checkpoint.folder import COMMON
from hf_decentral.job.checkpoint.shards import make_reference, write_state
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.sync.gossip.registry import STATE_KEY
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import is_dtensor, to_local
from hf_decentral.sync.transport.layout import ShardLayout
from hf_decentral.utils.shard_reads import read_local_state

_IN_MODEL_FILE = "in_model_file"  # in a stream's state: the checksums of the values that it leaves out
_BLOCK = 64  # elements of a residual that are left out together


def list_stream_states(process: State) -> list[State]:
    """Return the states of streamed gossip in a process's state."""
    states = (optimizer.get(STATE_KEY, {}).get("states") or () for optimizer in process.get("optimizers", ()))
    return [state for of_optimizer in states for state in of_optimizer if "values" in state]


# ---- what all sharded nodes on a disk have alike ----


def write_common_state(state: State, handler: SyncHandler, folder: Path, rank: int) -> None:
    """Replace parts of ``state`` by references to a file that the first node writes."""
    entries: list[tuple[State, str]] = [(stream, "values") for stream in list_stream_states(state)]
    if not handler.replicas_differ:
        entries += [(optimizer, "state") for optimizer in state["optimizers"]]
        for model in state["models"]:  # buffers are not sharded, and may differ
            entries += [(model, name) for name, x in model.items() if is_dtensor(x) or isinstance(x, dict)]
    layout = ShardLayout.from_mesh(handler.config.mesh)
    first = layout.ranks_by_worker[0][layout.shard]
    if entries and rank == first:
        write_state({"items": [parent[key] for parent, key in entries]}, folder / COMMON.format(first))
    for index, (parent, key) in enumerate(entries):
        parent[key] = make_reference(COMMON.format(first), index)


# ---- streamed gossip's shared model, which is also the model file ----


def index_weights(model: nn.Module) -> dict[int, Tensor]:
    """Return this process's shards of a model's trained weights, by their checksums."""
    params = (p for p in read_local_state(model, keep_vars=True).values() if isinstance(p, nn.Parameter))
    return {compute_tensor_checksum(p): to_local(p).detach() for p in params if p.requires_grad}


def drop_shared_model(state: State, saved: set[int]) -> None:
    """Keep only the shapes of the shared model's tensors whose checksums are among the model file's."""
    for stream in list_stream_states(state) if saved else ():
        sums = enumerate(map(compute_tensor_checksum, stream["values"]))
        dropped = stream[_IN_MODEL_FILE] = {k: checksum for k, checksum in sums if checksum in saved}
        stream["values"] = [z.to("meta") if k in dropped else z for k, z in enumerate(stream["values"])]


def restore_shared_model(state: State, models: list[nn.Module]) -> bool:
    """Undo :func:`drop_shared_model` once the model file is loaded; return False if that has changed."""
    for stream in list_stream_states(state):
        dropped, values = stream.pop(_IN_MODEL_FILE, {}), stream["values"]
        loaded = {key: x for model in models if dropped for key, x in index_weights(model).items()}
        for k, checksum in dropped.items():
            if checksum not in loaded:
                return False
            values[k] = loaded[checksum].to("cpu", copy=True).reshape(values[k].shape)
    return True


# ---- residuals, which under DDP are zero outside a GPU's share of its node's ----


def pack_residual(flat: Tensor) -> Any:
    """Return a residual without its blocks of zeros, unless it has few."""
    if flat.dtype != torch.float32 or flat.dim() != 1 or len(flat) < _BLOCK**2:
        return flat
    blocks = nn.functional.pad(flat, (0, -len(flat) % _BLOCK)).view(-1, _BLOCK)
    is_used = blocks.any(1)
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
