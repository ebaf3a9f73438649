"""Split an iterable dataset evenly among the workers, end it on all of them together, and resume it."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset
from transformers import TrainerState
from transformers.trainer import TRAINER_STATE_NAME

from hf_decentral.errors import DataError
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.trainer.upstream import TAKES_INCOMPLETE_STEP

logger = logging.getLogger(__name__)


class EndOfDataSynchronizer:
    """Ends data of unknown length on all workers at the same step, as soon as one runs out.

    ``has_taken_step`` is True once a step was taken, in this run or in the one that it resumes.
    """

    def __init__(self, gather: Gather) -> None:
        self._gather = gather
        self._exhausted_iterator: Any = None
        self._has_warned_of_unequal_shards = False
        self.has_taken_step = False

    def take_batches(self, iterator: Iterator[Any], num_batches: int) -> list[Any]:
        """Return the batches of one step, or an empty list once any worker has run out. Collective.

        An incomplete last step that all workers share is kept.

        Raises:
            DataError: on every worker, if one has too few batches for the run's first step.
        """
        if iterator is self._exhausted_iterator:
            return []
        batches = list(islice(iterator, num_batches))
        counts = self._gather(len(batches))
        accepts_short_step = self.has_taken_step or TAKES_INCOMPLETE_STEP
        can_step_together = accepts_short_step and min(counts) == max(counts) > 0
        if min(counts) == num_batches or can_step_together:
            self.has_taken_step = True
            return batches

        if not self.has_taken_step and max(counts) > 0:
            workers = [worker for worker, count in enumerate(counts) if count < num_batches]
            raise DataError(
                f"the data of workers {', '.join(map(str, workers))} ended after {min(counts)} batches",
                f"one step takes {num_batches} of each worker (gradient_accumulation_steps)",
                "give each more data, or lower gradient_accumulation_steps or per_device_train_batch_size",
            )
        if len(batches) > min(counts) and not self._has_warned_of_unequal_shards:
            self._has_warned_of_unequal_shards = True
            logger.warning(
                "worker %d has no more data, which ends the epoch for all; samples of this one are left "
                "out. Shards of equal length avoid that",
                counts.index(min(counts)),
            )
        self._exhausted_iterator = iterator
        return []


def find_resume_position(checkpoint: str, accumulation_steps: int, max_steps: int) -> tuple[int, int]:
    """Return the epoch at which a run on an iterable dataset resumes, and the batches to skip.

    On data of unknown length the stock Trainer counts all steps as part of the first epoch, so a run that
    stopped in a later one would resume at the wrong samples.

    Returns:
        The epoch, from 0, and this worker's batches to skip: the whole epoch if no step is left.
    """
    state = TrainerState.load_from_json(str(Path(checkpoint) / TRAINER_STATE_NAME))
    if state.global_step >= max_steps:
        return 0, max_steps * accumulation_steps

    # The Trainer has saved state.epoch as epoch + batches / (max_steps * accumulation_steps).
    epoch, fraction = divmod(state.epoch or 0, 1)
    if epoch and not fraction:  # The saved run took all of its steps before the dataset ended.
        epoch = epoch - 1
        fraction = 1
    return int(epoch), round(fraction * state.max_steps * accumulation_steps)


class SampleShardedDataset(IterableDataset[Any]):
    """Wraps an iterable dataset so that Accelerate splits it among workers by sample, not by file shard.

    Splitting by shard can lose data. With 3 shards and 2 workers, one worker gets 2 shards. The epoch ends
    when the other runs out, so the same third of the samples is never read.
    """

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __iter__(self) -> Iterator[Any]:
        samples: Iterator[Any] = iter(self._dataset)
        return samples

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch, which seeds the dataset's shuffling."""
        self._dataset.set_epoch(epoch)
