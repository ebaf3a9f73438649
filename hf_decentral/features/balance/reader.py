"""Read the rows of whole steps from a prepared loader, and load only the ranges that this worker computes."""

from __future__ import annotations

import copy
import math
import pickle
import random
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, MutableMapping, Sequence
from functools import partial
from itertools import chain, count, islice, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderDispatcher,
    DataLoaderShard,
    IterableDatasetShard,
)
from torch.utils.data import DataLoader, Dataset, IterableDataset
from transformers.trainer_utils import seed_worker

from hf_decentral.features.balance.lengths.inputs import count_tokens
from hf_decentral.features.balance.lengths.plan import SampleGroup
from hf_decentral.features.balance.order import (
    CannotBalanceError,
    Rows,
    iterate_first_workers_stream,
    iterate_in_chunks,
    iterate_sampler_batches_by_worker,
    iterate_stream_batches_by_worker,
)
from hf_decentral.features.balance.shares import RowRange, list_whole_ranges
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.utils.combinations import SAME_BATCH
from hf_decentral.utils.log import print_notice_once_per_terminal

Pass = RowRange | SampleGroup
"""The samples of one forward pass."""


class GlobalBatch(NamedTuple):
    """The training examples (rows) of one optimizer step, over all workers.

    Attributes:
        batches: the micro-batches that DDP's worker 0 would read, then those of worker 1, and so on. Each
            lists indices into the data set, or the examples themselves if it is a stream.
        loaded: the model inputs that this worker has collated so far, by their samples.
        is_random: whether random numbers were drawn for the inputs that it was created with.
    """

    batches: list[Rows]
    loaded: dict[Pass, Any]
    is_random: bool = False

    @property
    def micro_batch_sizes(self) -> list[int]:
        """The number of rows in each micro-batch."""
        return [len(rows) for rows in self.batches]


def join_rounds(rounds: Iterable[Sequence[Rows]]) -> list[Rows]:
    """Return a step's micro-batches, worker by worker, from rounds that hold one for each worker."""
    return [rows for worker_batches in zip(*rounds, strict=True) for rows in worker_batches]


def _snapshot_random_state(collator: object) -> tuple[object, ...]:
    """Return a value that changes with each draw from a global CPU generator, or from the collator's."""
    collator = getattr(collator, "data_collator", collator)  # the Trainer may have wrapped it
    generators = torch.default_generator, getattr(collator, "generator", None)
    states = [g.get_state().numpy().tobytes() for g in generators if isinstance(g, torch.Generator)]
    return random.getstate(), pickle.dumps(np.random.get_state(legacy=False)), states


def _seed_as_first_rank(worker_init_fn: Callable[[int], None] | None) -> Callable[[int], None] | None:
    """Return the ``worker_init_fn`` of a single process; the Trainer's adds the rank to each seed."""
    if isinstance(worker_init_fn, partial) and worker_init_fn.func is seed_worker:
        return partial(worker_init_fn, rank=0) if "rank" in worker_init_fn.keywords else worker_init_fn
    return worker_init_fn


class _RowRangeCollator(Dataset[GlobalBatch]):
    """Loads the requested ranges of a step; a data set, so that DataLoader's processes can do it."""

    def __init__(self, dataset: Any, collate: Callable[[Rows], Any]) -> None:
        vars(self).update(_dataset=dataset, _collate=collate)

    def __getitem__(self, request: tuple[list[Rows], Sequence[RowRange]]) -> GlobalBatch:
        batches, ranges = request
        before = _snapshot_random_state(self._collate)
        loaded: dict[Pass, Any] = {}
        for part in ranges:
            loaded |= self._collate_range(batches[part.batch], part)
        return GlobalBatch(batches, loaded, _snapshot_random_state(self._collate) != before)

    def _collate_range(self, rows: Rows, part: RowRange) -> dict[Pass, Any]:
        """Return a range's inputs; and its micro-batch's, if only those have the script's token count."""
        inputs = self._collate_rows(rows[part.start : part.stop])
        is_padded = _is_padded_text(inputs, part.size)
        if part.size == len(rows) or not (is_padded or (count_tokens(inputs) and "input_ids" in inputs)):
            return {part: inputs}
        whole = self._collate_rows(rows)
        if not (is_padded and _is_padded_text(whole, len(rows))):  # such as pairs, or packed samples
            return {part: inputs, RowRange(part.batch, 0, len(rows)): whole}
        # Pad as DDP does: padding on the left shifts positions, and padding may have labels.
        inputs.update({name: x[part.start : part.stop] for name, x in whole.items()})
        return {part: inputs}

    def _collate_rows(self, rows: Rows) -> Any:
        if not isinstance(self._dataset, IterableDataset):
            fetch = getattr(self._dataset, "__getitems__", None)
            rows = fetch(rows) if fetch else [self._dataset[row] for row in rows]
        if isinstance(rows, list):  # a row may be collated again, and collators pop keys
            rows = [copy.copy(row) if isinstance(row, Mapping) else row for row in rows]
        return self._collate(rows)

    # A worker_init_fn gets this object as get_worker_info().dataset.
    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_dataset" not in vars(self):
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._dataset, name, value)


