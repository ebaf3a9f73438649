"""The workers' files and the manifest of a checkpoint, for Accelerate loops and the Trainer alike."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Any, Protocol

from accelerate import Accelerator
from torch import nn

from hf_decentral import features
from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint import deduplication, edits
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.folder import (
    CHOSEN_FOR,
    FIRST_RANK,
    LAYOUT,
    NODE_RANKS,
    REPLICAS,
    TRAINER_STATE,
    WORKER,
    UnusableCheckpointError,
    describe_unreadable_checkpoint,
    get_saved_world_size,
    has_shared_model,
    list_ranks_by_worker,
    read_manifest,
    run_on_all_ranks,
    verify_file_checksums,
)
from hf_decentral.job.checkpoint.progress import CompletedStepCounter
from hf_decentral.job.checkpoint.shards import MOMENTS_ARE_LOST, clone_step_counts, read_state, write_state
from hf_decentral.job.checkpoint.snapshot import State, get_models
from hf_decentral.job.checkpoint.stock_files import StockFiles
from hf_decentral.job.config.strategy import ALLREDUCE, SyncStrategy
from hf_decentral.migrations import WORKER_VERSION, read_formats_without_manifest, upgrade_worker_state
from hf_decentral.migrations.tensors import restore_shared_model
from hf_decentral.sync.codecs.gradients.formats import (
    ADAPTER_CHOICES,
    AUTO_FORMAT,
    DENSE,
    DENSE_CHOICES,
    has_adapter_format,
    is_quantized,
    list_choices,
    parse_format,
)
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.parameters import all_finite, to_local
from hf_decentral.utils.log import announce, describe_workers, warn_once

CUSTOM_OBJECTS = "decentral_custom_{}.pkl"
# Where the replicas are equal, a Trainer saves only its quantization residuals instead of a worker's file.
RESIDUALS = "decentral_owed_{}.pt"
logger = logging.getLogger(__name__)
# These tokens identify the saves of which a worker's file was lost with its machine.
_saves_with_lost_files: set[str | None] = set()


class CheckpointablePlugin(Protocol):
    """The attributes and methods of ``DecentralizedPlugin`` that saving and loading checkpoints need."""

    progress: CompletedStepCounter
    stock_files: StockFiles

    @property
    def accelerator(self) -> Accelerator:
        """The Accelerator whose prepared objects are saved."""

    @property
    def handler(self) -> SyncHandler:
        """The handler that synchronizes the workers."""

    @property
    def topology(self) -> str:
        """The name of the communication topology, such as ``"ring"`` or ``"allreduce"``."""

    @property
    def averaging(self) -> str:
        """The name of the averaging method."""

    @property
    def is_choosing(self) -> bool:
        """Whether ``auto`` chooses the topology or the gradient format."""

    def follow_checkpoint(self, folder: Path, model: nn.Module) -> None:
        """Take up the method that ``method="auto"`` has saved a checkpoint with, before it is loaded."""

    def accepts_topology(self, topology: str) -> bool:
        """Return whether this run can resume from a checkpoint that was saved with ``topology``."""

    def restore_auto_topology(self, optimizers: Sequence[State], exact: bool) -> None:
        """Restore the topology and averaging that ``"auto"`` chose, from the saved optimizer states."""


# ---- shared with the Trainer ----


def can_deduplicate_against_stock_files(plugin: CheckpointablePlugin, disks: int) -> bool:
    """Return whether a worker's file may leave out what ``optimizer.pt`` holds."""
    handler = plugin.handler
    is_unsharded_gossip = handler.replicas_differ and handler.config.mesh is None
    is_worker_per_node = 1 < handler.config.workers == handler.state.machines.num_hosts
    has_unsharded_nodes = handler.node is not None or (is_unsharded_gossip and is_worker_per_node)
    # With several disks, a resume may send the file to a disk that has another node's optimizer.pt.
    return has_unsharded_nodes and not plugin.stock_files.replaces_optimizer_files and disks == 1


def write_worker_file(plugin: CheckpointablePlugin, writer: CheckpointWriter, state: State) -> None:
    """Save ``state`` and the quantization residuals to this worker's file in a checkpoint."""
    rank = plugin.accelerator.process_index
    deduplication.narrow_stream_storages(state)
    if plugin.handler.node is not None:
        state = features.drop_common_state(state, plugin.accelerator, plugin.handler.node)
    # A Trainer's writer has written its stock files by now, so its own file can refer to them.
    if can_deduplicate_against_stock_files(plugin, writer.disks) and (writer.path / TRAINER_STATE).is_file():
        if writer.is_writer:
            deduplication.drop_stock_moments(state, writer.path)
    elif plugin.handler.config.mesh is not None and writer.disks == 1:
        deduplication.write_common_state(state, plugin.handler, writer.path, rank)

    residuals = collect_residuals(plugin)
    if residuals:
        # The key "owed" is part of the stored format.
        state = state | {"owed": residuals}
    write_state(state | {"version": WORKER_VERSION}, writer.path / WORKER.format(rank))


