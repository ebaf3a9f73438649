"""Describe a run's global batch, and tell when a script cannot follow ``same_batch`` or ``balance``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from accelerate import Accelerator, PartialState
from accelerate.data_loader import IterableDatasetShard
from torch.utils.data import DataLoader

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.values import EQUAL
from hf_decentral.plugin.membership import Membership
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.utils.combinations import BALANCE, FALLS_BACK, SAME_BATCH, make_refusal
from hf_decentral.utils.log import join_lines


class BatchFactors(NamedTuple):
    """The factors of a global batch; ``readers`` counts the processes that each add a batch."""

    batch_size: int
    accumulation: int
    readers: int

    @property
    def samples(self) -> int:
        """The samples of a step on all machines."""
        return self.batch_size * self.accumulation * self.readers


def count_data_parallel_processes(
    accelerator: Accelerator, settings: Settings, readers_in_launch: int, has_same_batch: bool
) -> int:
    """Return how many processes of the whole run each add a batch to the global batch."""
    if accelerator.split_batches:
        return 1
    return (
        readers_in_launch
        if has_same_batch
        else readers_in_launch * Membership.from_settings(settings).launches
    )


def describe_global_batch(
    settings: Settings, batch: BatchFactors, workers: int, accepts_same_batch: bool
) -> str:
    """Return the samples of a step with their factors.

    It says nothing of the script's batch on one worker, since the factors may depend on the world size.

    Args:
        workers: the number of workers in this launch.
        accepts_same_batch: whether ``same_batch`` is given or worth advising, which needs a Trainer.
    """
    workers *= Membership.from_settings(settings).launches
    factors = f"batch size {batch.batch_size:,} x gradient accumulation {batch.accumulation:,}"
    if batch.readers > 1:  # the text says "processes", since a whole node may later become one worker
        factors += f" x {batch.readers} processes"
    noun = "sample" if batch.samples == 1 else "samples"
    text = f"{batch.samples:,} {noun} ({factors})"
    if workers == 1:
        return text
    shared = f"{text}, shared by all workers"
    if accepts_same_batch and settings.same_batch:
        return join_lines(
            f"{shared}.", f"If the script divides its batch by WORLD_SIZE, leave out {SAME_BATCH}"
        )
    if batch.readers == 1:
        return shared
    if not accepts_same_batch:
        return text
    samples_of_one_worker = batch.samples // min(batch.readers, workers)
    return join_lines(
        f"{text}.",
        f"Add {SAME_BATCH} to keep the global batch at {samples_of_one_worker:,}, "
        "unless the script divides its batch by WORLD_SIZE",
    )


def get_batch_size(loader: object) -> int | None:
    """Return the batch size with which a DataLoader was made, prepared or not; None if it has none."""
    if not isinstance(loader, DataLoader):
        return None
    # Under split_batches, only an IterableDatasetShard still knows the original batch size.
    batches = loader.dataset if isinstance(loader.dataset, IterableDatasetShard) else loader.batch_sampler
    size = getattr(loader if batches is None else batches, "batch_size", None)
    return size if isinstance(size, int) else None  # a custom sampler may have several sizes


def describe_loop_batch(
    accelerator: Accelerator, settings: Settings, prepared: Iterable[object], replicas: int
) -> str:
    """Return the sentence on a loop's global batch, or an empty string if no loader tells it yet.

    Args:
        prepared: the objects that the script is about to prepare.
    """
    loaders = (item for item in (*accelerator._dataloaders, *prepared) if isinstance(item, DataLoader))
    size = get_batch_size(next(loaders, None))
    if not size:
        return ""

    config = accelerator.parallelism_config
    # PartialState is asked, since inside plugin.shard() the Accelerator counts the processes of all launches.
    readers = config.dp_replicate_size * config.dp_shard_size if config else PartialState().num_processes
    workers = min(readers, replicas)
    readers = count_data_parallel_processes(accelerator, settings, readers, has_same_batch=False)
    factors = BatchFactors(size, accelerator.gradient_accumulation_steps, readers)
    batch = describe_global_batch(settings, factors, workers, accepts_same_batch=False)
    return f"Global batch of the first loader: {batch}."


def explain_unused_balance(settings: Settings, state: RunState) -> str:
    """Return why the setting ``balance`` has no effect on several workers' loop, or an empty string."""
    is_unused = settings.balance != EQUAL and not state.shares.is_balanced
    is_alone = settings.has_one_worker(len(state.machines.places))
    return FALLS_BACK[BALANCE]["an unmodified loop"] if is_unused and not is_alone else ""


def refuse_same_batch_in_loop(settings: Settings, processes: int) -> None:
    """Raise if several workers were told to keep one worker's batch, which only a Trainer's loop can."""
    if settings.same_batch and not settings.has_one_worker(processes):
        raise make_refusal(SAME_BATCH, "a loop", f"{SAME_BATCH} was given to a script with its own loop")
