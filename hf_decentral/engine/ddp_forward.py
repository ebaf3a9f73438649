"""Name a lost worker in DDP's forward pass, which broadcasts buffers and, once, the order of its buckets.

It is also the first place where the arguments of ``model.join()`` can be seen.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from torch import nn
from torch._compile import _disable_dynamo
from torch.nn.parallel import DistributedDataParallel

logger = logging.getLogger(__name__)
Naming = Callable[[], AbstractContextManager[None]]


def name_lost_peers(model: nn.Module, naming: Naming) -> None:
    """Run what DDP does before each forward pass inside ``naming()``; leave other models as they are."""
    if not isinstance(model, DistributedDataParallel):
        model = getattr(model, "_orig_mod", model)  # of torch.compile
    # The Python reducer sends nothing here, and is compiled into the model's graph.
    if isinstance(model, DistributedDataParallel) and not getattr(model, "_use_python_reducer", False):
        vars(model)["_pre_forward"] = _PreForward(model, naming)


class _PreForward:
    """Replaces DDP's method, because a forward hook cannot replace an exception."""

    def __init__(self, model: DistributedDataParallel, naming: Naming) -> None:
        # Weak, so that DDP's buckets are freed with its last reference.
        self._model, self._naming = weakref.ref(model), naming
        self._original: Callable[..., Any] = type(model)._pre_forward
        self._warned = False

    @_disable_dynamo  # unlike torch.compiler.disable, it does not import the compiler here
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        model = self._model()
        if not self._warned and _divides_wrongly(model):
            self._warned = True
            logger.warning(
                "join(divide_by_initial_world_size=False) has no effect on a model with a communication "
                "hook, such as int4 or bf16: workers that have finished count as zeros in the mean. "
                "Use averaging='plain', or give all workers equally many batches."
            )
        with self._naming():
            return self._original(model, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self._original, self._model())  # a copy of the model gets torch's own method


def _divides_wrongly(model: Any) -> bool:
    """Return whether ``join()`` asks for the mean of the remaining workers; DDP tells no hook how many."""
    return not getattr(model, "_divide_by_initial_world_size", True) and bool(model._comm_hooks)
