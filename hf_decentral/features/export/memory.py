"""Compare the memory that an export needs with what is free, before it starts."""

from __future__ import annotations

import math
from pathlib import Path

import psutil
from torch import Tensor
from torch.utils._pytree import tree_leaves

from hf_decentral.errors import CheckpointError
from hf_decentral.features.export.lagging_model import read_weights_file
from hf_decentral.job.checkpoint.edits import list_safetensors_weights
from hf_decentral.job.checkpoint.folder import SHARDS, read_manifest
from hf_decentral.job.checkpoint.mean_state import can_average
from hf_decentral.job.checkpoint.shards import SavedShard, read_state
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.workers import has_differing_replicas
from hf_decentral.sync.transport.pinned import read_free_host_memory
from hf_decentral.utils.log import warn_once

# Bytes per parameter, at most. The weights take a sum in float64 and a mean in float32. A full export holds
# two copies of the weights and two of the moments, from before and after their conversion.
_MODEL_BYTES = 12
_FULL_BYTES = 24


def check_memory(folder: Path, worker: State, model_only: bool) -> None:
    """Warn if an export may run out of memory, and refuse one that certainly would.

    Args:
        worker: the saved state of a worker's first process, or an empty dict.
    """
    free = read_free_host_memory()
    most = _count_parameters(folder, worker) * (_MODEL_BYTES if model_only else _FULL_BYTES)
    if most <= free:
        return
    advice = "export on a machine with more memory, or add swap"
    advice += "" if model_only else "; --model-only needs at most half as much"
    least = 0 if model_only else _count_copied_bytes(folder, worker)
    if least > (free_with_swap := free + psutil.swap_memory().free):
        raise CheckpointError(
            f"the export of {folder} needs {least / 1e9:.1f} to {most / 1e9:.1f} GB of memory",
            f"only {free_with_swap / 1e9:.1f} GB are free, including swap; nothing was written",
            advice,
        )
    warn_once(
        f"The export of {folder} may need up to {most / 1e9:.1f} GB of memory, and {free / 1e9:.1f} GB are "
        f"free. If it is killed, {advice}."
    )


def _count_parameters(folder: Path, worker: State) -> int:
    weights = worker.get("models") or [read_weights_file(path) for path in list_safetensors_weights(folder)]
    if shards := read_manifest(folder).get(SHARDS):  # saved after a machine failure
        weights = read_state(folder / shards[0], mmap=True)["weights"]
    return sum(math.prod(x.shape) for x in tree_leaves(weights) if isinstance(x, Tensor))


def _count_copied_bytes(folder: Path, worker: State) -> int:
    """Return the size of the moments that must be averaged or joined. Others are only memory-mapped."""
    moments = [
        value
        for optimizer in filter(can_average, worker.get("optimizers", ()))
        for entry in optimizer["state"].values()
        for key, value in entry.items()
        if key in ("exp_avg", "exp_avg_sq", "momentum_buffer")
    ]
    are_averaged = bool(moments) and has_differing_replicas(read_manifest(folder))
    return sum(
        math.prod(x.shape) * x.dtype.itemsize for x in moments if are_averaged or isinstance(x, SavedShard)
    )
