"""Hand out a Trainer's batches so that all workers take the same steps, and count the tokens in them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import IterableDataset
from transformers.trainer_utils import has_length

from hf_decentral.trainer import data
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.iterable_datasets import (
    EndOfDataSynchronizer,
    SampleShardedDataset,
    find_resume_position,
)
from hf_decentral.trainer.iterable_position import restore_and_record_position
from hf_decentral.utils.patching import (
    Method,
    TrainerLayer,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)


class BatchLockstep:
    """Keeps the workers of one Trainer at the same place in the data. Under plain DDP it changes no batch."""

    _end_of_data: EndOfDataSynchronizer  # Each train() creates a new one.

    def __init__(self, trainer: PluginTrainer) -> None:
        self._trainer = trainer
        self._gather = trainer._make_desync_detecting_gather("the next batches of the data")
        # This pair is the epoch in which train() starts, and the number of its batches to skip.
        self._start = (0, 0)
        self._tokens_by_worker: list[int] = []

    def wrap_get_batch_samples(self) -> None:
        """Wrap ``get_batch_samples``."""
        # The instance's method is wrapped instead of overridden, since Unsloth and axolotl read the method's
        # source and replace it in the class.
        install_wrappers(self._trainer, self._get_batches_in_lockstep)

    def forget_end_of_data(self) -> None:
        """Forget where the data of an earlier ``train()`` has ended."""
        self._end_of_data = EndOfDataSynchronizer(self._gather)

    def make_shardable(self, dataset: Any, is_training: bool) -> Any:
        """Return the dataset, wrapped if Accelerate has to split it by sample instead of by file."""
        plugin = self._trainer.plugin
        if plugin.settings.same_batch and not is_training and hasattr(dataset, "n_shards"):
            # With --same-batch, evaluation must see the samples in a single process's order. The workers can
            # restore that order if the dataset is split by sample instead of by file.
            return SampleShardedDataset(dataset)
        if self._trainer._is_plain_ddp or not isinstance(dataset, IterableDataset):
            return dataset
        has_uneven_shards = getattr(dataset, "n_shards", 0) % plugin.processes != 0
        return SampleShardedDataset(dataset) if has_uneven_shards else dataset

    def choose_start_epoch_and_batch(
        self,
        stock_start: tuple[int, int],
        checkpoint: str | None,
        max_steps: int,
        epochs: int,
        per_epoch: int,
    ) -> tuple[int, int]:
        """Return the epoch in which training starts, and the number of its batches to skip.

        Args:
            stock_start: the same pair, as the stock Trainer has computed it.
            per_epoch: the number of steps in an epoch.
        """
        trainer = self._trainer
        is_length_unknown = epochs == sys.maxsize
        has_max_steps = trainer.args.max_steps > 0
        if not (has_max_steps and is_length_unknown):
            data.warn_if_epoch_length_changed(trainer.state, per_epoch, has_max_steps)

        self._start = stock_start
        if is_length_unknown and stock_start != (0, 0) and not trainer._is_plain_ddp:
            accumulation_steps = trainer.args.gradient_accumulation_steps
            self._start = find_resume_position(str(checkpoint), accumulation_steps, max_steps)
            self._end_of_data.has_taken_step = True
        return self._start

    def resume_iterable_dataset(self, loader: Any, checkpoint: str | None) -> None:
        """Make an iterable dataset continue at the checkpoint's sample, even at another global batch."""
        restore_and_record_position(self._trainer, loader, checkpoint, self._start)

    def count_items_in_batch_with_timeout(
        self, original: Callable[..., Any], batches: list[Any], device: torch.device
    ) -> Any:
        """Run the stock ``_get_num_items_in_batch``, whose gather gets a timeout unless this is plain DDP."""
        trainer = self._trainer
        if trainer._is_plain_ddp:
            with trainer.plugin.handler.traffic.time_wait():
                return original(batches, device)

        def gather_counts(count: torch.Tensor) -> torch.Tensor:
            self._tokens_by_worker = self._gather(count.tolist())
            return count.new_tensor(self._tokens_by_worker)

        with temporarily_set_attributes(trainer.accelerator, gather=gather_counts):
            return original(batches, device)

    @wraps_method(TrainerLayer.LOCKSTEP, "get_batch_samples")
    def _get_batches_in_lockstep(
        self, original: Method, epoch_iterator: Iterator[Any], num_batches: int, *args: Any, **kwargs: Any
    ) -> Any:
        """Return one step's batches and their number of labelled items, such as tokens.

        An iterable dataset ends on all workers at the same step. Under gossip, the number of items is
        averaged over the processes of each worker.
        """
        trainer = self._trainer
        if trainer._is_plain_ddp:
            return original(epoch_iterator, num_batches, *args, **kwargs)
        if not has_length(trainer.callback_handler.train_dataloader):
            epoch_iterator = iter(self._end_of_data.take_batches(epoch_iterator, num_batches))

        # If the stock get_batch_samples gathers the workers' token counts,
        # count_items_in_batch_with_timeout() stores them in this list.
        self._tokens_by_worker = []
        batches, num_items = original(epoch_iterator, num_batches, *args, **kwargs)
        if self._tokens_by_worker:
            trainer._worker_metrics.record_token_shares(self._tokens_by_worker)
        handler = trainer.plugin.handler
        has_groups = handler.replicas_differ and trainer.plugin.processes > handler.num_separate_workers
        if has_groups and isinstance(num_items, torch.Tensor):
            num_items = data.average_token_count_over_worker_ranks(num_items, trainer.plugin)
        return batches, num_items
