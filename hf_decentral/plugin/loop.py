"""Support ``plugin.steps`` and ``plugin.batches``: the state of a loop, and its place in the data."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sized
from functools import partial
from itertools import count, islice
from typing import Any

import torch
from accelerate import Accelerator, skip_first_batches
from accelerate.data_loader import SeedableRandomSampler
from torch.utils.data import (
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from hf_decentral.errors import DataError
from hf_decentral.plugin.dealing import SeededBatchSampler

_RANDOM_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


def iterate_step_batches(
    loader: Any, steps: Iterable[int], accelerator: Accelerator, seeds: dict[int, int]
) -> Iterator[tuple[int, Any]]:
    """Yield ``(step, micro-batches)`` for each of ``steps``, skipping the batches of earlier steps.

    ``seeds`` holds the shuffling seed with which the run began, by the index of each prepared loader, so that
    a resumed run keeps its data order.
    """
    balanced, loader = (loader, loader.loader) if hasattr(loader, "iterate_steps") else (None, loader)
    if not isinstance(loader, Sized) or not hasattr(loader, "set_epoch") or not len(loader):
        raise DataError(
            f"batches() was given a {type(loader).__name__} that is empty or not prepared",
            "expected a prepared DataLoader with at least one batch",
            "pass it through accelerator.prepare(), or read the data yourself inside plugin.steps()",
        )
    number = next((k for k, held in enumerate(accelerator._dataloaders) if held is loader), -1)
    shuffle = _make_epoch_seeder(loader, partial(seeds.setdefault, number))  # before joining changes it
    batches = None
    shares = None
    per_step = accelerator.gradient_accumulation_steps
    for step in steps:
        if balanced is not None:
            shares = shares or balanced.iterate_steps(step * per_step, shuffle)
            if (own := next(shares, None)) is not None:
                yield step, own
                continue
        batches = batches or _cycle_batches(loader, step * per_step, shuffle)
        yield step, list(islice(batches, per_step))


def _make_epoch_seeder(loader: Any, get_initial_seed: Callable[[int], int]) -> Callable[[int], object]:
    """Return a function that seeds the loader's shuffling for a given epoch.

    A restarted host then reads the same order as before, and repeats no rows.
    """
    sampler = loader
    while inner := getattr(sampler, "batch_sampler", None) or getattr(sampler, "sampler", None):
        if isinstance(sampler := inner, SeededBatchSampler):
            return lambda epoch: None
    if isinstance(sampler, SeedableRandomSampler) or not isinstance(sampler, _RANDOM_SAMPLERS):
        return lambda epoch: None
    generator = sampler.generator = sampler.generator or torch.Generator().manual_seed(torch.initial_seed())
    own = get_initial_seed(generator.initial_seed())  # joining may replace it by that of the run
    return lambda epoch: generator.manual_seed((get_initial_seed(own) + epoch) % 2**64)


def _cycle_batches(loader: Any, num_to_skip: int, seed_epoch: Callable[[int], object]) -> Iterator[Any]:
    first, skipped = divmod(num_to_skip, len(loader))
    for epoch in count(first):
        rest = skip_first_batches(loader, skipped) if epoch == first and skipped else loader
        loader.set_epoch(epoch)  # dealt batches read it there
        rest.set_epoch(epoch)
        seed_epoch(epoch)
        for batch in rest:
            rest.end_of_dataloader = False  # or accumulate() would cut short a step that spans two epochs
            yield batch


class _LoaderSeedState:
    """Wraps the loaders' shuffling seeds in a ``state_dict`` interface, to send them to a joining host."""

    def __init__(self, seeds: dict[int, int]) -> None:
        self.state_dict = seeds.copy
        self.load_state_dict = seeds.update


def collect_stateful_objects(accelerator: Accelerator, seeds: dict[int, int]) -> dict[str, Any]:
    """Return by name the schedulers, registered objects, data seeds and scaler that a joining host needs."""
    objects: dict[str, Any] = {f"scheduler {k}": held for k, held in enumerate(accelerator._schedulers)}
    objects |= {f"registered object {k}": held for k, held in enumerate(accelerator._custom_objects)}
    objects["the order of the data"] = _LoaderSeedState(seeds)
    if accelerator.scaler is not None:
        objects["the loss scaler"] = accelerator.scaler
    return objects
