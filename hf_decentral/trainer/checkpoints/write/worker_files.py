"""Write each worker's own state, beside the consensus in the stock format.

These files are added to transformers' ``checkpoint-500``:

    decentral_worker_3.pt    worker 3's replica (without frozen weights), optimizer, scheduler, scaler
    decentral_owed_3.pt      instead, if all replicas are equal: its quantization residuals
    decentral.json           workers, topology, whether all weights are finite, size and CRC-32 of every file:
                             written last

Resuming skips a folder whose save was interrupted. Hosts without a shared disk each write the stock Trainer's
files too.

After a signal under gossip there is no consensus (see :mod:`hf_decentral.job.checkpoint.replicas`) and no
optimizer.pt, but:

    frozen_weights.pt        the weights that the workers' files omit, except for an adapter's base model
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from hf_decentral.job.checkpoint import replicas, snapshot
from hf_decentral.job.checkpoint import workers as checkpoint
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.folder import FROZEN_WEIGHTS
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.plugin.plugin import DecentralizedPlugin


def collect_worker_state(
    plugin: DecentralizedPlugin, scheduler: Any, local_tensors: Sequence[torch.Tensor] = ()
) -> State:
    """Return this worker's trainable weights and its optimizer, scheduler and scaler state, for saving.

    Frozen weights are left out to keep the file small: the saved model or an adapter's base model has them.
    The exceptions are the tensors in ``local_tensors``: frozen ones that differ between workers, such as an
    EMA teacher's.
    """
    scaler = plugin.accelerator.scaler
    state = snapshot.get_model_and_optimizer_states(plugin.accelerator)
    frozen = [
        snapshot.list_frozen_parameter_keys(model, local_tensors)
        for model in snapshot.get_models(plugin.accelerator)
    ]
    pairs = zip(state["models"], frozen, strict=True)
    return {
        **state,
        "models": [
            {key: tensor for key, tensor in values.items() if key not in names} for values, names in pairs
        ],
        "frozen": [sorted(names) for names in frozen],
        "scheduler": scheduler.state_dict(),
        "scaler": None if scaler is None else scaler.state_dict(),
    }


def saves_workers(args: Any) -> bool:
    """Return whether a checkpoint gets each worker's state."""
    given = getattr(args, "save_workers", None)
    return not args.save_only_model if given is None else bool(given)


def write_unaveraged_replica(
    plugin: DecentralizedPlugin,
    writer: CheckpointWriter,
    model: Any,
    scheduler: Any,
    local_tensors: Sequence[torch.Tensor],
) -> None:
    """Write this process's own weights and state to a checkpoint, without averaging between workers."""
    models = snapshot.get_models(plugin.accelerator)
    state = collect_worker_state(plugin, scheduler, local_tensors)
    plain = plugin.accelerator.unwrap_model(model, keep_torch_compile=False)
    number = models.index(plain)  # a reference model may have been prepared first
    frozen = snapshot.get_full_state_dict(
        plain, writer.is_writer, exclude_base_model_keys(plain, state["frozen"][number])
    )
    if writer.is_writer:
        torch.save({"model": number, "weights": frozen}, writer.path / FROZEN_WEIGHTS)
    layouts = [replicas.describe_shard_layout(prepared) for prepared in models]
    checkpoint.write_worker_file(plugin, writer, state | {"layouts": layouts})


def exclude_base_model_keys(model: Any, names: Sequence[str]) -> set[str]:
    """Return ``names`` without the weights of an adapter's base model, which the script loads itself."""
    adapters = set(getattr(model, "peft_config", None) or ())
    return {name for name in names if not adapters or adapters & set(name.split("."))}


def has_optimizer_state(plugin: DecentralizedPlugin, args: Any) -> bool:
    """Return whether a scheduled checkpoint has the optimizer's state; gossip's is in the workers' files."""
    is_gossip = replicas.has_multiple_gossip_workers(plugin.handler)
    return not args.save_only_model or (is_gossip and saves_workers(args))