def collect_residuals(plugin: CheckpointablePlugin) -> list[State]:
    """Return this process's quantization residuals, in the form that :func:`load_handler_state` takes."""
    states: list[State] = plugin.handler.state_dict()
    for state in states:
        for name in state:
            state[name] = deduplication.pack_residual(state[name])
    return states


def read_worker_file(plugin: CheckpointablePlugin, folder: Path) -> State:
    """Return the saved state that this worker resumes from, on the CPU."""
    # The file is memory-mapped only if loading copies its tensors. A mapped tensor that the optimizer kept
    # would keep a deleted checkpoint on the disk.
    is_copied = plugin.accelerator.device.type != "cpu" or plugin.handler.config.mesh is not None
    path = folder / WORKER.format(choose_rank_to_load_from(plugin, folder))
    state = upgrade_worker_state(read_state(path, mmap=is_copied), path)
    if is_copied and "optimizers" in state:
        state["optimizers"] = clone_step_counts(state["optimizers"])
    if FIRST_RANK in state:
        state = features.add_common_state(state, folder, plugin.accelerator.device)
    return state


def choose_rank_to_load_from(plugin: CheckpointablePlugin, folder: Path) -> int:
    """Return the saved rank whose checkpoint files this process should read.

    That is its own rank or, if the world size changed, the lowest one with a file on this disk.
    """
    manifest = read_manifest(folder)
    if has_file_for_each_rank(plugin, manifest):
        return int(plugin.accelerator.process_index)
    return min(list_saved_ranks(folder), default=0)


def record_lost_worker_files(manifest: dict[str, Any], are_lost: bool) -> None:
    """Record whether a checkpoint lacks a worker's file on all disks, as after a machine was replaced."""
    if are_lost:
        _saves_with_lost_files.add(manifest.get("token"))
    else:
        _saves_with_lost_files.discard(manifest.get("token"))


def has_file_for_each_rank(plugin: CheckpointablePlugin, manifest: dict[str, Any]) -> bool:
    """Return whether a checkpoint was saved with this run's numbers of workers and processes.

    One that has lost a worker's file counts as saved with other numbers.
    """
    if manifest.get("token") in _saves_with_lost_files:
        return False
    return get_saved_world_size(manifest) == (plugin.handler.config.workers, plugin.accelerator.num_processes)


def can_resume_exactly(plugin: CheckpointablePlugin, manifest: dict[str, Any]) -> bool:
    """Return whether each worker can resume its own saved state from the checkpoint with this manifest."""
    return has_file_for_each_rank(plugin, manifest) and (
        not has_differing_replicas(manifest) or plugin.handler.replicas_differ
    )


def has_differing_replicas(manifest: dict[str, Any]) -> bool:
    """Return whether several gossiping workers saved the checkpoint with this manifest."""
    gossiped = manifest.get("topology", ALLREDUCE) != ALLREDUCE and manifest.get("workers", 1) > 1
    return gossiped or REPLICAS in manifest


def can_resume_from_any_rank_file(plugin: CheckpointablePlugin, manifest: dict[str, Any]) -> bool:
    """Return whether any worker can resume from any other's file, as after unsharded All-Reduce."""
    workers, processes = get_saved_world_size(manifest)
    is_sharded = workers != processes or plugin.handler.config.mesh is not None
    return manifest.get("topology") == ALLREDUCE and not is_sharded


def has_identical_replicas(handler: SyncHandler) -> bool:
    """Return whether all processes hold the same, unsharded model and optimizer state."""
    return not handler.replicas_differ and handler.config.mesh is None


def list_saved_ranks(folder: Path) -> list[int]:
    """Return the ranks that have a state file in this checkpoint; none if it has only averaged weights."""
    manifest = read_manifest(folder)
    return [
        k for k in range(get_saved_world_size(manifest)[1]) if WORKER.format(k) in manifest.get("files", {})
    ]


