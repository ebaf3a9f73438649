"""Keep torch from warning about ``find_unused_parameters=True`` where the Trainer, not the user, chose it.

Switching the search off would break models with unused parameters and change DDP's buckets. The warning comes
from C++, past Python's filters, but only once in a process: so it is provoked where it can be caught.
"""

from __future__ import annotations

import warnings
from contextlib import suppress
from functools import cache
from typing import Any

import torch
import torch.distributed as dist


@cache
def silence_unused_parameters_warning() -> None:
    """Suppress DDP's one-time ``find_unused_parameters`` warning by triggering it on a dummy reducer."""

    def trigger_warning(_: float) -> float:
        reducer_class: Any = vars(dist)["Reducer"]
        weight = torch.zeros(1, device="cpu", requires_grad=True)
        reducer = reducer_class([weight], [[0]], [4], dist.group.WORLD, find_unused_parameters=True)
        reducer.prepare_for_backward([weight * 2])
        return 0.0

    # If another version of torch takes other arguments, the warning merely stays.
    with suppress(TypeError, RuntimeError, KeyError), warnings.catch_warnings(), torch.enable_grad():
        warnings.simplefilter("ignore")
        # Inside a tensor's method, C++ warnings become Python's.
        torch.zeros(1, device="cpu").apply_(trigger_warning)
