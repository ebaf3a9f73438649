"""Load what FSDP1 has saved into FSDP2, and refuse a stock checkpoint of which it would miss a part."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.checkpoint.state_dict_loader import load as load_shards

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.edits import FSDP_OPTIMIZER
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.job.checkpoint.snapshot import State, shard_like_dtensor
from hf_decentral.job.checkpoint.workers import CheckpointablePlugin
from hf_decentral.sync.replicas.parameters import is_dtensor

_MODEL = "pytorch_model_fsdp"
_FULL, _SHARDED = "FULL_STATE_DICT", "SHARDED_STATE_DICT"


def check_stock_checkpoint(plugin: CheckpointablePlugin, folder: Path) -> None:
    """Raise a CheckpointError on all ranks unless FSDP2 can load all of a stock checkpoint. Collective."""
    kind = plugin.accelerator.state.fsdp_plugin.state_dict_type.name
    own = None if read_manifest(folder) else _find_obstacle(folder, kind)
    if obstacle := next(filter(None, plugin.handler.gather(own)), None):
        given, expected, advice = obstacle
        raise CheckpointError(given, expected, advice)


def _find_obstacle(folder: Path, kind: str) -> tuple[str, str, str] | None:
    """Return the three parts of the error for this disk's copy, if there is one."""
    has_shards = (folder / f"{_MODEL}_0").is_dir()
    saved = _SHARDED if has_shards else _FULL if (folder / f"{_MODEL}.bin").is_file() else ""
    expected, restart = "FSDP2 resumes only an optimizer that FSDP has saved", describe_restart(folder)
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
    if saved and not _has_weights(folder, has_shards):
        advice = "start a new run; with some versions of PEFT, stock FSDP1 saves an empty adapter"
        return f"FSDP has written no weights to {folder}", "expected a model or an adapter", advice
    return None


def _has_weights(folder: Path, has_shards: bool) -> bool:
    if has_shards:
        return b".distcp" in (folder / f"{_MODEL}_0/.metadata").read_bytes()
    return bool(torch.load(folder / f"{_MODEL}.bin", "cpu", weights_only=True, mmap=True))


def check_saved_groups(plugin: CheckpointablePlugin, folder: Path) -> None:
    """Refuse a stock optimizer whose groups FSDP1 has merged, as one would lose its settings. Collective."""
    if not (optimizers := plugin.accelerator._optimizers):
        return
    is_reader = plugin.accelerator.is_main_process and not read_manifest(folder)
    saved = plugin.handler.gather(_read_group_sizes(folder) if is_reader else [])[0]
    sizes = [len(group["params"]) for group in optimizers[0].param_groups]
    if saved and list(map(bool, saved)) != list(map(bool, sizes)):
        raise CheckpointError(
            f"the optimizer in {folder} has groups of {saved} parameters, and this job's has {sizes}",
            "expected the same groups, which FSDP1 keeps only with fsdp_use_orig_params",
            describe_restart(folder),
        )


def _read_group_sizes(folder: Path) -> list[int]:
    if (index := folder / "optimizer_0/.metadata").is_file():
        count = len(set(re.findall(rb"param_groups\.(\d+)\.params", index.read_bytes())))
        names: State = {f"optimizer.param_groups.{number}.params": [] for number in range(count)}
        load_shards(names, checkpoint_id=index.parent, no_dist=True)
        return list(map(len, names.values()))
    if not (path := folder / FSDP_OPTIMIZER).is_file():
        return []
    return [
        len(group["params"])
        for group in torch.load(path, "cpu", weights_only=True, mmap=True)["param_groups"]
    ]


def _list_missing_shards(folder: Path) -> list[str]:
    missing = []
    for part in filter(Path.is_dir, (folder / f"{_MODEL}_0", folder / "optimizer_0")):
        index = part / ".metadata"  # searched without unpickling
        names = re.findall(rb"__\d+_\d+\.distcp", index.read_bytes()) if index.is_file() else [b".metadata"]
        missing += [f"{part.name}/{name}" for name in map(bytes.decode, names) if not (part / name).is_file()]
    return missing


def describe_restart(folder: Path) -> str:
    """Return the way to start a new run from a checkpoint's weights."""
    way = f'`from_pretrained("{folder}")`'
    if (folder / "adapter_config.json").is_file():
        way = f'`PeftModel.from_pretrained(model, "{folder}", is_trainable=True)`'
    elif (folder / "zero_to_fp32.py").is_file() and not any(folder.glob("model*.safetensors")):
        way = f"`python {folder}/zero_to_fp32.py {folder} {folder} --safe_serialization` and then {way}"
    elif (shards := folder / f"{_MODEL}_0").is_dir():
        way = f"`accelerate merge-weights {shards} {folder}`, the model's config.json there, and then {way}"
    elif (path := folder / f"{_MODEL}.bin").is_file() and not (folder / "config.json").is_file():
        way = f'`model.load_state_dict(torch.load("{path}"))`'
    return f"start a new run from its weights, with {way}"


def read_fsdp1_adapter(folder: Path, model: Any) -> State:
    """Return an adapter that FSDP1 has saved under PEFT's names, which FSDP2 would skip without a word."""
    path = folder / f"{_MODEL}.bin"
    if read_manifest(folder) or not path.is_file():
        return {}
    state: State = torch.load(path, "cpu", weights_only=True)
    has_own_names = state.keys() <= model.state_dict(keep_vars=True).keys()
    return {} if has_own_names or any(map(is_dtensor, state.values())) else state


def load_adapter(model: Any, state: State) -> None:
    """Load a whole adapter with PEFT's names into a sharded model."""
    from peft import set_peft_model_state_dict

    with model.register_load_state_dict_pre_hook(shard_loaded_weights):
        set_peft_model_state_dict(model, state, adapter_name=model.active_adapter)


def shard_loaded_weights(module: nn.Module, state: State, prefix: str, *_: Any) -> None:
    """Shard the whole tensors that a sharded model is about to load. It is a pre-hook of loading."""
    if not prefix:  # else a parent has done so
        own: State = module.state_dict(destination={})
        state.update({name: shard_like_dtensor(own.get(name), value) for name, value in state.items()})
