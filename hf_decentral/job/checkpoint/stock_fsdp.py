"""Refuse a stock checkpoint whose weights or moments sharded workers would miss."""

from __future__ import annotations

import re
from pathlib import Path

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.edits import FSDP_OPTIMIZER
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.job.checkpoint.workers import CheckpointablePlugin

_MODEL = "pytorch_model_fsdp"
_FULL, _SHARDED = "FULL_STATE_DICT", "SHARDED_STATE_DICT"


def check_stock_checkpoint(plugin: CheckpointablePlugin, folder: Path) -> None:
    """Raise a CheckpointError on all ranks unless FSDP2 can load all of a stock checkpoint. Collective."""
    kind = plugin.accelerator.state.fsdp_plugin.state_dict_type.name
    own = None if read_manifest(folder) else _find_obstacle(folder, kind)
    if obstacle := next(filter(None, plugin.handler.gather(own)), None):
        raise CheckpointError(*obstacle)


def _find_obstacle(folder: Path, kind: str) -> tuple[str, str, str] | None:
    """Return the three parts of the error for this disk's copy, if there is one."""
    has_shards = (folder / f"{_MODEL}_0").is_dir()
    saved = _SHARDED if has_shards else _FULL if (folder / f"{_MODEL}.bin").is_file() else ""
    expected, restart = "FSDP2 resumes only an optimizer that FSDP has saved", _describe_restart(folder)
    if any(folder.glob("*/*_model_states.pt")) or any(folder.glob("*/*_optim_states.pt")):
        return f"{folder} was saved by DeepSpeed", expected, f"resume with DeepSpeed; or {restart}"
    if not saved and any((folder / name).is_file() for name in ("optimizer.pt", FSDP_OPTIMIZER)):
        return (
            f"{folder} has no full or sharded state dict of FSDP",
            expected,
            f"resume as it was saved; or {restart}",
        )
    if saved and saved != kind:
        advice = f"write `fsdp_state_dict_type: {saved}` under fsdp_config"
        return f"{folder} was saved as {saved}", f"this job reads {kind}", advice
    if has_shards and (missing := _list_missing_shards(folder)):
        advice = "copy the folder's files from every node to every other"
        return f"{folder} lacks {missing[0]} on a node", "each node loads the whole model", advice
    return None


def _list_missing_shards(folder: Path) -> list[str]:
    missing = []
    for part in filter(Path.is_dir, (folder / f"{_MODEL}_0", folder / "optimizer_0")):
        index = part / ".metadata"  # searched without unpickling
        names = re.findall(rb"__\d+_\d+\.distcp", index.read_bytes()) if index.is_file() else [b".metadata"]
        missing += [f"{part.name}/{name}" for name in map(bytes.decode, names) if not (part / name).is_file()]
    return missing


def _describe_restart(folder: Path) -> str:
    """Return the way to start a new run from a checkpoint's weights."""
    way = f'`from_pretrained("{folder}")`'
    if (folder / "adapter_config.json").is_file():
        way = f'`PeftModel.from_pretrained(model, "{folder}", is_trainable=True)`'
    elif (folder / "zero_to_fp32.py").is_file() and not any(folder.glob("model*.safetensors")):
        way = f"`python {folder}/zero_to_fp32.py {folder} {folder} --safe_serialization` and then {way}"
    return f"start a new run from its weights, with {way}"
