"""Draw the same micro-batches from a sampler or a stream on every worker, in the order that DDP reads them.

A *round* holds one micro-batch for each worker.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched, chain, cycle, islice, tee
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher
from accelerate.utils import recursively_apply, synchronize_rng_states
from torch import Tensor

from hf_decentral.features.comparison.fingerprint import compute_rows_checksum
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.utils.log import print_notice_once_per_terminal
from hf_decentral.utils.seeding import iterate_with_own_seed

Rows = list[Any]
"""Indices into a data set, or the rows themselves if it is a stream."""

_COMPARED_BATCHES = 16
# Their samplers draw from the global generators only when an epoch begins.
_KNOWN_PACKAGES = ("torch.", "accelerate.", "transformers.", "hf_decentral.")


class CannotBalanceError(Exception):
    """Raised on all workers if a run must keep equal shares; its text says why. Handled internally."""


def iterate_sampler_batches_by_worker(loader: Any, epoch: int, gather: Gather) -> Iterator[Sequence[Rows]]:
    """Yield the rounds of a prepared loader's epoch, padded at the end as Accelerate does. Collective."""
    shard = loader.batch_sampler
    sampler = loader.batch_sampler.batch_sampler
    if loader.rng_types is not None:
        synchronize_rng_states(loader.rng_types, loader.synchronized_generator)
    if len(set(gather(len(sampler) if _has_length(sampler) else -1))) > 1:
        raise CannotBalanceError("the workers' data sets have different lengths")
    kinds = type(sampler), type(getattr(sampler, "sampler", sampler))
    # Unequal shares put the workers' global generators out of step.
    orders = [iterate_with_own_seed(sampler, _agree_on_epoch_seed(epoch, gather))]
    if all(kind.__module__.startswith(_KNOWN_PACKAGES) for kind in kinds):
        orders.insert(0, sampler)
    for order in orders:
        loader.set_epoch(epoch)
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
        first = list(islice(batches := map(list, order), _COMPARED_BATCHES))
        if len(set(gather(compute_rows_checksum(first)))) == 1:
            break
    else:
        raise CannotBalanceError("the workers' samplers draw different samples")
    if shard.num_processes == 1:  # nothing is dealt or padded
        yield from ([batch] for batch in chain(first, batches))
        return
    shards = (
        BatchSamplerShard(
            _PrefetchedBatchSampler(copy, shard), shard.num_processes, worker, shard.split_batches
        )
        for worker, copy in enumerate(tee(chain(first, batches), shard.num_processes))
    )
    yield from zip(*shards, strict=True)


def _has_length(sampler: Any) -> bool:
    try:
        return len(sampler) >= 0
    except (TypeError, OverflowError):
        return False


class _PrefetchedBatchSampler:
    """Batches that were drawn already, in the form of the batch sampler that ``BatchSamplerShard`` takes."""

    def __init__(self, batches: Iterator[Rows], shard: BatchSamplerShard) -> None:
        self._batches = batches
        self.batch_size = shard.batch_size
        self.drop_last = shard.drop_last

    def __iter__(self) -> Iterator[Rows]:
        return map(list, self._batches)  # copies, since the shard pads the last one in place


def iterate_stream_batches_by_worker(
    loader: Any, make_loader: Callable[..., Iterable[Rows]], workers: int, epoch: int, gather: Gather
) -> Iterator[Sequence[Rows]]:
    """Yield the rounds of a stream, which every worker reads whole. Its first rows pad the last. Collective.

    Args:
        make_loader: a function from a ``collate_fn`` to a DataLoader over the whole stream.
    """
    loader.set_epoch(epoch)
    size = loader.batch_size
    seed = _agree_on_epoch_seed(epoch, gather)
    source = make_loader(_convert_tensors_to_bytes if loader.num_workers else list)
    first: Rows = []
    try:
        batches = iterate_with_own_seed(source, seed)
        batches = map(_restore_tensors, batches) if loader.num_workers else batches
        # Each of a loader's processes may end with a short batch, which one worker takes as it is.
        rounds = batches if workers == 1 else iterate_in_chunks(chain.from_iterable(batches), size * workers)
        first = next(rounds, [])
    except OSError:
        pass  # under DDP only worker 0 needs the files; its loader reports the error if it lacks them
    if len(set(gather(compute_rows_checksum(first)))) > 1 or not first:
        raise CannotBalanceError("the workers' streams do not begin with the same samples")
    for rows in chain([first], rounds):
        if len(rows) == size * workers or not loader.drop_last:
            # Accelerate's dispatcher shrinks the last micro-batches; its shards fill them.
            each = math.ceil(len(rows) / workers) if isinstance(loader, DataLoaderDispatcher) else size
            yield list(iterate_in_chunks(islice(chain(rows, cycle(first)), each * workers), each))


def iterate_first_workers_stream(steps: Iterator[list[Rows]], gather: Gather) -> Iterator[list[Rows]]:
    """Yield the steps of the first worker's stream, which DDP would read too. Collective."""
    worker_id = uuid.uuid4().hex
    while True:
        step = next(steps, [])
        worker_ids, checksums = zip(*gather((worker_id, compute_rows_checksum(step))), strict=True)
        if len(set(checksums)) > 1:  # Otherwise samples would be repeated or left out.
            print_notice_once_per_terminal(
                "balance: the workers' streams have begun to differ, so the first worker sends its samples "
                "to the others. To save that traffic, seed the stream alike on all workers."
            )
            step = gather(step if worker_id == worker_ids[0] else None)[0]
        if not step:
            return
        yield step


class _TensorBytes:
    """A tensor that a loader's process sends by value.

    As a tensor it would hold a file descriptor, and the uncollated rows of a step can exceed their limit.
    """

    def __init__(self, tensor: Tensor) -> None:
        self._dtype = tensor.dtype
        self._shape = tensor.shape
        self._data = tensor.detach().contiguous().view(-1).view(torch.uint8).numpy()

    def to_tensor(self) -> Tensor:
        if not self._data.size:
            return torch.empty(self._shape, dtype=self._dtype)
        return torch.from_numpy(self._data).view(self._dtype).view(self._shape)


def _convert_tensors_to_bytes(rows: Rows) -> Any:
    return recursively_apply(_TensorBytes, rows, test_type=lambda x: type(x) is Tensor and not x.is_sparse)


def _restore_tensors(rows: Rows) -> Any:
    return recursively_apply(_TensorBytes.to_tensor, rows, test_type=lambda x: isinstance(x, _TensorBytes))


def _agree_on_epoch_seed(epoch: int, gather: Gather) -> int:
    return int(gather(torch.initial_seed() % 2**32)[0] + epoch)


def iterate_in_chunks(items: Iterable[Any], size: int) -> Iterator[list[Any]]:
    """Yield lists of ``size`` items; the last may be shorter."""
    return map(list, batched(items, size))  # noqa: B911 (torch 2.11's images have Python 3.12)
