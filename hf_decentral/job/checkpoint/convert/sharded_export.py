"""Add to an export the files that the stock job reads under FSDP or ZeRO."""

from __future__ import annotations

import json
import re
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import torch

from hf_decentral.job.checkpoint.convert import fsdp_format
from hf_decentral.job.checkpoint.convert.fsdp_format import MODEL, OPTIMIZER
from hf_decentral.job.checkpoint.convert.lagging_model import read_exact_weights, read_weights_file
from hf_decentral.job.checkpoint.convert.zero_format import ZeroWriter
from hf_decentral.job.checkpoint.flat_shards import ENGINE_KEY
from hf_decentral.job.checkpoint.folder import LAYOUT, TRAINER_STATE, UnusableCheckpointError, read_manifest
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.state import get_weights_filename, save_weights
from hf_decentral.optimizers.export_guard import is_placeholder

ADAPTER_FILE = "adapter_model.safetensors"
PEFT_PREFIX = "base_model.model."
# PEFT saves a tensor without its adapter's name.
_ADAPTER_NAME = re.compile(r"(?<=\.lora_magnitude_vector)\.default\.weight$|(\.modules_to_save)?\.default\b")
get_peft_name = partial(_ADAPTER_NAME.sub, "")
ROUNDED = (
    "Its weights are rounded as in the model file, since the master weights are in the decentral_worker_N.pt "
    "files of all nodes."
)


def list_model_files(folder: Path, number: int, is_trainer: bool) -> list[Path]:
    """Return the files of a Trainer's model or adapter, or of one of a loop's models."""
    if is_trainer:
        return sorted([*folder.glob("model*.safetensors"), *folder.glob(ADAPTER_FILE)])
    return [path for is_safe in (True, False) for path in folder.glob(get_weights_filename(number, is_safe))]


def read_named_weights(folder: Path, number: int, keys: dict[str, str], is_trainer: bool) -> State:
    """Return saved weights under a model's keys, which map to the first key of the same tensor."""
    files = list_model_files(folder, number, is_trainer)
    saved = {name: x for path in files for name, x in read_weights_file(path).items()}
    found = {
        first: saved[name]
        for key, first in keys.items()
        for name in (get_peft_name(key), key)
        if name in saved
    }
    config = folder / "config.json"
    if (
        files
        and set(keys.values()) - found.keys()
        and config.is_file()
        and not (folder / ADAPTER_FILE).exists()
    ):
        import transformers  # it saves many models in an older layout

        for name in json.loads(config.read_bytes()).get("architectures") or ():
            if kind := getattr(transformers, name.removeprefix("FSDP"), None):
                dtype = max(saved.values(), key=torch.numel).dtype
                found = kind.from_pretrained(folder, dtype=dtype).state_dict() | found
    return {key: found[first] for key, first in keys.items() if first in found}


def join_model_shards(folder: Path, staged: Path) -> None:
    """Write the model file of a checkpoint that has only FSDP's sharded state dict."""
    if not (weights := fsdp_format.read_state_dict(folder, fsdp_format.MODEL, staged)):
        advice = "; its zero_to_fp32.py writes one" * (folder / "zero_to_fp32.py").is_file()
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


