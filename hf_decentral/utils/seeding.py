"""Draw random numbers from a seed without disturbing a script's own."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch


@contextmanager
def use_temporary_seed(seed: int) -> Iterator[None]:
    """Seed the global generators of Python, NumPy and torch on the CPU, and restore them afterwards."""
    states = _get_global_rng_states()
    random.seed(seed)
    np.random.seed(seed % 2**32)
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:
        _set_global_rng_states(states)


def iterate_with_own_seed[T](items: Iterable[T], seed: int) -> Iterator[T]:
    """Iterate over ``items``, which alone draw from global generators that began with ``seed``."""
    with use_temporary_seed(seed):
        iterator = iter(items)
        own = _get_global_rng_states()
    while True:
        outside = _get_global_rng_states()
        _set_global_rng_states(own)
        try:
            item = next(iterator)
        except StopIteration:
            return
        finally:
            own = _get_global_rng_states()
            _set_global_rng_states(outside)
        yield item


def _get_global_rng_states() -> tuple[Any, ...]:
    return random.getstate(), np.random.get_state(), torch.get_rng_state()


def _set_global_rng_states(states: tuple[Any, ...]) -> None:
    random.setstate(states[0])
    np.random.set_state(states[1])
    torch.set_rng_state(states[2])