def _is_sliceable(inputs: object, samples: int) -> bool:
    """Return whether collated inputs hold only tensors with one entry for each sample."""
    return isinstance(inputs, MutableMapping) and all(
        isinstance(x, torch.Tensor) and x.shape[:1] == (samples,) for x in inputs.values()
    )


def _is_padded_text(inputs: object, rows: int) -> bool:
    """Return whether collated inputs hold tokens, and only tensors with one entry for each row."""
    return isinstance(inputs, Mapping) and "input_ids" in inputs and _is_sliceable(inputs, rows)


def _slice_row_ranges(step: GlobalBatch, ranges: Iterable[RowRange]) -> list[RowRange]:
    """Add ranges to a step whose micro-batches are all loaded, and return those that cannot be sliced."""
    missing = []
    for part in ranges:
        size = len(step.batches[part.batch])
        whole = step.loaded[RowRange(part.batch, 0, size)]
        if part.size == size:
            step.loaded[part] = whole
        elif _is_sliceable(whole, size):
            sliced = copy.copy(whole)  # keeps the kind of mapping
            sliced.update({name: x[part.start : part.stop] for name, x in whole.items()})
            step.loaded[part] = sliced
        else:
            missing.append(part)
    return missing


def _return_unchanged(item: Any) -> Any:
    return item