def verify_worker_files(plugin: CheckpointablePlugin, folder: Path) -> None:
    """Raise UnusableCheckpointError if a file that this worker needs is missing or damaged."""
    worker = choose_rank_to_load_from(plugin, folder)
    worker_files = (WORKER.format(worker), CUSTOM_OBJECTS.format(worker), RESIDUALS.format(worker))
    edited = sorted(edits.find_edited_files(folder))
    deleted = edits.list_deleted_files(folder)
    removed = [name for name in edits.list_dispensable_files(folder) if not (folder / name).is_file()]
    changed = [*edited, *deleted, *removed]
    verify_file_checksums(folder, worker_files, plugin.accelerator.is_local_main_process, changed)
    if edited:
        warn_once(f"{folder} was edited after its save, and is loaded as it is now: {', '.join(edited)}.")
    if deleted:
        warn_once(f"{folder} has lost files since its save, and is loaded without {', '.join(deleted)}.")


def warn_if_replicas_differ(plugin: CheckpointablePlugin, message_prefix: str) -> None:
    """Warn on rank 0 if replicas that should be equal differ; ``message_prefix`` opens the message.
    Collective.
    """
    drifted = plugin.handler.checkpoints.find_drifted_processes()
    if drifted and plugin.accelerator.is_main_process:
        logger.warning(
            "%s: replicas should be equal under All-Reduce, but processes %s differ from the first worker. "
            "Look for what only some workers do: skip a step, change weights, use another learning rate or "
            "loss scale", message_prefix, drifted,
        )  # fmt: skip


def build_manifest(plugin: CheckpointablePlugin, folder: Path, gather: Gather) -> dict[str, Any]:
    """Return a checkpoint's run metadata; warn of non-finite or unexpectedly unequal weights. Collective."""
    non_finite_workers = [
        worker for worker, finite in enumerate(gather(has_finite_weights(plugin))) if not finite
    ]
    if non_finite_workers and plugin.accelerator.is_main_process:
        logger.warning(
            "%s holds weights that are not finite, of workers %s; the last finite checkpoint is kept "
            "regardless of the limit", folder, non_finite_workers,
        )  # fmt: skip
    warn_if_replicas_differ(plugin, str(folder))
    plugin.stock_files.record_sharding_layout()
    return describe_run(plugin) | {"finite": not non_finite_workers}


def has_finite_weights(plugin: CheckpointablePlugin) -> bool:
    """Return whether this process's trained weights are all finite."""
    models = plugin.accelerator._models
    # Each process checks its own shards; a DTensor would take a collective for every parameter.
    trained = (p for model in models for p in model.parameters() if p.requires_grad)
    return all_finite([to_local(getattr(p, "ds_tensor", p)) for p in trained])


def describe_run(plugin: CheckpointablePlugin) -> dict[str, Any]:
    """Return the entries of a manifest that describe the run."""
    chosen = plugin.handler.state.chosen_formats
    entries: dict[str, Any] = {
        "workers": plugin.handler.config.workers,
        "processes": plugin.accelerator.num_processes,
        "topology": plugin.topology,
        "averaging": plugin.averaging,
        "has_adapter_format": True,
        CHOSEN_FOR: features.describe_conditions(plugin.handler.state) if plugin.is_choosing else None,
    }
    if plugin.stock_files.layout:
        entries[LAYOUT] = plugin.stock_files.layout
    if any(chosen):
        entries["chosen_formats"] = chosen
    if plugin.handler.state.nodes:
        entries[NODE_RANKS] = [list(ranks) for ranks in plugin.handler.state.nodes]
    return entries


def agree_on_saved_formats(plugin: CheckpointablePlugin, folder: Path) -> list[str] | None:
    """Return each model's gradient format in a checkpoint, if this run keeps it. Collective.

    The manifest has them, since the workers' files are not read on another number of hosts or after a rescue.

    Returns:
        An empty string for each format that is not kept, or None if ``auto`` is to choose again.
    """
    allowed = list_choices(plugin.averaging)
    if not allowed and not has_adapter_format(plugin.averaging):
        return []
    manifest = plugin.handler.gather(read_manifest(folder) or read_formats_without_manifest(folder))[0]
    saved = manifest.get("chosen_formats")
    if not isinstance(saved, list):
        fixed = SyncStrategy.parse(str(manifest.get("topology")), str(manifest.get("averaging")))
        saved = [fixed.gradient_format] * len(plugin.handler.models)

    if plugin.averaging == AUTO_FORMAT:
        state = plugin.handler.state
        is_own = manifest.get("averaging", AUTO_FORMAT) == AUTO_FORMAT
        if not (is_own and features.keeps_choice(state, manifest)):
            return None
        kept = [name if name in (*allowed, *DENSE_CHOICES, *ADAPTER_CHOICES) else "" for name in saved]
        if any(kept):
            features.restore_choice(state, manifest, next(filter(None, reversed(kept))))
        return kept

    base_formats = plugin.averaging, *allowed
    allowed += tuple(name + DENSE for name in base_formats)
    if not manifest["has_adapter_format"] and _trains_an_adapter(plugin):
        saved = [name + DENSE if name in base_formats else name for name in saved]
    for name in saved:
        is_other = name not in (*allowed, plugin.averaging) and is_quantized(str(name))
        if is_other and list_choices(plugin.averaging):
            warn_once(
                f"{folder} was trained in {name}, but {plugin.averaging} will choose another format. "
                f"To keep it, pass --averaging '{name}'."
            )
    return [name if name in allowed else "" for name in saved]


