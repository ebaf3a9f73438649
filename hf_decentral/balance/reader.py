"""Read the rows of whole steps from a prepared loader, and load only the ranges that this worker computes."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, cycle, islice
from typing import Any, NamedTuple

from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderDispatcher,
    DataLoaderShard,
    IterableDatasetShard,
)
from accelerate.utils import synchronize_rng_states
from torch.utils.data import DataLoader, Dataset, IterableDataset

from hf_decentral.balance.shares import RowRange
from hf_decentral.checkpoint.disks import Gather
from hf_decentral.seeding import use_temporary_seed

Rows = list[Any]
"""Indices into a data set, or the rows themselves if it is a stream."""


class CannotBalanceError(Exception):
    """Raised on all workers if a run must keep equal shares; its text says why. Handled internally."""


class GlobalBatch(NamedTuple):
    """The rows of one optimizer step.

    Attributes:
        batches: DDP's micro-batches: those of worker 0, then those of worker 1, and so on.
        loaded: the collated inputs of the ranges that this worker has loaded so far.
    """

    batches: list[Rows]
    loaded: dict[RowRange, Any]

    @property
    def sizes(self) -> list[int]:
        """The number of rows in each micro-batch."""
        return [len(rows) for rows in self.batches]


class _RangeCollator(Dataset[GlobalBatch]):
    """Loads the requested ranges of a step; a data set, so that DataLoader's processes can do it."""

    def __init__(self, dataset: Any, collate: Callable[[Rows], Any]) -> None:
        self._dataset, self._collate = dataset, collate

    def __getitem__(self, request: tuple[list[Rows], Sequence[RowRange]]) -> GlobalBatch:
        batches, ranges = request
        return GlobalBatch(
            batches, {r: self.collate_rows(batches[r.batch][r.start : r.stop]) for r in ranges}
        )

    def collate_rows(self, rows: Rows) -> Any:
        if isinstance(self._dataset, IterableDataset):
            return self._collate(rows)
        fetch = getattr(self._dataset, "__getitems__", None)
        return self._collate(fetch(rows) if fetch else [self._dataset[row] for row in rows])

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._dataset, name)  # for get_worker_info().dataset


