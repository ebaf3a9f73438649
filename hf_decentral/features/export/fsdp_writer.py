"""Add to an export the files that the stock job reads under FSDP."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

from hf_decentral.features.export import fsdp_format
from hf_decentral.features.export.fsdp_format import MODEL, OPTIMIZER
from hf_decentral.features.export.lagging_model import WorkerMean, read_weights_file
from hf_decentral.features.export.sharded_export import (
    ADAPTER_FILE,
    PEFT_PREFIX,
    find_missing_weight,
    get_peft_name,
    list_trained,
    name_parameters,
    read_named_weights,
)
from hf_decentral.job.checkpoint.folder import LAYOUT, TRAINER_STATE, UnusableCheckpointError, read_manifest
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.state import get_weights_filename, save_weights
from hf_decentral.optimizers.export_guard import is_placeholder


def write_fsdp_files(folder: Path, staged: Path, optimizers: list[State], mean: WorkerMean) -> list[str]:
    """Add FSDP's files to the unsharded export of ``folder``, if FSDP saved it; return what to tell."""
    manifest = read_manifest(folder)
    is_trainer = (folder / TRAINER_STATE).is_file()
    layout = manifest.get(LAYOUT) or (_infer_fsdp_layout(folder, staged) if is_trainer else {})
    notes = []
    for number, model in enumerate(layout.get("models", ())):
        if is_trainer and "optimizer" not in model:  # a reference model, which the Trainer does not save
            continue
        read = partial(read_named_weights, number=number, keys=model["keys"], is_trainer=is_trainer)
        exact = mean.read_exact_weights(number if LAYOUT in manifest else -1, partial(read, folder))
        weights = read(staged) | exact
        if missing := find_missing_weight(model, weights):
            return [f"Stock FSDP cannot resume from it, since its model file lacks {missing}."]
        is_sharded = layout["is_sharded"]
        if list_trained(model):
            optimizer = name_parameters(optimizers[model["optimizer"]], model, weights)
            if layout.get("merges_groups"):
                _merge_groups(optimizer)
            fsdp_format.write_state_dict(optimizer, staged, OPTIMIZER, model["optimizer"], is_sharded)
        if is_trainer and (staged / ADAPTER_FILE).is_file() and (layout["version"] == 1 or is_sharded):
            weights = read_weights_file(staged / ADAPTER_FILE)  # Accelerate loads these through PEFT
        fsdp_format.write_state_dict(weights, staged, MODEL, 0 if is_trainer else number, is_sharded)
        notes = ["Stock FSDP resumes from it. For DDP or one GPU, export with --unsharded."]
    return notes


def _merge_groups(optimizer: State) -> None:
    """Move all parameters into the first param group."""
    first, *others = optimizer["param_groups"]
    for group in others:
        first["params"] = first["params"] + group["params"]
        group["params"] = []


def join_model_shards(folder: Path, staged: Path) -> None:
    """Write the model file of a checkpoint that has only FSDP's sharded state dict."""
    if not (weights := fsdp_format.read_state_dict(folder, fsdp_format.MODEL, staged)):
        advice = "; its zero_to_fp32.py writes one" if (folder / "zero_to_fp32.py").is_file() else ""
        raise UnusableCheckpointError(f"it has no model file{advice}")
    is_adapter = all(name.startswith(PEFT_PREFIX) for name in weights)
    save_weights(weights, staged / (ADAPTER_FILE if is_adapter else get_weights_filename(0, True)))


def drop_placeholder(staged: Path) -> str:
    """Remove what stops a stock job from an export without moments, and return what to tell."""
    if not is_placeholder(path := fsdp_format.get_paths(staged, OPTIMIZER)[0]):
        return ""
    path.unlink()
    (staged / "scheduler.pt").unlink(missing_ok=True)
    return " Start a new run from its weights."


def read_library_optimizers(folder: Path, scratch: Path) -> list[State]:
    """Return the optimizer state in a Trainer's files of FSDP, if it has them."""
    is_trainer = (folder / TRAINER_STATE).is_file()
    return list(filter(None, [fsdp_format.read_state_dict(folder, OPTIMIZER, scratch)])) if is_trainer else []


def redirect_best_checkpoint(folder: Path, staged: Path, output: Path) -> list[str]:
    """Keep the stock job from failing at its end on a best checkpoint that has no export."""
    path = staged / TRAINER_STATE
    state = json.loads(path.read_bytes()) if path.is_file() and LAYOUT in read_manifest(folder) else {}
    best = Path(state.get("best_model_checkpoint") or "")
    if not best.name or any(fsdp_path.exists() for fsdp_path in fsdp_format.get_paths(best, MODEL)):
        return []
    is_best = state.get("best_global_step") == state["global_step"]
    state["best_model_checkpoint"] = str(output.absolute()) if is_best else None
    state["best_global_step"] = None  # or the next save would look for that step in output_dir
    state["best_metric"] = state["best_metric"] if is_best else None
    path.write_text(json.dumps(state, indent=2) + "\n", encoding="utf-8")
    return [] if is_best else [f"The search for the best model restarts. The best so far is in {best}."]


def _check_moments(optimizer: State, weights: State) -> None:
    """Raise if one of Adam's moments in FSDP's files is smaller than its parameter."""
    for name, entry in optimizer["state"].items():
        if "exp_avg_sq" not in entry or name not in weights:  # another optimizer, or a key that PEFT renames
            continue
        for key in {"exp_avg", "exp_avg_sq"} & entry.keys():
            if (found := entry[key].numel()) < (expected := weights[name].numel()):
                raise UnusableCheckpointError(f"FSDP's {key} of {name} has {found} of {expected} elements")


def _infer_fsdp_layout(folder: Path, scratch: Path) -> State:
    """Return the layout of a checkpoint that records none, if it has FSDP's own files."""
    if not (optimizer := fsdp_format.read_state_dict(folder, OPTIMIZER, scratch)):
        return {}
    groups = [group["params"] for group in optimizer["param_groups"]]
    weights = fsdp_format.read_state_dict(folder, MODEL, scratch)
    _check_moments(optimizer, weights)
    keys = [*weights, *(name for names in groups for name in names)]
    model = {"keys": {key: key for key in keys}, "groups": groups, "optimizer": 0, "frozen": []}
    is_sharded = fsdp_format.get_paths(folder, OPTIMIZER)[1].is_dir()
    version = 1 if any(".lora_" in key and key == get_peft_name(key) for key in keys) else 2
    return {"name": "FSDP", "version": version, "is_sharded": is_sharded, "models": [model]}
