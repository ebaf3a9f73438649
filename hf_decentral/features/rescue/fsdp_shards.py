"""Write and load what one FSDP2 replica saves after a machine fails: a file of shards from each process.

It has no file that ``from_pretrained`` reads, since the processes can no longer gather the weights.
"""

from __future__ import annotations

import os
from pathlib import Path

import torch
from torch.utils._pytree import tree_map_only
from transformers.trainer import FSDP_MODEL_NAME, SCALER_NAME

from hf_decentral.job.checkpoint import shards
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.folder import SHARDS, read_manifest, run_on_all_ranks
from hf_decentral.job.checkpoint.snapshot import State, load_weights_non_strict
from hf_decentral.job.checkpoint.workers import describe_partly_loaded_checkpoint
from hf_decentral.trainer.checkpoints.write import worker_files
from hf_decentral.trainer.interface import PluginTrainer


def list_weights(trainer: PluginTrainer) -> State:
    """Return the model's own tensors, without an adapter's base model. FSDP2 reshards the model for this."""
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    state = model.state_dict(keep_vars=True)
    frozen = [n for n, p in state.items() if isinstance(p, torch.nn.Parameter) and not p.requires_grad]
    base = set(frozen) - worker_files.exclude_base_model_keys(model, frozen)
    return {name: item for name, item in state.items() if name not in base}


def write_shards(
    trainer: PluginTrainer, weights: State, writer: CheckpointWriter, rank: int, count: int
) -> list[str]:
    """Write this process's ``weights`` and optimizer state, and return the files of all. Collective."""
    names = [f"decentral_shard_{k}_of_{count}.pt" for k in range(count)]
    state = {"optimizer": trainer.optimizer.state_dict(), "scheduler": trainer.lr_scheduler.state_dict()}
    writer.run_on_all_ranks(
        lambda: shards.write_state(state | {"weights": weights}, writer.path / names[rank])
    )
    if rank == 0 and trainer.accelerator.scaler is not None:
        torch.save(trainer.accelerator.scaler.state_dict(), writer.path / SCALER_NAME)
    return names


def keep_model_files(scheduled: Path, staged: Path) -> None:
    """Carry over the model and the script's files from the same step's checkpoint, which gets replaced."""
    for path in scheduled.glob("*"):
        is_outdated = path.name.startswith(("decentral", "optimizer", FSDP_MODEL_NAME))
        if path.is_file() and not is_outdated and not (staged / path.name).exists():
            os.link(path, staged / path.name)


def load_rescued_shards(trainer: PluginTrainer, folder: Path, part: str) -> None:
    """Load the ``"weights"``, or the ``"optimizer"`` with its scheduler, for any sharding. Collective."""
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)

    def load() -> None:
        states = [shards.read_state(folder / name, mmap=True) for name in read_manifest(folder)[SHARDS]]
        values = shards.place_shards([model], *(state[part] for state in states))
        if part == "optimizer":
            # The optimizer keeps these tensors, which would keep a deleted checkpoint on the disk.
            trainer.optimizer.load_state_dict(
                tree_map_only(lambda x: type(x) is torch.Tensor, torch.clone, values)
            )
            trainer.lr_scheduler.load_state_dict(states[0]["scheduler"])
        elif missing := sorted(list_weights(trainer).keys() - values.keys()):
            raise KeyError(f"missing weights {missing}")
        else:
            load_weights_non_strict(model, values)

    run_on_all_ranks(trainer.plugin.handler.gather, load, describe_partly_loaded_checkpoint(folder))
