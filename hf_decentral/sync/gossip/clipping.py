"""Make torch's ``clip_grad_norm_`` clip a gossiping worker by all workers' estimated norm; see norms.py.

However a script has imported that function, it looks up the one that scales the gradients in its own module.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from torch import Tensor
from torch._compile import _disable_dynamo

from hf_decentral.sync.gossip.norms import RecentSteps
from hf_decentral.sync.replicas.parameters import is_dtensor


class Worker(Protocol):
    """What gossips, with the recent norms of its gradients."""

    @property
    def recent_steps(self) -> RecentSteps:
        """Its moving averages."""

    @property
    def workers(self) -> int:
        """How many gossip."""

    @property
    def step(self) -> int:
        """The steps that it has taken."""

    def list_trained_params(self) -> list[Tensor]:
        """Return the parameters whose gradients it uses."""


_workers: WeakKeyDictionary[Worker, None] = WeakKeyDictionary()  # the newest one counts
_takes_own_norm = ContextVar("takes_own_norm", default=False)


def start_sharing_norms(worker: Worker) -> None:
    """Clip a worker's gradients by the estimated norm, for as long as it exists."""
    _workers[worker] = None
    _patch_torch()


def stop_sharing_norms(worker: Worker) -> None:
    """Leave a worker's gradients to torch."""
    _workers.pop(worker, None)


@contextmanager
def use_own_norm() -> Iterator[None]:
    """Return a context in which torch clips as it would without this package."""
    token = _takes_own_norm.set(True)
    try:
        yield
    finally:
        _takes_own_norm.reset(token)


def shares_estimates(worker: Worker) -> bool:
    """Return whether a worker's norm and label count stand for those of other workers too."""
    recent = worker.recent_steps
    return worker.workers > 1 and recent.is_used and worker.step < recent.end_step


def estimate_norm(workers: Iterable[Worker], params: Sequence[Tensor], norm: Tensor) -> Tensor:
    """Return the norm by which to clip some parameters, whose gradients have ``norm`` on this worker."""
    given = set(map(id, params))
    for worker in filter(shares_estimates, workers):
        trained = worker.list_trained_params()
        indices = [index for index, p in enumerate(trained) if id(p) in given]
        if not indices:
            continue
        # The norms of different parts must not be mixed.
        part = "" if len(indices) == len(trained) else f" of {len(indices)} from {indices[0]}"
        whole: Any = norm
        if is_dtensor(norm):
            whole = whole.full_tensor()
        return worker.recent_steps.estimate_shared_norm(whole, worker.workers, part, worker.step)
    return norm


@cache
def _patch_torch() -> None:
    module: Any = import_module("torch.nn.utils.clip_grad")
    module._clip_grads_with_norm_ = partial(_clip_by_estimate, module._clip_grads_with_norm_)


@_disable_dynamo
def _clip_by_estimate(
    original: Any, parameters: Any, max_norm: float, total_norm: Tensor, *args: Any
) -> None:
    if not _takes_own_norm.get() and float(max_norm) != math.inf:  # with which a script only reads the norm
        total_norm = estimate_norm(reversed(list(_workers)), parameters, total_norm)
    original(parameters, max_norm, total_norm, *args)
