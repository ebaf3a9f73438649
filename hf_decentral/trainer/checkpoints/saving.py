"""Write and resume a Trainer's checkpoints: the consensus in the stock format, and each worker's state.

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

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME
from transformers.trainer_utils import sort_checkpoints

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint import replicas, snapshot
from hf_decentral.job.checkpoint import workers as checkpoint
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.directory import (
    TRAINER_PREFIX,
    CheckpointDir,
)
from hf_decentral.job.checkpoint.folder import (
    FROZEN_WEIGHTS,
    WORKER,
    lacks_averaged_weights,
    make_run_mismatch_error,
    read_manifest,
    run_on_all_ranks,
)
from hf_decentral.job.checkpoint.shards import write_state
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.snapshot import read_full_weights as read_full_weights
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.optimizers import ACCUMADAM_NAMES
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.replicas.parameters import get_full_shape
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.shard_reads import read_local_state

logger = logging.getLogger(__name__)
# Values of resume_from_checkpoint that ask for the latest checkpoint; scripts pass the flag's text.
RESUME_LATEST = (True, "True", "true", "auto")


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
        "models": [{n: v for n, v in values.items() if n not in names} for values, names in pairs],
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
    models, state = (
        snapshot.get_models(plugin.accelerator),
        collect_worker_state(plugin, scheduler, local_tensors),
    )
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


def load_unaveraged_checkpoint(plugin: DecentralizedPlugin, folder: Path, model: Any, resuming: bool) -> None:
    """Load a model from a checkpoint that has each worker's weights but not their average. Collective.

    Frozen weights are always loaded. Trainable ones are set to the average of the workers' files, except in
    an exact resume, where each worker loads its own afterwards.
    """
    is_exact = resuming and checkpoint.can_resume_exactly(plugin, read_manifest(folder))
    means = [] if is_exact else replicas.read_averaged_weights(folder, plugin.handler, plugin.accelerator)

    def apply_state() -> None:
        plain = plugin.accelerator.unwrap_model(model, keep_torch_compile=False)
        frozen = replicas.load_memory_mapped(folder / FROZEN_WEIGHTS)
        snapshot.load_weights_non_strict(plain, frozen["weights"] | (means[frozen["model"]] if means else {}))

    run_on_all_ranks(plugin.handler.gather, apply_state, checkpoint.describe_partly_loaded_checkpoint(folder))


def save_residuals(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Write this process's quantization residuals to the checkpoint ``folder``, if it has any."""
    if residuals := checkpoint.collect_residuals(plugin):
        write_state(residuals, folder / checkpoint.RESIDUALS.format(plugin.accelerator.process_index))