def _trains_an_adapter(plugin: CheckpointablePlugin) -> bool:
    # Only quantized runs need these modules.
    from hf_decentral.sync.allreduce.buckets import get_trainable_shapes
    from hf_decentral.sync.codecs.gradients.adapters import find_adapter_matrices

    return any(find_adapter_matrices(get_trainable_shapes(model)) for model in plugin.handler.models)


def load_handler_state(
    plugin: CheckpointablePlugin, residuals: Sequence[State], formats: list[str] | None
) -> None:
    """Load each model's residuals, and its format from :func:`agree_on_saved_formats`."""
    residuals = [
        {name: deduplication.unpack_residual(packed) for name, packed in model_residuals.items()}
        for model_residuals in residuals
    ]
    if formats is not None and not any(formats):
        plugin.handler.load_state_dict(residuals)
        return
    # Only quantized runs need these modules.
    from hf_decentral.sync.allreduce import mean

    if formats is None:
        plugin.handler.state.choice = None
        plugin.handler.state.choice_sending_seconds = 0.0
        plugin.handler.load_state_dict([mean.drop_choice(plugin.averaging, state) for state in residuals])
        return
    encoded = (mean.encode_choice(plugin.averaging, name) for name in formats)
    plugin.handler.load_state_dict(
        [
            choice_state | residual_state
            for choice_state, residual_state in zip_longest(encoded, residuals, fillvalue=dict[str, Any]())
        ]
    )
    names = [name for name in plugin.handler.state.chosen_formats if name]
    if names and not plugin.handler.state.began_under_auto:  # under which the report says it
        kept = ", ".join(names)
        message = f"{plugin.averaging} keeps {kept}, as in the checkpoint; --averaging can name another."
        if any(parse_format(name).is_dense for name in names):
            message += " That sends an adapter in up to 6 bits a parameter, as release 0.1 did."
        announce(message)


def restore_worker_states(
    plugin: CheckpointablePlugin,
    folder: Path,
    read: Callable[[], State],
    apply_state: Callable[[State, bool], None],
    is_edited: bool = False,
) -> None:
    """Load every worker's saved state; warn if the run cannot resume exactly. Collective.

    Args:
        read: returns this worker's saved state, after checking that it matches the run.
        apply_state: loads that state. Its second argument is True if each worker resumes its own replica.
            Otherwise the state has the mean of the saved workers' moments.
        is_edited: whether the workers' files no longer fit the stock files, so that no resume is exact.

    Raises:
        CheckpointError: on every worker. If one cannot read its part, nothing is changed.
    """

    def read_with_moments() -> State:
        state = read()
        if state.get(MOMENTS_ARE_LOST):
            raise UnusableCheckpointError(
                "optimizer.pt has changed or is unreadable, and held the first node's moments"
            )
        return state

    state = run_on_all_ranks(plugin.handler.gather, read_with_moments, describe_unreadable_checkpoint(folder))
    manifest = read_manifest(folder)
    check_ranks_see_same_checkpoint(plugin, folder)
    exact = can_resume_exactly(plugin, manifest) and not is_edited
    if exact:
        _restore_shared_model(plugin, folder, state)
    has_other_nodes = manifest.get(NODE_RANKS) != describe_run(plugin).get(NODE_RANKS)
    # The plan of streamed gossip depends only on the machines; any other topology depends on the workers.
    keeps_plan = not has_other_nodes or has_shared_model(manifest)
    keeps_plan = keeps_plan and plugin.is_choosing and features.keeps_choice(plugin.handler.state, manifest)
    if plugin.is_choosing and plugin.averaging != AUTO_FORMAT:  # it chooses how to gossip
        plugin.handler.state.choice = None
        if exact and keeps_plan:
            features.restore_choice(
                plugin.handler.state, manifest, manifest.get("averaging", plugin.averaging)
            )
    plugin.restore_auto_topology(state["optimizers"], exact and keeps_plan)
    if exact and has_other_nodes and has_differing_replicas(manifest):
        _join_replicas_of_node(plugin, folder, state)
    formats = agree_on_saved_formats(plugin, folder)
    starting_point = "the saved moments"
    if not exact and not can_resume_from_any_rank_file(plugin, manifest):
        starting_point = _average_worker_states(plugin, folder, state)

    def load_on_rank() -> None:
        apply_state(state, exact)
        load_handler_state(plugin, state.get("owed", ()) if exact else (), formats)

    run_on_all_ranks(plugin.handler.gather, load_on_rank, describe_partly_loaded_checkpoint(folder))
    if not exact and not is_edited and plugin.accelerator.is_main_process:
        saved = list_ranks_by_worker(manifest)
        nodes = plugin.handler.state.nodes
        reset = "loaders and random numbers" if "loaders" in state else "random numbers"
        lost_files_note = ""
        if manifest.get("token") in _saves_with_lost_files:
            lost_files_note = ", not all of whose files are on these machines,"
        logger.warning(
            "%s was written by %s%s and is loaded by %s: every worker starts from %s%s",
            folder,
            describe_workers(len(saved), get_saved_world_size(manifest)[1], saved),
            lost_files_note,
            describe_workers(plugin.handler.num_separate_workers, plugin.accelerator.num_processes, nodes),
            starting_point,
            "" if has_file_for_each_rank(plugin, manifest) else f"; {reset} are reset",
        )


