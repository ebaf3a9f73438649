"""What is seen of the local step: its parameters, gradients and rates, and what a method may change."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.averaging import Averaging, State
from hf_decentral.averaging.rules import Rule, apply_rules, is_worker_local
from hf_decentral.engine.bucket import Bucket, Buckets, to_local
from hf_decentral.engine.consensus import average_over_shards, list_handles
from hf_decentral.transport import Transport
from hf_decentral.transport.combine import HALF


class Rates:
    """The learning rates of an optimizer, bucket by bucket.

    Args:
        optimizer: whose groups have them.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._step = -1
        self._rates: dict[int, float] = {}
        self._vectors: dict[int, tuple[tuple[float, ...], Tensor]] = {}

    def of(self, bucket: Bucket, number: int, step: int) -> float | Tensor:
        """The rate of a bucket in a step: one number, or ``[P]`` where its parameters differ."""
        if step != self._step or not number:  # once a step, in which all buckets begin
            groups = [group for group in self._optimizer.param_groups if "lr" in group]
            self._rates = {id(p): float(group["lr"]) for group in groups for p in group["params"]}
            self._step = step
        x = bucket.x
        rates = tuple(self._rates.get(id(p), 1.0) for same in bucket.tied for p in same)
        if len(set(rates)) == 1:
            return rates[0]
        before, vector = self._vectors.get(number, ((), x[0]))
        if before != rates or vector.shape != x.shape[1:]:
            # In half precision a small rate would be none, and its inverse infinite.
            rows = x.new_ones(1, x.shape[1], dtype=torch.float32 if x.dtype in HALF else x.dtype)
            for same, view in bucket.parts(rows):
                view.fill_(self._rates.get(id(same[0]), 1.0))
            vector = rows[0]
            self._vectors[number] = rates, vector
        return vector


def adjust(
    method: Averaging, buckets: Buckets, states: Sequence[State], late: bool, transport: Transport
) -> None:
    """Let a method change the gradients, once the averages are there.

    Args:
        method: the averaging method; one without ``gradient`` changes nothing.
        buckets: the parameters, with nothing under way.
        states: what the method remembers of each bucket.
        late: the gradients were taken before the average came.
        transport: how to reach the processes that hold the rest of the model.
    """
    if method.gradient is None or not states:
        return
    turns = []
    for bucket, state in zip(buckets, states, strict=True):
        bucket.fill()
        state.local.stale = late
        turns.append((_gathered(bucket, state), bucket.x, state))
    if method.measure is not None:
        measured = [
            method.measure(*turn) / bucket.copies for bucket, turn in zip(buckets, turns, strict=True)
        ]
        total = torch.stack([numbers.to(measured[0].device) for numbers in measured]).sum(0)
        total = average_over_shards(total, transport) * len(transport.shard_group)
        for _, x, state in turns:
            state.local.measured = total.to(x.device)
    for bucket, (g, x, state) in zip(buckets, turns, strict=True):
        method.gradient(g, x, state)
        for same, view in bucket.parts(g):
            gradient = _gradient(same)
            if gradient is not None:
                gradient.copy_(view)


def _gathered(bucket: Bucket, state: State) -> Tensor:
    """The gradients of one bucket, ``[W, P]``."""
    x = bucket.x
    g: Tensor | None = state.scratch.get("gradient")
    if g is None or g.shape != x.shape or g.device != x.device:
        g = state.scratch["gradient"] = torch.zeros_like(x)
    for same, view in bucket.parts(g):
        gradient = _gradient(same)
        view.zero_() if gradient is None else view.copy_(gradient)
    return g


def _gradient(same: Sequence[Tensor]) -> Tensor | None:
    """That of the first of tied parameters which has one."""
    return next((to_local(p.grad) for p in same if p.grad is not None), None)


def get_params(optimizer: Optimizer) -> list[Tensor]:
    """Everything that an optimizer has."""
    return [p for group in optimizer.param_groups for p in group["params"]]


def get_trainable(optimizer: Optimizer) -> list[Tensor]:
    """What an optimizer trains now and averages, in an order that is the same on every worker."""
    return [p for p in get_params(optimizer) if p.requires_grad and not is_worker_local(p)]


def mark_trained(optimizer: Optimizer, model: nn.Module | None, rules: Sequence[Rule]) -> None:
    """Let parameters know which rule is theirs, but not those that other optimizers train beside this one."""
    own, others = (
        get_params(optimizer),
        [{id(p) for p in get_params(handle.optimizer)} for handle in list_handles()],
    )
    beside = [params for params in others if params.isdisjoint(map(id, own))]
    apply_rules(model, own, rules, set().union(*beside))


@torch.no_grad()
def unscale(optimizer: Optimizer) -> None:
    """Divide the gradients by GradScaler's scale, or drop them where it found an overflow."""
    found_inf, scale = getattr(optimizer, "found_inf", None), getattr(optimizer, "grad_scale", None)
    if found_inf is not None and bool(found_inf):
        drop(optimizer)
    elif scale is not None:
        torch._foreach_mul_(gradients_of(optimizer), 1.0 / float(scale))
    if found_inf is not None or scale is not None:
        optimizer.found_inf = optimizer.grad_scale = None  # type: ignore[attr-defined]  # done: not again in a fused step


def drop(optimizer: Optimizer) -> None:
    """Leave the optimizer without gradients, so that its step does nothing."""
    for group in optimizer.param_groups:
        for p in group["params"]:
            p.grad = None


@torch.no_grad()
def all_finite(tensors: list[Tensor]) -> bool:
    """Whether all numbers in these tensors are finite."""
    dense = [t._values() if t.is_sparse else t for t in tensors if t.numel()]
    # The Euclidean norm takes a ninth of the time of the largest modulus; it may overflow on finite numbers.
    norms = torch._foreach_norm(dense) if dense else ()
    return all(bool(n.isfinite()) or bool(t.isfinite().all()) for n, t in zip(norms, dense, strict=True))


def gradients_of(optimizer: Optimizer) -> list[Tensor]:
    """The gradients that there are, as far as they lie here."""
    return [
        to_local(p.grad) for group in optimizer.param_groups for p in group["params"] if p.grad is not None
    ]


WIDEST = 16  # bytes of a complex128, the widest element


def count_trained_bytes(optimizer: Optimizer, widest: int = WIDEST) -> int:
    """Bytes of what lies here of the parameters that an optimizer trains, of a number no more than
    ``widest``."""
    params = (p for group in optimizer.param_groups for p in group["params"] if p.requires_grad)
    return sum(to_local(p).numel() * min(p.element_size(), widest) for p in params)