class GlobalBatchReader:
    """Reads the micro-batches that a prepared loader would yield on each of ``workers`` workers.

    Raises:
        CannotBalanceError: the loader does not show the other workers' rows.
    """

    def __init__(self, loader: Any, workers: int, gather: Gather) -> None:
        self.loader, self._workers, self._gather = loader, workers, gather
        if not isinstance(loader, DataLoaderShard | DataLoaderDispatcher):
            raise CannotBalanceError("the training loader is not one that Accelerate has prepared")
        if loader.use_stateful_dataloader:
            raise CannotBalanceError("the training loader is a StatefulDataLoader")
        self._dataset, self.is_stream = loader.dataset, isinstance(loader.dataset, IterableDataset)
        if isinstance(self._dataset, IterableDatasetShard):
            self._splitter, self._dataset = self._dataset, self._dataset.dataset
        else:
            self._splitter = loader if self.is_stream else loader.batch_sampler
        self._check_rows_are_known()
        self._collator = _RangeCollator(self._dataset, loader.collate_fn)

    def _check_rows_are_known(self) -> None:
        splitter = self._splitter
        if isinstance(splitter, BatchSamplerShard):
            known = splitter.num_processes == self._workers and (splitter.even_batches or splitter.drop_last)
        else:
            known = isinstance(splitter, DataLoaderDispatcher | IterableDatasetShard)
            known = known and self.loader.batch_size is not None and not splitter.split_batches
        if not known:
            raise CannotBalanceError("the training loader shards or batches the data in its own way")

    def iterate_steps(
        self, epoch: int, skip: int, accumulation: int, predict: Callable[[list[int]], Sequence[RowRange]]
    ) -> Iterator[GlobalBatch]:
        """Yield the steps of an epoch. Collective.

        Args:
            skip: the micro-batches of each worker that are done already.
            predict: a function from a step's sizes to the ranges that the loader's processes prefetch.

        Raises:
            CannotBalanceError: before the first step, if the workers have different data.
        """
        self.loader.set_epoch(epoch)
        rounds = self._iterate_stream_rounds() if self.is_stream else self._iterate_sampler_rounds(epoch)
        groups = _group_items(islice(rounds, skip, None), accumulation)
        steps = ([rows for own in zip(*group, strict=True) for rows in own] for group in groups)
        if self.is_stream:
            yield from self._end_stream_together(steps)
            return
        # Without processes nothing is gained by loading before the shares are final.
        prefetches = bool(self.loader.num_workers)
        requests = ((step, predict(list(map(len, step))) if prefetches else ()) for step in steps)
        factor = math.ceil(self.loader.prefetch_factor / accumulation) if prefetches else None
        yield from self._make_loader(self._collator, requests, self.loader.num_workers, factor)

    def load_ranges(self, step: GlobalBatch, ranges: Iterable[RowRange]) -> None:
        """Add to ``step.loaded`` the ranges that it lacks."""
        if not (missing := [rows for rows in ranges if rows not in step.loaded]):
            return
        request = step.batches, missing
        if self.is_stream or not self.loader.num_workers:
            step.loaded.update(self._collator[request].loaded)
        else:  # a file that this process opened would be shared by the processes of later epochs
            (loaded,) = self._make_loader(self._collator, [request], 1)
            step.loaded.update(loaded.loaded)

    def _make_loader(
        self,
        dataset: Any,
        requests: Any,
        processes: int,
        prefetch: int | None = None,
        size: int | None = None,
    ) -> DataLoader[Any]:
        return DataLoader(
            dataset,
            batch_size=size,
            sampler=requests,
            collate_fn=_return_unchanged,
            num_workers=processes,
            prefetch_factor=prefetch,
            pin_memory=self.loader.pin_memory and bool(processes) and size is None,
            timeout=self.loader.timeout,
            worker_init_fn=self.loader.worker_init_fn,
            multiprocessing_context=self.loader.multiprocessing_context,
        )

    def _iterate_sampler_rounds(self, epoch: int) -> Iterator[Sequence[Rows]]:
        """Yield one micro-batch for each worker at a time, padded at the end as Accelerate does."""
        shard, sampler = self._splitter, self._splitter.batch_sampler
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
        if self.loader.rng_types is not None:
            synchronize_rng_states(self.loader.rng_types, self.loader.synchronized_generator)
        batches = list(map(list, sampler))
        orders = self._gather(zlib.crc32(repr(batches[:16]).encode()))
        if len(set(orders)) > 1:  # it drew from global generators, which unequal shares put out of step
            self.loader.set_epoch(epoch)
            with use_temporary_seed(orders[0]):
                batches = list(map(list, sampler))
        if len(set(self._gather(hash(tuple(map(len, batches)))))) > 1:
            raise CannotBalanceError("the workers' data sets have different lengths")
        shards = []
        for worker in range(self._workers):
            own = _BatchIterator(map(list, batches), shard.batch_size, shard.drop_last)
            shards.append(
                BatchSamplerShard(own, self._workers, worker, shard.split_batches, shard.even_batches)
            )
        yield from zip(*shards, strict=True)

    def _iterate_stream_rounds(self) -> Iterator[Sequence[Rows]]:
        """Yield one micro-batch for each worker at a time; the first rows pad the last round."""
        loader, size = self.loader, self.loader.batch_size
        first: Rows = []
        try:
            source = self._make_loader(self._dataset, None, loader.num_workers, loader.prefetch_factor, size)
            rounds = _group_items(chain.from_iterable(source), size * self._workers)
            first = next(rounds, [])
        except OSError:
            pass  # under DDP only worker 0 needs the files; its loader reports the error if it lacks them
        if len(set(self._gather(zlib.crc32(repr(first[:2]).encode())))) > 1 or not first:
            raise CannotBalanceError("the workers' streams do not begin with the same rows")
        for rows in chain([first], rounds):
            if len(rows) == size * self._workers or not loader.drop_last:
                # Accelerate's dispatcher shrinks the last micro-batches; its shards fill them.
                each = math.ceil(len(rows) / self._workers) if self._splitter is loader else size
                yield list(_group_items(islice(chain(rows, cycle(first)), each * self._workers), each))

    def _end_stream_together(self, steps: Iterator[list[Rows]]) -> Iterator[GlobalBatch]:
        while count := min(self._gather(len(step := next(steps, [])))):
            yield GlobalBatch(step[:count], {})


class _BatchIterator:
    """Batches that were drawn already, in the form of the batch sampler that ``BatchSamplerShard`` takes."""

    def __init__(self, batches: Iterator[Rows], batch_size: int | None, drop_last: bool) -> None:
        self._batches, self.batch_size, self.drop_last = batches, batch_size, drop_last

    def __iter__(self) -> Iterator[Rows]:
        return self._batches


def _group_items(items: Iterable[Any], size: int) -> Iterator[list[Any]]:
    iterator = iter(items)
    return iter(lambda: list(islice(iterator, size)), [])


def _return_unchanged(item: Any) -> Any:
    return item
