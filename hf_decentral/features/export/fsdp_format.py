"""Read and write Accelerate's full or sharded state dicts of FSDP, in one process."""

from __future__ import annotations

import math
import pickle
import shutil
import warnings
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_saver import save

from hf_decentral.job.checkpoint.folder import UnusableCheckpointError
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.stock_files import FSDP_MODEL
from hf_decentral.job.checkpoint.torch_files import load_on_cpu
from hf_decentral.optimizers.export_guard import is_placeholder

MODEL = "model"
OPTIMIZER = "optimizer"
_STEMS = {MODEL: FSDP_MODEL, OPTIMIZER: "optimizer"}


def get_paths(folder: Path, kind: str, number: int = 0) -> tuple[Path, Path]:
    """Return the file of a full state dict, and the folder of a sharded one."""
    numbered = f"{_STEMS[kind]}_{number}"
    return folder / f"{numbered if number else _STEMS[kind]}.bin", folder / numbered


def read_state_dict(folder: Path, kind: str, scratch: Path) -> State:
    """Return a Trainer's model or optimizer, or an empty dict. Shards are joined in ``scratch``."""
    full, sharded = get_paths(folder, kind)
    if not sharded.is_dir():
        return _read_full_state_dict(full) if full.is_file() and not is_placeholder(full) else {}
    _check_shards(sharded)
    with TemporaryDirectory(dir=scratch) as temporary:
        try:
            dcp_to_torch_save(sharded, joined := Path(temporary, "joined.pt"))
        except CheckpointException as error:
            raise UnusableCheckpointError(f"a file in {sharded.name} is damaged") from error
        state: State = torch.load(joined, "cpu", weights_only=True)[kind]
    return state


def _read_full_state_dict(path: Path) -> State:
    try:
        state: State = load_on_cpu(path)
    except (RuntimeError, OSError, EOFError, pickle.UnpicklingError) as error:
        raise UnusableCheckpointError(f"{path.name} is cut short or damaged") from error
    return state


def _check_shards(folder: Path) -> None:
    """Raise unless a sharded state dict is complete. torch would leave a missing shard uninitialized."""
    try:
        metadata = FileSystemReader(folder).read_metadata()
    except (OSError, EOFError, pickle.UnpicklingError) as error:
        raise UnusableCheckpointError(f"{folder.name}/.metadata is missing or damaged") from error
    for stored in metadata.storage_data.values():
        path = folder / stored.relative_path
        name = f"{folder.name}/{stored.relative_path}"
        if not path.is_file():
            raise UnusableCheckpointError(f"{name} is missing; {folder.name} needs the files of all nodes")
        if path.stat().st_size < stored.offset + stored.length:
            raise UnusableCheckpointError(f"{name} is cut short, at {path.stat().st_size} bytes")
    for name, tensor in metadata.state_dict_metadata.items():
        if isinstance(tensor, TensorStorageMetadata):
            found = sum(math.prod(chunk.sizes) for chunk in tensor.chunks)
            expected = math.prod(tensor.size)
            if found < expected:
                raise UnusableCheckpointError(
                    f"{folder.name} has {found} of the {expected} elements of {name}"
                )


def write_state_dict(state: State, folder: Path, kind: str, number: int, is_sharded: bool) -> None:
    """Write a model or an optimizer with full tensors by name. Any number of processes can load it."""
    full, sharded = get_paths(folder, kind, number)
    delete_state_dict(folder, kind, number)
    if not is_sharded:
        torch.save(state, full)
        return
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is")
        try:
            save({kind: state}, checkpoint_id=sharded, no_dist=True)
        except CheckpointException as error:
            raise error.failures[0][0] from None


def delete_state_dict(folder: Path, kind: str, number: int = 0) -> None:
    """Delete both forms."""
    full, sharded = get_paths(folder, kind, number)
    full.unlink(missing_ok=True)
    shutil.rmtree(sharded, ignore_errors=True)
