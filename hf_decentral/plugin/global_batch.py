"""State a run's global batch, and refuse ``same_batch`` in a script whose steps no Trainer shares out."""

from __future__ import annotations

from collections.abc import Iterable

from accelerate import Accelerator, PartialState
from accelerate.data_loader import IterableDatasetShard
from torch.utils.data import DataLoader

from hf_decentral.config.settings import Settings
from hf_decentral.plugin.launch import get_replica_mesh
from hf_decentral.plugin.membership import Membership
from hf_decentral.utils.combinations import SAME_BATCH, make_refusal


def describe_global_batch(
    accelerator: Accelerator, settings: Settings, rows: int, readers: int, workers: int, can_keep: bool
) -> str:
    """Return a phrase for the rows of a step on all machines, compared with those of one worker alone.

    Args:
        rows: the loader's batch size times the accumulation steps.
        readers: how many of this launch's processes read different rows.
        workers: those of this launch.
        can_keep: whether ``same_batch`` would be accepted, which needs a Trainer.
    """
    launches, is_kept = Membership.from_settings(settings).launches, can_keep and settings.same_batch
    if accelerator.split_batches:
        readers = 1
    elif not is_kept:
        readers *= launches
    rows, workers = rows * readers, workers * launches
    growth = 1 if is_kept else min(readers, workers)  # tensor parallelism has fewer readers
    size = f"{rows:,} row{'s' * (rows != 1)}"
    if growth > 1:
        advice = f"; {SAME_BATCH} keeps {rows // growth:,}" if can_keep else ""
        return f"{size}, {growth} times that of one worker alone{advice}"
    return f"{size}, as on one worker alone" if workers > 1 else size


def get_batch_size(loader: object) -> int | None:
    """Return the batch size with which a DataLoader was made, prepared or not; None if it has none."""
    if not isinstance(loader, DataLoader):
        return None
    # Under split_batches, only the shard of a stream still has the given size.
    batches = loader.dataset if isinstance(loader.dataset, IterableDatasetShard) else loader.batch_sampler
    size = getattr(loader if batches is None else batches, "batch_size", None)
    return size if isinstance(size, int) else None  # an own sampler may have one for each length


def describe_loop_batch(accelerator: Accelerator, settings: Settings, prepared: Iterable[object]) -> str:
    """Return the sentence on a loop's global batch, or an empty string if no loader tells it yet.

    Args:
        prepared: the objects that the script is about to prepare.
    """
    loaders = (item for item in (*accelerator._dataloaders, *prepared) if isinstance(item, DataLoader))
    if not (size := get_batch_size(next(loaders, None))):
        return ""
    config, axis = getattr(accelerator, "parallelism_config", None), get_replica_mesh(accelerator)
    # While plugin.shard() prepares a loader, the Accelerator counts the processes of all launches.
    readers = config.dp_replicate_size * config.dp_shard_size if config else PartialState().num_processes
    workers = readers if axis is None else int(axis.size())
    rows = size * accelerator.gradient_accumulation_steps
    batch = describe_global_batch(accelerator, settings, rows, readers, workers, can_keep=False)
    return f"Global batch of the first loader: {batch}."


def refuse_same_batch_in_loop(settings: Settings, processes: int) -> None:
    """Raise if several workers were told to keep one worker's batch, which only a Trainer's loop can."""
    if settings.same_batch and not settings.has_one_worker(processes):
        raise make_refusal(SAME_BATCH, "a loop", f"{SAME_BATCH} was given to a script with its own loop")
