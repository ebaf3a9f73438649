"""Deal a script's data to the slots of a run, as Accelerate deals batches to the workers of DDP."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import BatchSamplerShard, DataLoaderShard, SeedableRandomSampler, get_sampler
from torch.utils.data import DataLoader, IterableDataset, Subset

from hf_decentral.errors import DataError
from hf_decentral.job.config.settings import Settings
from hf_decentral.utils.combinations import ELASTIC, make_refusal
from hf_decentral.utils.seeding import use_temporary_seed


def check_dataset_is_indexable(dataset: Any) -> None:
    """Raise DataError unless the data set supports ``len()`` and indexing."""
    if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__len__"):
        raise make_refusal(ELASTIC, "streamed data", f"the training data is a {type(dataset).__name__}")


def shard_dataset(dataset: Any, host_index: int, num_hosts: int) -> Any:
    """Return the rows that host number ``host_index`` of ``num_hosts`` hosts trains on.

    Shorter shares are padded with the first rows, so that all hosts end an epoch together.
    """
    check_dataset_is_indexable(dataset)
    # A fixed place in each group would give a slot one class, if the classes take turns.
    turns = random.Random(0)
    firsts = range(0, len(dataset), num_hosts)
    rows = [
        (first + (host_index + int(turns.random() * num_hosts)) % num_hosts) % len(dataset)
        for first in firsts
    ]
    return dataset.select(rows) if hasattr(dataset, "column_names") else Subset(dataset, rows)


def shard_loader(
    loader: DataLoader[Any], accelerator: Accelerator, settings: Settings, seeds: dict[int, int]
) -> Any:
    """Prepare a loader so that it yields this process's share of the batches that DDP would read.

    Args:
        seeds: the shuffling seed of each prepared loader, by its index. Loading a checkpoint or joining a
            running job replaces them.
    """
    check_dataset_is_indexable(loader.dataset)
    number = len(accelerator._dataloaders)
    generator = getattr(get_sampler(loader), "generator", None)
    given = accelerator.dataloader_config.data_seed
    seeds.setdefault(number, (generator or torch).initial_seed() if given is None else given)
    prepare = partial(accelerator.prepare, loader)
    dealt: Any = build_sharded_loader(
        prepare, accelerator, settings, lambda: seeds[number], lambda: dealt.iteration
    )
    if dealt is None:
        raise DataError(
            "plugin.shard() was given a loader that is prepared already, or dispatches or has no batches",
            "expected a DataLoader with a batch size or a batch sampler, and dispatch_batches off",
            "call it before accelerator.prepare(), or pass it the data set instead",
        )
    return dealt


def build_sharded_loader(
    prepare_loader: Callable[[], Any],
    accelerator: Accelerator,
    settings: Settings,
    get_seed: Callable[[], int],
    get_epoch: Callable[[], int],
) -> Any | None:
    """Return a loader with this process's share of every global batch, across all hosts of an elastic run.

    Args:
        prepare_loader: a function that returns a loader prepared by the Accelerator. An unprepared loader
            cannot be split, and makes this return None.
        get_seed, get_epoch: return the run's seed and current epoch, so that all hosts shuffle alike.
    """
    state = accelerator.state
    own = (accelerator.num_processes, accelerator.process_index)
    total = (settings.slots or 1) * own[0]
    state.num_processes = total
    state.process_index = (settings.slot or 0) * own[0] + own[1]
    try:
        with use_temporary_seed(get_seed()):
            loader = prepare_loader()
    finally:
        state.num_processes, state.process_index = own
    if total == 1:
        return loader
    shard = loader.batch_sampler if isinstance(loader, DataLoaderShard) else None
    if not isinstance(shard, BatchSamplerShard) or shard.num_processes != total:
        return None
    shard.batch_sampler = SeededBatchSampler(shard.batch_sampler, get_seed, get_epoch)
    return loader


class SeededBatchSampler:
    """A batch sampler that shuffles identically on all hosts, whatever their global random state."""

    def __init__(self, batches: Any, seed: Callable[[], int], epoch: Callable[[], int]) -> None:
        self._batches = batches
        self._seed = seed
        self._epoch = epoch

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__.get("_batches"), name)

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        sampler = getattr(self._batches, "sampler", self._batches)
        seed = (self._seed() + self._epoch()) % 2**64
        if isinstance(sampler, SeedableRandomSampler):
            sampler.initial_seed = seed
            sampler.epoch = 0
        if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
            generator.manual_seed(seed)
        with use_temporary_seed(seed):
            return iter([list(batch) for batch in self._batches])
