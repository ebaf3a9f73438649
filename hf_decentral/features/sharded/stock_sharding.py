"""Save and resume a job that stock FSDP or ZeRO shards, also from a checkpoint of sharded nodes."""

from __future__ import annotations

import logging
import os
import shutil
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.directory import ACCELERATE_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.disks import elect_one_writer_per_disk
from hf_decentral.job.checkpoint.folder import (
    MANIFEST,
    WORKER,
    describe_unreadable_checkpoint,
    read_manifest,
    run_on_all_ranks,
)
from hf_decentral.job.checkpoint.progress import read_stock_progress
from hf_decentral.job.checkpoint.shards import read_state
from hf_decentral.job.checkpoint.slow_disks import DiskBarrier
from hf_decentral.job.checkpoint.workers import CheckpointablePlugin, choose_rank_to_load_from

logger = logging.getLogger(__name__)


def save_sharded_state(
    plugin: CheckpointablePlugin, save_stock: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """Run Accelerate's ``save_state``, and add the position of ``plugin.steps``. Collective."""
    saved = save_stock(*args, **kwargs)
    if saved and plugin.accelerator.is_local_main_process:
        folder = Path(saved)
        # Those of an earlier checkpoint in this folder would be loaded in place of the new files.
        for path in (folder / MANIFEST, *folder.glob(WORKER.format("*"))):
            path.unlink(missing_ok=True)
        plugin.progress.save_beside_stock_files(folder)
    return saved


def load_sharded_state(
    plugin: CheckpointablePlugin,
    load_stock: Callable[..., Any],
    input_dir: str | os.PathLike[str] | None = None,
    *args: Any,
    **kwargs: Any,
) -> None:
    """Run Accelerate's ``load_state``, and restore the position of ``plugin.steps``. Collective."""
    accelerator = plugin.accelerator
    folder = None if input_dir is None else Path(input_dir).expanduser()
    if folder is None and accelerator.project_configuration.automatic_checkpoint_naming:
        saved = CheckpointDir(accelerator.project_dir, ACCELERATE_PREFIX).list_all_checkpoints()
        folder = saved[max(saved)] if saved else None
    has_manifest = plugin.handler.gather(folder is not None and bool(read_manifest(folder)))
    if any(has_manifest) and not all(has_manifest):
        raise CheckpointError(
            f"rank {has_manifest.index(False)} lacks the checkpoint that other ranks load",
            "the same checkpoint on all machines",
            "copy its folder to every machine",
        )
    if folder is None:
        load_stock(input_dir, *args, **kwargs)  # which says what is missing
    elif all(has_manifest):
        # The copy lies inside neither the checkpoint nor the folder in which Accelerate counts checkpoints.
        with export_temporarily(plugin, folder, Path(accelerator.project_dir or folder.parent)) as copy:
            load_stock(copy, *args, **kwargs)
        worker = read_state(folder / WORKER.format(choose_rank_to_load_from(plugin, folder)), mmap=True)
        plugin.progress.load_state_dict(worker["progress"])
    else:
        load_stock(input_dir, *args, **kwargs)
        plugin.progress.load_state_dict(read_stock_progress(folder))


@contextmanager
def export_temporarily(
    plugin: CheckpointablePlugin, folder: Path, output: Path, max_grad_norm: float | None = 1.0
) -> Iterator[str]:
    """Yield a copy of a checkpoint in the stock format, inside ``output``. Collective."""
    from hf_decentral.features.export.export import export_checkpoint

    rank = plugin.accelerator.process_index
    processes = plugin.accelerator.num_processes
    gather = plugin.handler.gather
    is_writer = rank in elect_one_writer_per_disk(output, rank, gather)
    copy = output / ".exported" / folder.name

    def export() -> None:
        if is_writer:
            logger.debug("%s is exported to %s, which is deleted after its use.", folder, copy)
            shutil.rmtree(copy.parent, ignore_errors=True)
            notes = export_checkpoint(
                folder, copy, False, max_grad_norm, processes=processes, for_resume=True
            )
            logger.debug(" ".join(notes))

    try:
        with closing(DiskBarrier(gather(uuid.uuid4().hex)[0])) as barrier:
            run_on_all_ranks(partial(barrier.gather, gather), export, describe_unreadable_checkpoint(folder))
        yield str(copy)
        gather(None)  # all have read it
    finally:
        if is_writer:
            shutil.rmtree(copy.parent, ignore_errors=True)
