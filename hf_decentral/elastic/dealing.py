"""Deal the batches of a script's own sampler to all slots, as Accelerate deals them to the workers of DDP."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from accelerate import Accelerator
from accelerate.data_loader import BatchSamplerShard, DataLoaderShard, SeedableRandomSampler

from hf_decentral.elastic.config import ElasticConfig


def deal_batches(
    build: Callable[[], Any],
    accelerator: Accelerator,
    config: ElasticConfig,
    seed: Callable[[], int],
    epoch: Callable[[], int],
) -> Any | None:
    """Return a loader with this process's share of every global batch.

    Args:
        build: returns a loader that the Accelerator has prepared. If it has not, the result is None.
        seed, epoch: return the run's seed and the present epoch, which fix the order on all hosts alike.
    """
    state, own = accelerator.state, (accelerator.num_processes, accelerator.process_index)
    total = config.slots * own[0]
    state.num_processes, state.process_index = total, config.slot * own[0] + own[1]
    try:
        with _seeded(seed()):
            loader = build()
    finally:
        state.num_processes, state.process_index = own
    if total == 1:
        return loader
    shard = loader.batch_sampler if isinstance(loader, DataLoaderShard) else None
    if not isinstance(shard, BatchSamplerShard) or shard.num_processes != total:
        return None
    shard.batch_sampler = SeededBatches(shard.batch_sampler, seed, epoch)
    return loader


class SeededBatches:
    """A batch sampler whose order is the same on all hosts, though each has its own random numbers."""

    def __init__(self, batches: Any, seed: Callable[[], int], epoch: Callable[[], int]) -> None:
        self._batches, self._seed, self._epoch = batches, seed, epoch

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__.get("_batches"), name)

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        sampler = getattr(self._batches, "sampler", self._batches)
        seed = (self._seed() + self._epoch()) % 2**64
        if isinstance(sampler, SeedableRandomSampler):
            sampler.initial_seed, sampler.epoch = seed, 0
        if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
            generator.manual_seed(seed)
        with _seeded(seed):
            return iter([list(batch) for batch in self._batches])


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    """Seed the global generators of Python, NumPy and torch on the CPU, and restore them afterwards."""
    states = random.getstate(), np.random.get_state(), torch.get_rng_state()
    random.seed(seed)
    np.random.seed(seed % 2**32)
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])
        torch.set_rng_state(states[2])
