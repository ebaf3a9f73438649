"""Add to an export the files that the stock job reads under ZeRO."""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec
from pathlib import Path

import torch

from hf_decentral.features.export.lagging_model import WorkerMean
from hf_decentral.features.export.sharded_export import (
    ROUNDED,
    find_missing_weight,
    name_parameters,
    read_named_weights,
)
from hf_decentral.features.export.zero_format import ZeroWriter, regroup_schedule
from hf_decentral.job.checkpoint.folder import LAYOUT, TRAINER_STATE, read_manifest
from hf_decentral.job.checkpoint.shards import ENGINE_KEY
from hf_decentral.job.checkpoint.snapshot import State

_UNKNOWN_SECTION = (
    'That holds only for a DeepSpeed config without the section "optimizer": this older checkpoint does not '
    "record whether yours has one. If it does, remove it, or resume the checkpoint, save and export again."
)


def write_zero_files(
    folder: Path, staged: Path, optimizers: list[State], mean: WorkerMean, processes: int | None
) -> list[str]:
    """Add ZeRO's files to the unsharded export of ``folder``; return what to tell."""
    manifest = read_manifest(folder)
    is_trainer = (folder / TRAINER_STATE).is_file()
    layout = manifest.get(LAYOUT)
    if not layout:
        return _tell_of_no_zero_files("it is too old to record ZeRO's layout", "resume it and save again")
    if not find_spec("deepspeed"):
        return _tell_of_no_zero_files("DeepSpeed is not installed here", "export where it is")
    count = processes or manifest["processes"]
    notes = []
    for number, model in enumerate(layout.get("models", ())):
        if "optimizer" not in model:
            continue
        read = partial(read_named_weights, number=number, keys=model["keys"], is_trainer=is_trainer)
        exact = mean.read_exact_weights(number, partial(read, folder))
        weights = read(staged) | exact
        if missing := find_missing_weight(model, weights):
            return _tell_of_no_zero_files(f"its model file lacks {missing}", "export another checkpoint")
        optimizer = name_parameters(optimizers[model["optimizer"]], model, weights)
        if is_trainer and (kind := model.get("replaced_optimizer")):
            if kind.lower() not in ("adam", "adamw"):
                return _tell_of_no_zero_files(
                    f"it has Adam's moments, but the job's DeepSpeed config names the optimizer {kind}",
                    'remove the section "optimizer" from that config, resume and save again',
                )
            optimizer = _fit_to_optimizer_section(staged, model, optimizer)
        step = optimizer[ENGINE_KEY]["counters"]["global_steps"]
        if is_trainer:
            tag = f"global_step{step}"
        else:
            tag = f"pytorch_model_{number}" if number else "pytorch_model"
        ZeroWriter(model, weights, optimizer, count).write(staged / tag)
        notes = [
            f"Stock ZeRO-{model['stage']} resumes from it on {count} processes; --processes changes that."
        ]
        if not exact and model["dtype"] != "float32":
            notes.append(ROUNDED)
        fits_any_config = len(model["groups"]) == 1 and optimizer[ENGINE_KEY]["scheduler"]
        if is_trainer and "replaced_optimizer" not in model and not fits_any_config:
            notes.append(_UNKNOWN_SECTION)
    return notes


def _fit_to_optimizer_section(staged: Path, model: State, optimizer: State) -> State:
    """Return a Trainer's optimizer state for the optimizer that DeepSpeed builds from its config.

    That optimizer has one param group, and its schedule is the engine's instead of the Trainer's.
    """
    engine = optimizer[ENGINE_KEY]
    schedule = engine["scheduler"] or torch.load(staged / "scheduler.pt", weights_only=True)
    # The Trainer's first group has the weight decay, which DeepSpeed's optimizer applies to all parameters.
    group = optimizer["param_groups"][0] | {"params": model["stock_group"]}
    engine = engine | {"scheduler": regroup_schedule(schedule, [0])}
    return optimizer | {"param_groups": [group], ENGINE_KEY: engine}


def _tell_of_no_zero_files(reason: str, advice: str) -> list[str]:
    """Return the note for an export without ZeRO's files. It is no error, since other jobs load the rest."""
    return [f"Stock DeepSpeed cannot resume from it, since {reason}. For that, {advice}."]
