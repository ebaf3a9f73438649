"""Load the weights and optimizer states that the stock Trainer would not find, and check them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint import replicas, snapshot
from hf_decentral.job.checkpoint import workers as checkpoint
from hf_decentral.job.checkpoint.folder import (
    FROZEN_WEIGHTS,
    WORKER,
    lacks_averaged_weights,
    make_run_mismatch_error,
    read_manifest,
    run_on_all_ranks,
)
from hf_decentral.job.checkpoint.shards import read_state
from hf_decentral.job.checkpoint.snapshot import State
from hf_decentral.job.checkpoint.torch_files import load_on_cpu
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.optimizers import ACCUMADAM_NAMES
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.replicas.parameters import get_full_shape
from hf_decentral.utils.log import print_status, warn_once
from hf_decentral.utils.shard_reads import read_local_state


def load_unaveraged_checkpoint(plugin: DecentralizedPlugin, folder: Path, model: Any, resuming: bool) -> None:
    """Load a model from a checkpoint that has each worker's weights but not their average. Collective.

    Frozen weights are always loaded. Trainable ones are set to the average of the workers' files, except in
    an exact resume, where each worker loads its own afterwards.
    """
    is_exact = resuming and checkpoint.can_resume_exactly(plugin, read_manifest(folder))
    means = [] if is_exact else replicas.read_averaged_weights(folder, plugin.handler, plugin.accelerator)

    def apply_state() -> None:
        plain = plugin.accelerator.unwrap_model(model, keep_torch_compile=False)
        frozen = read_state(folder / FROZEN_WEIGHTS, mmap=True)
        snapshot.load_weights_non_strict(plain, frozen["weights"] | (means[frozen["model"]] if means else {}))

    run_on_all_ranks(plugin.handler.gather, apply_state, checkpoint.describe_partly_loaded_checkpoint(folder))


def load_residuals(plugin: DecentralizedPlugin, folder: Path) -> None:
    """Load the saved quantization residuals, unless the number of workers has changed. Collective."""
    path = folder / checkpoint.RESIDUALS.format(plugin.accelerator.process_index)
    manifest = read_manifest(folder)
    fits = path.is_file() and (not manifest or checkpoint.has_file_for_each_rank(plugin, manifest))
    checkpoint.check_ranks_see_same_checkpoint(plugin, folder)
    formats = checkpoint.agree_on_saved_formats(plugin, folder)

    def apply_state() -> None:
        residuals = torch.load(path, "cpu", weights_only=True) if fits else ()
        checkpoint.load_handler_state(plugin, residuals, formats)

    run_on_all_ranks(plugin.handler.gather, apply_state, checkpoint.describe_partly_loaded_checkpoint(folder))


def load_worker_states(
    plugin: DecentralizedPlugin, folder: Path, scheduler: Any, is_edited: bool = False
) -> None:
    """Load each worker's replica, optimizer, scheduler and scaler. Collective.

    If the number of workers changed, or gossip gives way to All-Reduce, all start from the averaged weights,
    which the Trainer has loaded, with the mean of the saved moments, and a warning is logged. So they do if
    ``is_edited``, and then the schedule comes from its stock file too.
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
        scheduler.load_state_dict(load_on_cpu(folder / SCHEDULER_NAME) if is_edited else state["scheduler"])
        if accelerator.scaler is not None and state["scaler"]:
            accelerator.scaler.load_state_dict(state["scaler"])

    checkpoint.restore_worker_states(plugin, folder, read, apply_state, is_edited)
    topology = read_manifest(folder)["topology"]
    both_gossip = ALLREDUCE not in (topology, plugin.topology)
    if topology != plugin.topology and both_gossip and accelerator.is_main_process:
        print_status(f"{folder} was saved with topology {topology}; this run uses {plugin.topology}.")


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
    state = torch.load(folder / SCHEDULER_NAME, "cpu", weights_only=True)
    groups = optimizer.param_groups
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
    # An Adam that was converted in place keeps its entries beside AccumAdam's.
    return any("amsgrad" in group and "accum" not in group for group in read_param_groups(folder))


def read_param_groups(folder: Path) -> list[dict[str, Any]]:
    """Return the param groups of a checkpoint's optimizer; none if it is sharded, or was not saved."""
    path = folder / OPTIMIZER_NAME
    state = load_on_cpu(path) if path.is_file() else {}
    if lacks_averaged_weights(folder):
        first = WORKER.format(checkpoint.list_saved_ranks(folder)[0])
        state = read_state(folder / first, mmap=True)["optimizers"][0]
    return list(state.get("param_groups", ()))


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
