"""Give an averaging method access to the learning rates and gradients of the local step."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from hf_decentral.sync.gossip.averaging import Averaging, State
from hf_decentral.sync.gossip.bucket import Bucket, ParameterBuckets
from hf_decentral.sync.gossip.consensus import average_within_sharded_worker
from hf_decentral.sync.gossip.slices import WeightSlices
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.combine import HALF_DTYPES


class BucketLearningRates:
    """Looks up an optimizer's learning rates for each bucket (group of parameters that are sent together)."""

    def __init__(self, optimizer: Optimizer, slices: WeightSlices | None = None) -> None:
        self._slices = slices or WeightSlices()
        self._optimizer = optimizer
        self._step = -1
        self._rates: dict[int, float] = {}
        self._vectors: dict[int, tuple[tuple[float, ...], Tensor]] = {}

    def get_learning_rate(self, bucket: Bucket, index: int, step: int) -> float | Tensor:
        """Return the learning rate of a bucket's parameters in a step: one number, or a tensor with a rate
        for each element if their parameter groups differ.
        """
        if step != self._step or not index:  # read the groups once for all buckets
            groups = [group for group in self._optimizer.param_groups if "lr" in group]
            self._rates = {
                id(p): float(group["lr"])
                for group in groups
                for p in self._slices.list_slices(group["params"])
            }
            self._step = step
        x = bucket.flat_copy
        rates = tuple(self._rates.get(id(p), 1.0) for same in bucket.tied_groups for p in same)
        if len(set(rates)) == 1:
            return rates[0]
        before, vector = self._vectors.get(index, ((), x[0]))
        if before != rates or vector.shape != x.shape[1:]:
            # In half precision a small rate would round to zero, and its inverse infinite.
            rows = x.new_ones(1, x.shape[1], dtype=torch.float32 if x.dtype in HALF_DTYPES else x.dtype)
            for same, view in bucket.iterate_param_views(rows):
                view.fill_(self._rates.get(id(same[0]), 1.0))
            vector = rows[0]
            self._vectors[index] = rates, vector
        return vector


def let_averaging_modify_gradients(
    method: Averaging,
    buckets: ParameterBuckets,
    states: Sequence[State],
    grads_are_stale: bool,
    transport: Transport,
) -> None:
    """Let an averaging method modify the gradients in place, after the parameters were averaged and before
    the optimizer's own update.

    Args:
        method: the averaging method; nothing changes if it defines no ``gradient`` function.
        buckets: the parameter buckets, whose exchanges must have finished.
        states: the method's state for each bucket.
        grads_are_stale: whether the gradients were computed before the parameters were averaged.
        transport: the connection to the processes that hold the model's other shards.
    """
    if method.gradient is None or not states:
        return
    arguments = []
    for bucket, state in zip(buckets, states, strict=True):
        bucket.copy_params_to_send_buffer()
        state.local.stale = grads_are_stale
        arguments.append((_flatten_gradients(bucket, state), bucket.flat_copy, state))
    if method.measure is not None:
        measured = [
            method.measure(*args) / bucket.replica_count
            for bucket, args in zip(buckets, arguments, strict=True)
        ]
        total = torch.stack([part.to(measured[0].device) for part in measured]).sum(0)
        total = average_within_sharded_worker(total, transport) * len(transport.shard_group)
        for _, x, state in arguments:
            state.local.measured = total.to(x.device)
    for bucket, (g, x, state) in zip(buckets, arguments, strict=True):
        method.gradient(g, x, state)
        for same, view in bucket.iterate_param_views(g):
            gradient = _find_tied_gradient(same)
            if gradient is not None:
                gradient.copy_(view)


def _flatten_gradients(bucket: Bucket, state: State) -> Tensor:
    """Return a flat copy of a bucket's gradients, ``[local workers, elements]``; missing ones are zero."""
    x = bucket.flat_copy
    g: Tensor | None = state.scratch.get("gradient")
    if g is None or g.shape != x.shape or g.device != x.device:
        g = state.scratch["gradient"] = torch.zeros_like(x)
    for same, view in bucket.iterate_param_views(g):
        gradient = _find_tied_gradient(same)
        view.zero_() if gradient is None else view.copy_(gradient)
    return g


def _find_tied_gradient(tied_params: Sequence[Tensor]) -> Tensor | None:
    """Return the first gradient that is not None among parameters that share memory (tied weights)."""
    return next((to_local(p.grad) for p in tied_params if p.grad is not None), None)