def _restore_shared_model(plugin: CheckpointablePlugin, folder: Path, state: State) -> None:
    """Give ``state`` the tensors that it has left to the model file, or restart its stream. Collective."""
    streams = deduplication.list_stream_states(state)
    is_restored = restore_shared_model(streams, folder, get_models(plugin.accelerator))
    if not all(plugin.handler.gather(is_restored)):
        warn_once(f"The model in {folder} has changed, so streamed gossip restarts from the workers' mean.")
        for stream in streams:
            stream.clear()


def _join_replicas_of_node(plugin: CheckpointablePlugin, folder: Path, state: State) -> None:
    """Make ``state`` equal on the processes of a node that is now one worker, and say so. Collective."""
    node = plugin.handler.node
    if node is not None:
        start = features.join_replicas(state, plugin.accelerator, node)
        message = f"{folder} has other workers than these nodes. A node's GPUs continue with their {start}."
        if NODE_RANKS not in read_manifest(folder):
            message += " To continue exactly as before, set gossip_between=gpus."
        warn_once(message)


def _average_worker_states(plugin: CheckpointablePlugin, folder: Path, state: State) -> str:
    """Make the optimizers and the loss scale in ``state`` equal on all workers, and say how. Collective."""
    from hf_decentral.job.checkpoint.mean_state import read_mean_states

    state["optimizers"], count = read_mean_states(
        folder, state["optimizers"], plugin.handler, plugin.accelerator
    )
    state["scaler"] = plugin.handler.gather(state["scaler"])[0]
    if not count:
        return "the consensus with new moments, since the saved optimizer states cannot be averaged"
    has_all = count == len(list_ranks_by_worker(read_manifest(folder)))
    return f"the consensus with the mean moments of {'all' if has_all else count} of them"


def describe_partly_loaded_checkpoint(folder: Path) -> tuple[str, str, str]:
    """Return the error text for a partly loaded checkpoint: the problem, what was expected, and the fix."""
    return (
        f"the checkpoint {folder} was read, but not all of it fits this run",
        "the same model, optimizers, schedulers and registered objects as in the run that saved it",
        "end this run, whose state is partly loaded, and restart it with the code that wrote the checkpoint",
    )


def check_ranks_see_same_checkpoint(plugin: CheckpointablePlugin, folder: Path) -> None:
    """Raise unless all workers see the same checkpoint, as told by its save's random ID. Collective."""
    save_id = read_manifest(folder).get("token")
    workers: dict[tuple[str, str], list[str]] = {}
    for worker, save in enumerate(plugin.handler.gather((str(folder), save_id or "unnamed"))):
        workers.setdefault(save, []).append(str(worker))
    if len({save for _, save in workers}) > 1:
        saves = "; ".join(
            f"workers {', '.join(readers)} found {path} of save {save[:8]}"
            for (path, save), readers in workers.items()
        )
        raise CheckpointError(
            f"the workers found checkpoints of different saves ({saves})",
            "all workers resume from one save; hosts that share no disk may have stopped at different ones; "
            "nothing was loaded, on any worker",
            "name a checkpoint that every host has",
        )
