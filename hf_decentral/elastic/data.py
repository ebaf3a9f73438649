"""Each slot's share of the training data, and the place in it at a given step."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sized
from itertools import count, islice
from typing import Any

import torch
from accelerate import skip_first_batches
from accelerate.data_loader import SeedableRandomSampler
from torch.utils.data import (
    IterableDataset,
    RandomSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from hf_decentral.elastic.configs import digest
from hf_decentral.elastic.dealing import SeededBatches
from hf_decentral.errors import DataError

_RANDOM_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
_COMPARED_ROWS = 64


def check_indexed(dataset: Any) -> None:
    """Refuse training data in which a joining host could not find its place."""
    if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__len__"):
        raise DataError(
            f"the training data is a {type(dataset).__name__}",
            "with a lighthouse it has a length and indexed rows, so that a joining host finds its place",
            "load it without streaming",
        )


def shard(dataset: Any, slot: int, slots: int) -> Any:
    """Return one in ``slots`` rows. Shares are filled up with the first rows, so epochs end together."""
    check_indexed(dataset)
    # A fixed place in each group would give a slot one class, if the classes take turns.
    turns = random.Random(0)
    firsts = range(0, len(dataset), slots)
    rows = [(first + (slot + int(turns.random() * slots)) % slots) % len(dataset) for first in firsts]
    return dataset.select(rows) if hasattr(dataset, "column_names") else Subset(dataset, rows)


def describe_rows(dataset: Any) -> dict[str, str]:
    """Return a hash of some rows' stored token ids, if there are any.

    Slots overlap if hosts shuffle or split the data differently. Other columns may hold local paths, and
    transforms and other kinds of dataset may be random, so those are not compared.
    """
    if not hasattr(dataset, "with_format") or "input_ids" not in dataset.column_names:
        return {}
    rows = range(0, len(dataset), max(1, len(dataset) // _COMPARED_ROWS))
    tokens = dataset.with_format(None, columns=["input_ids"])[list(rows)]["input_ids"]
    return {"the training rows or their order": f"hash {digest(tokens)}"}


def step_batches(
    loader: Any, steps: Iterable[int], per_step: int, first_seed: Callable[[int], int]
) -> Iterator[tuple[int, list[Any]]]:
    """Yield consecutive steps with their micro-batches, starting at the first step's place in the data.

    ``first_seed`` maps the loader's present seed to the one with which the run began.
    """
    if not isinstance(loader, Sized) or not hasattr(loader, "set_epoch") or not len(loader):
        raise DataError(
            f"batches() was given a {type(loader).__name__} that is empty or not prepared",
            "expected a prepared DataLoader with at least one batch",
            "pass it through accelerator.prepare(), or read the data yourself inside plugin.steps()",
        )
    batches, shuffle = None, _shuffler(loader, first_seed)  # before joining changes the seed
    for step in steps:
        batches = batches or _endless(loader, step * per_step, shuffle)
        yield step, list(islice(batches, per_step))


def _shuffler(loader: Any, first_seed: Callable[[int], int]) -> Callable[[int], object]:
    """Return a function that seeds an epoch's order. In a new order, a returning host would repeat rows."""
    sampler = loader
    while inner := getattr(sampler, "batch_sampler", None) or getattr(sampler, "sampler", None):
        if isinstance(sampler := inner, SeededBatches):
            return lambda epoch: None
    if isinstance(sampler, SeedableRandomSampler) or not isinstance(sampler, _RANDOM_SAMPLERS):
        return lambda epoch: None
    generator = sampler.generator = sampler.generator or torch.Generator().manual_seed(torch.initial_seed())
    own = first_seed(generator.initial_seed())  # joining may replace it by that of the run
    return lambda epoch: generator.manual_seed((first_seed(own) + epoch) % 2**64)


def _endless(loader: Any, taken: int, shuffle: Callable[[int], object]) -> Iterator[Any]:
    first, skipped = divmod(taken, len(loader))
    for epoch in count(first):
        rest = skip_first_batches(loader, skipped) if epoch == first and skipped else loader
        loader.set_epoch(epoch)  # dealt batches read it there
        rest.set_epoch(epoch)
        shuffle(epoch)
        for batch in rest:
            rest.end_of_dataloader = False  # or accumulate() would cut short a step that spans two epochs
            yield batch
