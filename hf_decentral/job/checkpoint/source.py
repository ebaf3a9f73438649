"""Decide which of a checkpoint's files a Trainer's resume loads, under every library."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint import edits, workers
from hf_decentral.job.checkpoint.folder import (
    SURVIVOR,
    WORKER,
    has_rescued_shards,
    lacks_averaged_weights,
    read_manifest,
)
from hf_decentral.job.checkpoint.shards import MOMENTS_ARE_LOST, read_state
from hf_decentral.job.checkpoint.workers import CheckpointablePlugin
from hf_decentral.optimizers.export_guard import is_placeholder
from hf_decentral.utils.log import warn_once

EXACT_ADVICE = "For checkpoints that resume exactly, leave out --save_only_model."


class Source(Enum):
    """Where the training state comes from."""

    STOCK_FILES = auto()
    WORKER_STATES = auto()
    WORKER_WEIGHTS = auto()  # without the optimizer and the schedule, whose stock files were deleted
    WORKER_MOMENTS = auto()  # with the weights and the schedule of the stock files, which were edited
    RESCUED_SHARDS = auto()
    MODEL_AND_SCHEDULE = auto()  # of --save_only_model


def choose_source(plugin: CheckpointablePlugin, folder: Path, *, is_stock: bool) -> Source:
    """Return what all workers load from a checkpoint, and warn if that loses anything. Collective.

    Args:
        is_stock: whether this run would save only stock files.
    """
    gather = plugin.handler.gather
    manifest = read_manifest(folder)
    if has_rescued_shards(folder):
        return Source.RESCUED_SHARDS
    if not _prefers_worker_files(plugin, folder, is_stock):
        is_model_only = lacks_optimizer_files(manifest)
        if all(gather(is_model_only and (folder / "scheduler.pt").is_file())):
            warn_once(f"{folder} holds only weights and the schedule, so the moments restart. {EXACT_ADVICE}")
            return Source.MODEL_AND_SCHEDULE
        if is_model_only and "scheduler.pt" not in manifest["files"]:
            warn_once(
                f"{folder} holds only weights, so the moments and the learning rate's schedule restart. "
                + EXACT_ADVICE
            )
        elif workers.has_differing_replicas(manifest) and SURVIVOR not in manifest and not is_stock:
            warn_once(f"{folder} holds no workers' states: all resume from its stock files.")
        return Source.STOCK_FILES
    # The workers' files would undo a change to the stock files. The first disk decides.
    changed = _list_changed_files(plugin, folder) if plugin.accelerator.is_main_process else []
    follows_edits = plugin.stock_files.follows_edits or edits.has_unsharded_optimizer(manifest)
    local = changed, follows_edits, edits.has_lost_optimizer(folder)
    changed, follows_edits, has_lost_optimizer = gather(local)[0]
    if not changed:
        return Source.WORKER_STATES
    given = f"{folder} has changed since its save ({', '.join(changed)})"
    if not follows_edits:
        if has_lost_optimizer and not any(map(edits.holds_weights, changed)):
            return Source.WORKER_WEIGHTS
        # These libraries' files are not always sent, so the edit may have reached only one disk.
        has_model = any(edits.holds_weights(path.name) for path in folder.iterdir())
        edited = edits.find_edited_files(folder) if plugin.accelerator.is_local_main_process else None
        views = [view for view in gather(edited) if view is not None]
        if not all(gather(has_model)) or any(view != views[0] for view in views):
            raise CheckpointError(
                given,
                "sharded workers follow an edit only if every machine has it, and the full model's file",
                "undo the edit, or copy the changed files to every machine",
            )
    warn_once(f"{given}. So all workers resume from the stock files that it has now.")
    return Source.STOCK_FILES if follows_edits or has_lost_optimizer else Source.WORKER_MOMENTS


def _list_changed_files(plugin: CheckpointablePlugin, folder: Path) -> list[str]:
    """Return the stock files that no longer fit the workers' files."""
    changed = edits.list_changed_state_files(folder)
    if changed or not edits.has_unsharded_optimizer(read_manifest(folder)):
        return changed
    # The manifest of a disk that has received an edited file does not show the edit.
    path = folder / WORKER.format(workers.choose_rank_to_load_from(plugin, folder))
    with suppress(Exception):  # loading reports an unreadable file, on every rank
        if MOMENTS_ARE_LOST in read_state(path, mmap=True):
            return [edits.OPTIMIZER_FILES[0]]
    return []


def lacks_optimizer_files(manifest: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint of this package was saved without the stock files of an optimizer."""
    return bool(manifest) and not any(name.startswith("optimizer") for name in manifest["files"])


def _prefers_worker_files(plugin: CheckpointablePlugin, folder: Path, is_stock: bool) -> bool:
    """Return whether the workers' files hold more for this run than the stock files. Collective."""
    manifest = read_manifest(folder)
    files = plugin.stock_files
    path = folder / WORKER.format(workers.choose_rank_to_load_from(plugin, folder))
    has_optimizer = any(
        name.startswith(files.optimizer_names) and not is_placeholder(folder / name)
        for name in manifest.get("files", ())
    )
    has_other_moments = workers.has_differing_replicas(manifest) or not has_optimizer
    if all(plugin.handler.gather(has_other_moments and path.is_file())) and files.reads_worker_files:
        return True
    is_same_run = manifest.get("topology") == plugin.topology and workers.has_file_for_each_rank(
        plugin, manifest
    )
    has_local_state = not is_stock and (plugin.handler.replicas_differ or is_same_run)
    return bool(workers.list_saved_ranks(folder)) and (has_local_state or lacks_averaged_weights(folder))
