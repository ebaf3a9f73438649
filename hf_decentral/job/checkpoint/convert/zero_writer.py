"""Add to an export the files that the stock job reads under ZeRO."""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec
from pathlib import Path

from hf_decentral.job.checkpoint.convert.lagging_model import WorkerMean
from hf_decentral.job.checkpoint.convert.sharded_export import (
    ROUNDED,
    find_missing_weight,
    name_parameters,
    read_named_weights,
)
from hf_decentral.job.checkpoint.convert.zero_format import ZeroWriter
from hf_decentral.job.checkpoint.flat_shards import ENGINE_KEY
from hf_decentral.job.checkpoint.folder import LAYOUT, TRAINER_STATE, read_manifest
from hf_decentral.job.checkpoint.snapshot import State


def write_zero_files(
    folder: Path, staged: Path, optimizers: list[State], mean: WorkerMean, processes: int | None
) -> list[str]:
    """Add ZeRO's files to the unsharded export of ``folder``; return what to tell."""
    manifest, is_trainer = read_manifest(folder), (folder / TRAINER_STATE).is_file()
    layout = manifest.get(LAYOUT)
    if not (layout and find_spec("deepspeed")):
        advice = (
            "export where DeepSpeed is installed" if layout else "resume this older checkpoint and save again"
        )
        return [f"Stock DeepSpeed cannot resume from it. For that, {advice}."]
    count, notes = processes or manifest["processes"], []
    for number, model in enumerate(layout.get("models", ())):
        if "optimizer" not in model:
            continue
        read = partial(read_named_weights, number=number, keys=model["keys"], is_trainer=is_trainer)
        exact = mean.read_exact_weights(number, partial(read, folder))
        weights = read(staged) | exact
        if missing := find_missing_weight(model, weights):
            return [f"Stock {layout['name']} cannot resume from it, since its model file lacks {missing}."]
        optimizer = name_parameters(optimizers[model["optimizer"]], model, weights)
        step = optimizer[ENGINE_KEY]["counters"]["global_steps"]
        tag = f"global_step{step}" if is_trainer else "pytorch_model" + f"_{number}" * bool(number)
        ZeroWriter(model, weights, optimizer, count).write(staged / tag)
        notes = [
            f"Stock ZeRO-{model['stage']} resumes from it on {count} processes; --processes changes that."
        ]
        notes += [ROUNDED] * (not exact and model["dtype"] != "float32")
    return notes
