"""Undo Accelerate's sharding of a loader, so that it yields the batches of a single process."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from typing import Any

import torch
from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderDispatcher,
    DataLoaderShard,
    IterableDatasetShard,
)
from accelerate.utils import find_batch_size
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler


class UnshardedLoader(DataLoaderShard):
    """Yields all batches of a DataLoader, and tells ``gather_for_metrics`` the size of the last one."""

    def __init__(self, base: DataLoader[Any], source: object, device: torch.device) -> None:
        # Accelerate does not trim the last results of a loader that it has not prepared.
        super().__init__(base.dataset, device, _drop_last=getattr(source, "_drop_last", True))
        self.base_dataloader = base
        self._is_dispatched = isinstance(source, DataLoaderDispatcher)

    def __iter__(self) -> Iterator[Any]:
        for inputs in super().__iter__():
            if self._is_dispatched and self.end_of_dataloader:
                self.remainder = find_batch_size(inputs)
            yield inputs

    @property
    def is_sequential(self) -> bool:
        """Whether the samples come in the order of the data set."""
        return isinstance(getattr(self.batch_sampler, "sampler", None), SequentialSampler)


def unshard_loader(loader: Any, device: torch.device) -> UnshardedLoader | None:
    """Return a loader of all batches, or None if the script may have sharded the data itself."""
    if isinstance(loader, DataLoaderShard | DataLoaderDispatcher):
        if "_unsharded" not in vars(loader):  # kept for its persistent workers
            base = _copy_without_shards(loader)
            loader._unsharded = None if base is None else UnshardedLoader(base, loader, device)
        unsharded: UnshardedLoader | None = loader._unsharded
        return unsharded
    sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    is_complete = type(sampler) in (SequentialSampler, RandomSampler)
    return UnshardedLoader(loader, loader, device) if is_complete else None


def _copy_without_shards(loader: DataLoaderShard | DataLoaderDispatcher) -> DataLoader[Any] | None:
    base: DataLoader[Any] = copy(loader.base_dataloader)
    fields = vars(base)  # a DataLoader refuses assignments
    fields["_iterator"] = None
    if isinstance(shard := base.dataset, IterableDatasetShard):
        batches = BatchSampler(base.sampler, shard.batch_size, shard.drop_last)
        fields.update(dataset=shard.dataset, batch_size=shard.batch_size, batch_sampler=batches)
        return base
    for name in ("batch_sampler", "sampler"):
        if isinstance(fields[name], BatchSamplerShard):
            fields[name] = fields[name].batch_sampler
            return base
    return base if isinstance(loader, DataLoaderDispatcher) else None