def load_residuals(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Load the saved quantization residuals, unless the number of workers has changed. Collective."""
    path, manifest = (
        folder / checkpoint.RESIDUALS.format(plugin.accelerator.process_index),
        read_manifest(folder),
    )
    fits = path.is_file() and (not manifest or checkpoint.has_same_world_size(plugin, manifest))
    checkpoint.check_ranks_see_same_checkpoint(plugin, folder, manifest.get("token"))
    formats = checkpoint.agree_on_saved_formats(plugin, folder)

    def apply_state() -> None:
        residuals = torch.load(path, "cpu", weights_only=True) if fits else ()
        checkpoint.load_handler_state(plugin, residuals, formats)

    run_on_all_ranks(plugin.handler.gather, apply_state, checkpoint.describe_partly_loaded_checkpoint(folder))


def has_optimizer_state(plugin: DecentralizedPlugin, args: Any) -> bool:
    """Return whether a scheduled checkpoint has the optimizer's state; gossip's is in the workers' files."""
    is_gossip = replicas.has_multiple_gossip_workers(plugin.handler)
    return not args.save_only_model or (is_gossip and saves_workers(args))


def list_checkpoints(output: Path) -> dict[int, Path]:
    """Return a Trainer's checkpoint folders by step, oldest first, including incomplete ones."""
    return CheckpointDir(output, TRAINER_PREFIX).list_all_checkpoints()


def rotate_checkpoints(output: str, limit: int | None, best: str | None, saved: Sequence[Path] = ()) -> None:
    """Delete the oldest checkpoints in the Trainer's order, but keep the latest with finite weights.

    Args:
        saved: this training's checkpoints, oldest first. All other numbered ones go before them, since coarse
            file times would put an earlier training's higher steps last.
    """
    if limit is not None and limit > 0:
        directory = CheckpointDir(output, TRAINER_PREFIX)
        earlier = set(directory.list_all_checkpoints().values()) - set(saved) if saved else set()
        folders = [Path(path) for path in sort_checkpoints(output, use_mtime=True)]
        folders.sort(key=lambda path: (path not in earlier, path in saved[-1:]))
        directory.rotate_checkpoints(limit, None if best is None else Path(best), folders)


def load_worker_states(plugin: DecentralizedPlugin, folder: Path, scheduler: Any) -> None:
    """Load each worker's replica, optimizer, scheduler and scaler. Collective.

    If the number of workers changed, or gossip gives way to All-Reduce, all start from the averaged weights,
    which the Trainer has loaded, with the mean of the saved moments, and a warning is logged.
    """
    accelerator = plugin.accelerator

    def read() -> State:
        state = checkpoint.read_worker_file(plugin, folder)
        _check_saved_weight_shapes(plugin, state)
        return state

    def apply_state(state: State, exact: bool) -> None:
        if exact:
            snapshot.load_model_and_optimizer_states(accelerator, plugin.handles, state)
        else:
            models = snapshot.get_models(accelerator)
            consensus = [
                snapshot.clone_state_dict(snapshot.ModelWeights.find(m).get_local_state()) for m in models
            ]
            snapshot.load_shared_weights_and_optimizers(accelerator, plugin.handles, consensus, state)
        scheduler.load_state_dict(state["scheduler"])
        if accelerator.scaler is not None and state["scaler"]:
            accelerator.scaler.load_state_dict(state["scaler"])

    checkpoint.restore_worker_states(plugin, folder, read, apply_state)
    topology = read_manifest(folder)["topology"]
    both_gossip = ALLREDUCE not in (topology, plugin.topology)
    if topology != plugin.topology and both_gossip and accelerator.is_main_process:
        logger.warning("%s was saved with topology %s; this run uses %s", folder, topology, plugin.topology)


def load_worker_weights(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Load the mean of the workers' replicas, if the workers are the same, and no optimizer. Collective."""

    def load() -> None:
        if checkpoint.can_resume_exactly(plugin, read_manifest(folder)):
            state = checkpoint.read_worker_file(plugin, folder)
            snapshot.load_model_states(plugin.accelerator, plugin.handles, state)

    run_on_all_ranks(plugin.handler.gather, load, checkpoint.describe_partly_loaded_checkpoint(folder))
    for handle in plugin.handles:
        handle.average_parameters()


def load_schedule(folder: Path, optimizer: Any, scheduler: Any) -> None:
    """Continue the saved schedule with a new optimizer, unless the run now has another kind of schedule."""
    state, groups = torch.load(folder / SCHEDULER_NAME, "cpu", weights_only=True), optimizer.param_groups
    if scheduler.state_dict().keys() - state.keys() or len(state.get("_last_lr", groups)) != len(groups):
        warn_once(f"{folder} has the schedule of another scheduler or optimizer, so that restarts too.")
        return
    scheduler.load_state_dict(state)
    # The next step's learning rate is in the optimizer's state. DeepSpeed's schedulers compute it again.
    rates = state.get("_last_lr") or getattr(getattr(scheduler, "scheduler", None), "get_lr", list)()
    for group, rate in zip(groups, rates, strict=False):
        group["lr"] = rate


def must_keep_adam(folder: Path, optim: str) -> bool:
    """Return whether a checkpoint has the state of torch's Adam or AdamW, and ``optim`` is not to take it."""
    if optim in ACCUMADAM_NAMES and read_manifest(folder).get("topology", ALLREDUCE) == ALLREDUCE:
        return False  # the job switches to gossip
    path = folder / OPTIMIZER_NAME
    state = torch.load(path, "cpu", weights_only=True, mmap=True) if path.is_file() else {}
    if lacks_averaged_weights(folder):
        first = WORKER.format(checkpoint.list_saved_ranks(folder)[0])
        state = replicas.load_memory_mapped(folder / first)["optimizers"][0]
    return any("amsgrad" in group for group in state.get("param_groups", ()))


@contextmanager
def check_loaded_optimizer_type(optimizer: Any, algorithm: str | None, folder: str) -> Iterator[None]:
    """Return a context that raises if the optimizer state loaded inside it is of another optimizer type.

    It checks only runs with an ``algorithm``, which chooses the optimizer.
    """
    needed = optimizer.defaults.keys() & optimizer.param_groups[0].keys() if algorithm else set()
    yield
    if needed and (missing := needed - optimizer.param_groups[0].keys()):
        raise CheckpointError(
            f"{folder} holds the state of another optimizer, without {', '.join(sorted(missing))}",
            f"expected that of this run with algorithm={algorithm}",
            "name the optimizer that wrote it, such as --optim adamw_torch",
        )


def _check_saved_weight_shapes(plugin: DecentralizedPlugin, state: State) -> None:
    """Raise UnusableCheckpointError if a saved weight is missing or has another shape."""
    models = snapshot.get_models(plugin.accelerator)
    frozen = state.get("frozen", [()] * len(models))
    for model, values, absent in zip(models, state["models"], map(set, frozen), strict=True):
        for name, tensor in read_local_state(model, keep_vars=True).items():
            if name in absent or not isinstance(tensor, torch.Tensor):
                continue
            saved = values.get(name)
            if saved is None or saved.shape != get_full_shape(tensor):
                was = "not there" if saved is None else str(list(saved.shape))
                raise make_run_mismatch_error(name, was, str(list(get_full_shape(tensor))))
