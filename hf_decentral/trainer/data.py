"""The data that workers train on: each has its part, and all take the same steps."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch.utils.data import IterableDataset
from transformers import TrainerState
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import has_length

from hf_decentral.checkpoint.disks import Gather
from hf_decentral.engine.handler import check_same
from hf_decentral.errors import DataError

logger = logging.getLogger(__name__)


def begin_alike(args: Any, data: Any, gather: Gather) -> None:
    """See that every worker has something to train on, and let all write to one folder. Collective.

    A folder named after the time may differ between workers: that of worker 0 counts, or of the first worker
    of a host that writes for itself or cannot see that folder.
    """
    every = gather((has_length(data) and len(data) == 0, args.output_dir))
    if any(empty for empty, _ in every):
        workers = ", ".join(str(worker) for worker, (empty, _) in enumerate(every) if empty)
        who = f"workers {workers} of {len(every)}" if len(every) > 1 else "this run"
        raise DataError(
            f"train_dataset holds no rows ({who})",
            "at least one row for each worker",
            "look at what was loaded, and whether a filter has dropped everything",
        )
    if len(every) == 1:
        return
    apart = args.save_on_each_node or not os.path.isdir(every[0][1])  # worker 0 has created its folder
    first = args.process_index - args.local_process_index if apart else 0
    folder = every[first][1]
    if folder != args.output_dir:
        logger.warning("output_dir is %r here; %r of worker %d counts", args.output_dir, folder, first)
        args.output_dir = folder


def mean_inside(items: torch.Tensor, accelerator: Accelerator) -> torch.Tensor:
    """The mean number of items over the processes that share a model, whose gradients FSDP2 averages.
    Collective among them."""
    group = accelerator.torch_device_mesh["dp_shard_cp"].get_group()
    total = items.to(accelerator.device, torch.float32)
    dist.all_reduce(total, group=group)
    return total / dist.get_world_size(group)


def same_rows(loader: Any, gather: Gather) -> None:
    """See that all workers evaluate the same data, of which Accelerate gives each its part. Collective."""
    check_same("the data to evaluate", gather(_size(loader)))


def _size(loader: Any) -> str:
    if not has_length(loader):
        return "batches of unknown number"
    batches = f"{len(loader)} batch{'es' * (len(loader) != 1)}"
    rows = f" of {loader.total_dataset_length} rows" if hasattr(loader, "total_dataset_length") else ""
    return batches + rows


def common_schedule(gather: Gather, schedule: tuple[Any, ...]) -> tuple[Any, ...]:
    """The schedule of the worker with the fewest batches, for all. Collective.

    A schedule is what ``Trainer.set_initial_training_values`` returns: epochs, steps in an epoch, examples,
    training samples, batch size, batches in an epoch, steps.
    """
    every = gather((schedule[5], schedule[0], schedule[1], schedule[6]))
    batches, fewest = [count for count, *_ in every], min(every)
    if fewest[0] == 0:
        workers = [worker for worker, count in enumerate(batches) if count == 0]
        raise DataError(
            f"of {len(batches)} workers, {', '.join(map(str, workers))} found no batch to train on",
            "at least one batch for each worker",
            "give more data, or lower per_device_train_batch_size or the number of workers; "
            "dataloader_drop_last=True drops what does not fill a batch on every worker",
        )
    if fewest == every[0] == max(every):
        return schedule
    logger.warning("workers have %s batches; each epoch ends for all after %d", batches, fewest[0])
    count, epochs, updates, steps = fewest
    return (epochs, updates, *schedule[2:5], count, steps)


class CommonEnd:
    """Data of unknown length ends on all workers at the same step: when the first one has no more.

    ``trained`` says whether a step was taken, here or in the run that goes on.
    """

    def __init__(self, gather: Gather) -> None:
        self._gather = gather
        self._over: Any = None
        self._warned = False
        self.trained = False

    def take(self, iterator: Iterator[Any], number: int) -> list[Any]:
        """The batches of one step, or none once a worker has too few for it. Collective.

        Raises:
            DataError: on every worker, where one has too few for the first step of all.
        """
        if iterator is self._over:
            return []
        batches = list(islice(iterator, number))
        counts = self._gather(len(batches))
        if min(counts) == number:
            self.trained = True
            return batches
        if not self.trained and max(counts) > 0:
            workers = [worker for worker, count in enumerate(counts) if count < number]
            raise DataError(
                f"the data of workers {', '.join(map(str, workers))} ended after {min(counts)} batches",
                f"one step takes {number} of each worker (gradient_accumulation_steps)",
                "give each more data, or lower gradient_accumulation_steps or per_device_train_batch_size",
            )
        if len(batches) > min(counts) and not self._warned:
            self._warned = True
            logger.warning(
                "worker %d has no more data, which ends the epoch for all; rows of this one are left out. "
                "With shards of equal length none are",
                counts.index(min(counts)),
            )
        self._over = iterator
        return []


def place_in_stream(checkpoint: str, accumulation: int, max_steps: int) -> tuple[int, int]:
    """The epoch in which a run goes on, and the batches of it that are done.

    On data of unknown length the Trainer takes all steps for those of a first epoch that never ends: a run
    that stopped in a later one would read other rows than the one that went on.

    Returns:
        The epoch, from 0, and a number of batches of this worker: all of an epoch where no step is left.
    """
    state = TrainerState.load_from_json(str(Path(checkpoint) / TRAINER_STATE_NAME))
    if state.global_step >= max_steps:
        return 0, max_steps * accumulation
    # Trainer._run_epoch: epoch + batches / (max_steps * accumulation), of the run that was saved.
    epoch, part = divmod(state.epoch or 0, 1)
    return int(epoch), round(part * state.max_steps * accumulation)


class ByRow(IterableDataset[Any]):
    """A stream that Accelerate splits by row, since it does not see the shards.

    Of 3 shards it would give 2 to the first of 2 workers. The epoch ends with the only one of the second, and
    the same third of the rows would never be read.
    """

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __iter__(self) -> Iterator[Any]:
        return iter(self._stream)

    def set_epoch(self, epoch: int) -> None:
        """Shuffle as in this epoch."""
        self._stream.set_epoch(epoch)


def fairly_split(data: Any, workers: int) -> Any:
    """The same data, of which Accelerate will give every worker as many shards, or as many rows."""
    uneven = isinstance(data, IterableDataset) and getattr(data, "n_shards", workers) % workers
    return ByRow(data) if uneven else data


def warn_if_epochs_changed(state: Any, per_epoch: int) -> None:
    """Warn if a run that is counted in epochs resumes with another number of steps in each."""
    step, epoch = state.global_step, state.epoch or 0
    if state.is_local_process_zero and abs(epoch * per_epoch - step) > 1:
        logger.warning(
            "The checkpoint reached epoch %.2f in %d steps, but an epoch now has %d steps. The run continues "
            "as if at epoch %.2f, with %d steps left. To keep its length, set --max_steps.",
            epoch, step, per_epoch, step / per_epoch, max(0, state.max_steps - step),
        )  # fmt: skip