class GlobalBatchReader:
    """Reads the micro-batches that a prepared loader would yield on each of ``workers`` workers.

    Under ``same_batch`` these are only the processes of one worker, and all others read along. If that is
    one process and loading draws random numbers, each loads all micro-batches, to draw what it does.

    Attributes:
        loading_seconds: how long this process has loaded, or waited for, the ranges of the latest step.

    Raises:
        CannotBalanceError: the loader does not show the other workers' rows.
    """

    def __init__(self, loader: Any, workers: int, gather: Gather) -> None:
        self.loader = loader
        self.workers = workers
        self._gather = gather
        if not isinstance(loader, DataLoaderShard | DataLoaderDispatcher):
            raise CannotBalanceError("the training loader is not one that Accelerate has prepared")
        if loader.use_stateful_dataloader:
            raise CannotBalanceError("the training loader is a StatefulDataLoader")
        self._dataset = loader.dataset
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        if isinstance(self._dataset, IterableDatasetShard):
            self._splitter = self._dataset
            self._dataset = self._dataset.dataset
        else:
            self._splitter = loader if self.is_stream else loader.batch_sampler
        self._check_loader_sharding_is_supported()
        self._collator = _RowRangeCollator(self._dataset, loader.collate_fn)
        self._loads_whole_steps = workers == 1 and not self.is_stream
        self._is_random = False
        self._spare_seeds = count(torch.initial_seed() % 2**32 + 1)
        self.loading_seconds = 0.0

    def _check_loader_sharding_is_supported(self) -> None:
        splitter = self._splitter
        if isinstance(splitter, BatchSamplerShard):
            has_whole_rounds = splitter.even_batches or splitter.drop_last or self.workers == 1
            known = splitter.num_processes == self.workers and has_whole_rounds
        else:
            known = isinstance(splitter, DataLoaderDispatcher | IterableDatasetShard)
            known = known and self.loader.batch_size is not None
            known = known and (self.workers == 1 or not splitter.split_batches)
        if not known:
            raise CannotBalanceError("the training loader shards or batches the data in its own way")

    def iterate_global_batches(
        self, epoch: int, skip: int, accumulation: int, predict: Callable[[list[int]], Sequence[RowRange]]
    ) -> Iterator[GlobalBatch]:
        """Yield the steps of an epoch. Collective.

        Args:
            skip: the micro-batches of each worker that are done already.
            predict: a function from a step's sizes to the ranges that the loader's processes prefetch.

        Raises:
            CannotBalanceError: before the first step, if the workers have different data.
        """
        loader = self.loader
        if self.is_stream:
            processes = loader.num_workers, loader.prefetch_factor
            make = partial(self._make_loader, self._dataset, None, *processes, loader.batch_size)
            rounds = iterate_stream_batches_by_worker(loader, make, self.workers, epoch, self._gather)
        else:
            rounds = iterate_sampler_batches_by_worker(loader, epoch, self._gather)
        steps: Iterator[list[Rows]] = map(
            join_rounds, iterate_in_chunks(islice(rounds, skip, None), accumulation)
        )
        if self.is_stream:
            for batches in iterate_first_workers_stream(steps, self._gather):
                self.loading_seconds = 0.0
                yield GlobalBatch(batches, {})
            return
        generator = loader.generator if self.workers == 1 else None
        if self._loads_whole_steps:
            pending = yield from self._iterate_whole_steps(steps)
            if not pending:
                return
            steps = chain(pending, steps)
            generator = self._make_spare_generator()
        # Without processes nothing is gained by loading before the shares are final.
        prefetches = bool(self.loader.num_workers)
        requests = ((step, predict(list(map(len, step))) if prefetches else ()) for step in steps)
        factor = math.ceil(self.loader.prefetch_factor / accumulation) if prefetches else None
        asked = time.monotonic()
        for step in self._make_loader(
            self._collator, requests, loader.num_workers, factor, generator=generator
        ):
            self._announce_different_draws(step)
            self.loading_seconds = time.monotonic() - asked
            yield step
            asked = time.monotonic()

    def _iterate_whole_steps(
        self, steps: Iterator[list[Rows]]
    ) -> Generator[GlobalBatch, None, Sequence[list[Rows]]]:
        """Load all micro-batches as one process does, but stop after the first step if it draws nothing.

        Returns:
            The steps that were read ahead and not yielded; none only at the end of the epoch.
        """
        pending: deque[list[Rows]] = deque()

        def iterate_requests() -> Iterator[tuple[list[Rows], list[RowRange]]]:
            for step in steps:
                pending.append(step)
                yield from ((step, [whole]) for whole in list_whole_ranges(map(len, step)))

        processes = self.loader.num_workers, self.loader.prefetch_factor
        source = self._make_loader(
            self._collator, iterate_requests(), *processes, generator=self.loader.generator
        )
        source.worker_init_fn = _seed_as_first_rank(source.worker_init_fn)
        loaded: dict[Pass, Any] = {}
        # Each batch is used once the next is loaded, as in Accelerate. An evaluation draws after both.
        padded: Iterable[Any] = chain(source, [None])
        for batch, _ in pairwise(padded):
            loaded.update(batch.loaded)
            self._is_random |= batch.is_random
            if len(loaded) == len(pending[0]):
                self._loads_whole_steps = self._is_random
                yield GlobalBatch(pending.popleft(), loaded, self._is_random)
                if not self._loads_whole_steps:
                    break
                loaded = {}
        return pending

    def load_missing_row_ranges(self, step: GlobalBatch, ranges: Iterable[RowRange]) -> None:
        """Add to ``step.loaded`` the ranges that it lacks."""
        missing = [rows for rows in ranges if rows not in step.loaded]
        if self._loads_whole_steps:
            missing = _slice_row_ranges(step, missing)
            self._loads_whole_steps = not missing
        if not missing:
            return
        request = (step.batches, missing)
        began = time.monotonic()
        if self.is_stream or not self.loader.num_workers:
            loaded = self._collator[request]
        else:  # a file that this process opened would be shared by the processes of later epochs
            (loaded,) = self._make_loader(
                self._collator, [request], 1, generator=self._make_spare_generator()
            )
        self._announce_different_draws(loaded)
        step.loaded.update(loaded.loaded)
        self.loading_seconds += time.monotonic() - began

    def _make_spare_generator(self) -> torch.Generator | None:
        """Return the generator of a DataLoader that one process lacks, so that the global state stays its."""
        return torch.Generator().manual_seed(next(self._spare_seeds)) if self.workers == 1 else None

    def _announce_different_draws(self, share: GlobalBatch) -> None:
        if share.is_random and self.workers == 1:
            print_notice_once_per_terminal(
                f"{SAME_BATCH}: the data set or collator draws other random numbers than on one worker "
                "alone. They are equal only if the data set is no stream, the first step draws some, and a "
                "split batch holds only tensors with one entry for each sample."
            )

    def _make_loader(
        self,
        dataset: Any,
        requests: Any,
        processes: int,
        prefetch: int | None = None,
        size: int | None = None,
        collate: Callable[[Any], Any] = _return_unchanged,
        generator: torch.Generator | None = None,
    ) -> DataLoader[Any]:
        return DataLoader(
            dataset,
            batch_size=size,
            sampler=requests,
            collate_fn=collate,
            num_workers=processes,
            prefetch_factor=prefetch,
            pin_memory=self.loader.pin_memory and bool(processes) and size is None,
            generator=generator,
            timeout=self.loader.timeout,
            worker_init_fn=self.loader.worker_init_fn,
            multiprocessing_context=self.loader.multiprocessing_context,
        )