def write_library_files(
    folder: Path, staged: Path, optimizers: list[State], processes: int | None
) -> list[str]:
    """Add the files of the library that saved ``folder`` to its unsharded export; return what to tell."""
    manifest, is_trainer = read_manifest(folder), (folder / TRAINER_STATE).is_file()
    layout = manifest.get(LAYOUT) or (_infer_fsdp_layout(folder, staged) if is_trainer else {})
    is_zero, notes = ENGINE_KEY in optimizers[0], []
    if is_zero and not (layout and find_spec("deepspeed")):
        advice = (
            "export where DeepSpeed is installed" if layout else "resume this older checkpoint and save again"
        )
        return [f"Stock DeepSpeed cannot resume from it. For that, {advice}."]
    if processes and not is_zero:
        notes.append("--processes has no effect, since any number of processes can load it.")
    for number, model in enumerate(layout.get("models", ())):
        if "optimizer" not in model and (is_trainer or is_zero):
            continue
        read = partial(read_named_weights, number=number, keys=model["keys"], is_trainer=is_trainer)
        exact = read_exact_weights(folder, number if LAYOUT in manifest else -1, partial(read, folder))
        weights = read(staged) | exact
        trained = {name for names in model.get("groups", ()) for name in names} - set(model["frozen"])
        if missing := trained - weights.keys():
            return [
                f"Stock {layout['name']} cannot resume from it, since its model file lacks {min(missing)}."
            ]
        optimizer = _name_parameters(optimizers[model["optimizer"]], model, weights) if trained else {}
        if is_zero:
            count = processes or manifest["processes"]
            step = optimizer[ENGINE_KEY]["counters"]["global_steps"]
            tag = f"global_step{step}" if is_trainer else "pytorch_model" + f"_{number}" * bool(number)
            ZeroWriter(model, weights, optimizer, count).write(staged / tag)
            notes = [
                f"Stock ZeRO-{model['stage']} resumes from it on {count} processes; --processes changes that."
            ]
            notes += [ROUNDED] * (not exact and model["dtype"] != "float32")
            continue
        if (
            (staged / ADAPTER_FILE).is_file()
            and is_trainer
            and (layout["version"] == 1 or layout["is_sharded"])
        ):
            weights = read_weights_file(staged / ADAPTER_FILE)  # Accelerate loads these through PEFT
        fsdp_format.write_state_dict(
            weights, staged, MODEL, 0 if is_trainer else number, layout["is_sharded"]
        )
        if optimizer:
            first, *others = optimizer["param_groups"]
            for group in others if layout.get("merges_groups") else ():
                first["params"], group["params"] = first["params"] + group["params"], []
            fsdp_format.write_state_dict(
                optimizer, staged, OPTIMIZER, model["optimizer"], layout["is_sharded"]
            )
        notes += ["Stock FSDP resumes from it. For DDP or one GPU, export with --unsharded."]
    return list(dict.fromkeys(notes))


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


def _infer_fsdp_layout(folder: Path, scratch: Path) -> State:
    """Return the layout of a checkpoint that records none, if it has FSDP's own files."""
    if not (optimizer := fsdp_format.read_state_dict(folder, OPTIMIZER, scratch)):
        return {}
    groups = [group["params"] for group in optimizer["param_groups"]]
    keys = [
        *fsdp_format.read_state_dict(folder, MODEL, scratch),
        *(name for names in groups for name in names),
    ]
    model = {"keys": {key: key for key in keys}, "groups": groups, "optimizer": 0, "frozen": []}
    is_sharded = fsdp_format.get_paths(folder, OPTIMIZER)[1].is_dir()
    version = 1 if any(".lora_" in key and key == get_peft_name(key) for key in keys) else 2
    return {"name": "FSDP", "version": version, "is_sharded": is_sharded, "models": [model]}


def _name_parameters(state: State, model: State, weights: State) -> State:
    """Return an optimizer's state by parameter name, with all entries that FSDP's loader demands of Adam."""
    entries, groups = {}, []
    for group, names in zip(state["param_groups"], model["groups"], strict=True):
        defaults = torch.optim.AdamW([torch.zeros(1)]).defaults if "amsgrad" in group else {}
        groups.append(defaults | group | {"params": names})
        for index, name in zip(group["params"], names, strict=True):
            if entry := state["state"].get(index):
                entries[name] = entry
            elif defaults and name not in model["frozen"]:  # it has had no gradient yet
                moments = {key: torch.zeros_like(weights[name]) for key in ("exp_avg", "exp_avg_sq")}
                entries[name] = {"step": torch.tensor(0.0), **moments}
    return state | {"state": entries, "param_groups": groups}
