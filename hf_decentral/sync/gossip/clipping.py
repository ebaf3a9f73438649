"""Estimate, without communicating, the gradient norm and the label count that All-Reduce shares.

All-Reduce scales every worker's gradient by one factor. A worker that clips by its own norm gives a batch
with a confident mistake no more weight than an easy one, and one that divides by its own label count gives
a long text no more weight than a short one. So its last batches stand in for the other workers' batches.

torch's ``clip_grad_norm_`` gets that norm too. However a script has imported that function, it looks up the
one that scales the gradients in its own module, which is patched.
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

import torch
from torch import Tensor
from torch._compile import _disable_dynamo

from hf_decentral.sync.replicas.parameters import is_dtensor

_NORM = "mean_square_norm"
_LABELS = "mean_labels"
_LABEL_WINDOW = 32  # in steps; a batch is part of its own divisor, so a short window favours short batches
_FIRST_SPIKE = 100  # times the second square norm


class RecentSteps:
    """Moving averages over one worker's last steps.

    Attributes:
        means: the averages by name. They stay on the device, since reading them would wait for it.
        is_used: false for the paper's rules, under which a worker takes its own norm and count. A resumed
            run keeps it.
        end_step: from this step of gossip on, the workers average their gradients.
    """

    is_used = True
    end_step = math.inf

    def __init__(self) -> None:
        self.means: dict[str, Tensor] = {}
        self._counted_steps = 0
        self._before_step: dict[str, tuple[int | None, Tensor]] = {}

    def estimate_shared_norm(
        self, norm: Tensor, workers: int, part: str = "", step: int | None = None
    ) -> Tensor:
        """Add this step's norm, and return the estimated root mean square of all workers' norms.

        Args:
            part: names the gradients, unless they are all of the optimizer's.
            step: gossip's step. If it repeats, the script has skipped it, and its earlier norm is forgotten.
        """
        square = norm.detach().float().square()
        last_step, before = self._before_step.get(part, (None, None))
        if step is None or step != last_step:
            before = self.means.get(_NORM + part)
        before = torch.zeros_like(square) if before is None else before.to(square.device)
        self._before_step[part] = step, before
        others = torch.where(before > 0, before, square)
        if step == 1:  # only now can the first norm be told to be a spike
            is_spike = (others > _FIRST_SPIKE * square) & (square > 0)
            others = torch.where(is_spike, square, others)
        # Without the cap, one spike would shrink this worker's gradients for many steps.
        after = others.lerp(torch.minimum(square, workers * others), 1 / workers)
        self.means[_NORM + part] = torch.where(square.isfinite(), after, before)
        return ((square + (workers - 1) * others) / workers).sqrt()

    def estimate_label_count(self, count: Tensor, samples: int) -> Tensor:
        """Add the label count of a step's samples, and return the mean count of so many."""
        per_sample = count.float() / samples  # a resumed run may have another batch size
        before = self.means.get(_LABELS, per_sample).to(count.device)
        before = torch.where(before > 0, before, per_sample)
        self._counted_steps += 1
        after = before.lerp(per_sample, 1 / min(self._counted_steps, _LABEL_WINDOW))
        # Steps without labels would leave the next one with too small a divisor.
        self.means[_LABELS] = torch.where(per_sample > 0, after, before)
        return (self.means[_LABELS] * samples).clamp(min=1)  # the first batch may have no label

    def state_dict(self) -> dict[str, Any]:
        """Return the entries of gossip's state that an exact resume needs."""
        means = {name: float(mean) for name, mean in self.means.items()}
        return means | {"counted_steps": self._counted_steps, "uses_estimates": self.is_used}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the averages from gossip's state. Those that it lacks start as in a new run."""
        names = [name for name in state_dict if name.startswith((_NORM, _LABELS))]
        self.means = {name: torch.tensor(float(state_dict[name]), dtype=torch.float32) for name in names}
        self._before_step = {}
        self._counted_steps = int(state_dict.get("counted_steps", 0))
        self.is_used = bool(state_dict.get("uses_estimates", self.is_used))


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
