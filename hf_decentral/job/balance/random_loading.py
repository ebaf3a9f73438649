"""Support the loading of micro-batches whose transform or collator draws random numbers."""

from __future__ import annotations

import copy
import pickle
import random
from collections.abc import Callable, Iterable, Iterator, MutableMapping
from functools import partial
from itertools import chain, pairwise
from typing import Any

import numpy as np
import torch
from transformers.trainer_utils import seed_worker

from hf_decentral.job.balance.shares import RowRange


def snapshot_random_state(collator: object) -> tuple[object, ...]:
    """Return a value that changes with each draw from a global CPU generator, or from the collator's."""
    collator = getattr(collator, "data_collator", collator)  # the Trainer may have wrapped it
    generators = torch.default_generator, getattr(collator, "generator", None)
    states = [g.get_state().numpy().tobytes() for g in generators if isinstance(g, torch.Generator)]
    return random.getstate(), pickle.dumps(np.random.get_state(legacy=False)), states


def seed_as_first_rank(worker_init_fn: Callable[[int], None] | None) -> Callable[[int], None] | None:
    """Return the ``worker_init_fn`` of a single process; the Trainer's adds the rank to each seed."""
    if isinstance(worker_init_fn, partial) and worker_init_fn.func is seed_worker:
        return partial(worker_init_fn, rank=0) if "rank" in worker_init_fn.keywords else worker_init_fn
    return worker_init_fn


def iterate_one_ahead(batches: Iterable[Any]) -> Iterator[Any]:
    """Yield each batch once the next is loaded, as Accelerate does. An evaluation draws after both."""
    return (batch for batch, _ in pairwise(chain(batches, [None])))


def is_sliceable(inputs: object, samples: int) -> bool:
    """Return whether collated inputs hold only tensors with one entry for each sample."""
    return isinstance(inputs, MutableMapping) and all(
        isinstance(x, torch.Tensor) and x.shape[:1] == (samples,) for x in inputs.values()
    )


def slice_inputs(inputs: MutableMapping[str, torch.Tensor], part: RowRange) -> Any:
    """Return a part of a collated micro-batch, in the same kind of mapping."""
    sliced = copy.copy(inputs)
    sliced.update({name: x[part.start : part.stop] for name, x in inputs.items()})
    return sliced
