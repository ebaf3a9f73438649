"""Pack gradients into the flat buckets that DDP's communication hooks take."""

from __future__ import annotations

import sys
from collections.abc import Container, Sequence
from functools import cached_property
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch._C import _distributed_c10d as c10d
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.sync.replicas.parameters import is_non_overlapping_and_dense
from hf_decentral.sync.transport.background import start_all_reduce

_LARGE_GRADIENT = 1 << 15  # elements, from which a second pass over them costs a CPU more than another call


class Bucket:
    """A buffer for the gradients of some parameters, with the methods of ``torch.distributed.GradBucket``.

    Attributes:
        shares_memory: whether the gradients become views of the buffer, as by ``gradient_as_bucket_view``.
        nbytes: the size of the buffer.
    """

    def __init__(
        self, params: list[Tensor], device: torch.device, index: int, is_last: bool, shares_memory: bool
    ) -> None:
        self._params = params
        self._index = index
        self._is_last = is_last
        self.shares_memory = shares_memory and params[0].device == device
        self.nbytes = sum(p.nbytes for p in params)
        self._device = device
        self._replaced: Tensor | None = None
        self._is_filled = True

    @cached_property
    def _storage(self) -> Tensor:
        # Allocated on first use, when the buckets that this one replaces have been freed.
        size = sum(p.numel() for p in self._params)
        return torch.empty(size, dtype=self._params[0].dtype, device=self._device)

    @cached_property
    def _flat(self) -> Tensor:
        return torch.view_as_real(self._storage).flatten() if self._storage.is_complex() else self._storage

    @cached_property
    def _view_of(self) -> dict[int, Tensor]:  # by id, since hashing a tensor is a call into Python
        parts = torch.split(self._storage, [p.numel() for p in self._params])
        return {id(p): _view_like(part, p) for part, p in zip(parts, self._params, strict=True)}

    def release_memory(self) -> None:
        """Free the buffer until its next use."""
        for name in ("_storage", "_flat", "_view_of"):
            vars(self).pop(name, None)

    def index(self) -> int:
        """Return this bucket's place in the order of sending."""
        return self._index

    def is_last(self) -> bool:
        """Return whether this bucket is sent last."""
        return self._is_last

    def buffer(self) -> Tensor:
        """Return the flat gradients."""
        if not self._is_filled:
            self._fill()
        return self._flat if self._replaced is None else self._replaced

    def set_buffer(self, buffer: Tensor) -> None:
        """Replace the flat gradients for one exchange, as torch's compressing hooks do."""
        self._replaced = buffer

    def parameters(self) -> list[Tensor]:
        """Return the parameters, in the buffer's order."""
        return self._params

    def gradients(self) -> list[Tensor]:
        """Return each parameter's part of the buffer."""
        buffer = self.buffer()
        if self._params[0].is_complex():
            return list(self._view_of.values())
        parts = torch.split(buffer, [p.numel() for p in self._params])
        return [part.view(p.shape) for part, p in zip(parts, self._params, strict=True)]

    @torch.no_grad()
    def free_gradients(self, params: Sequence[Tensor]) -> None:
        """Replace these gradients by views of their copies in the buffer, which frees the originals."""
        view_of = self._view_of
        moved = [p for p in params if (gradient := p.grad) is not None and gradient is not view_of[id(p)]]
        if moved:
            views = [view_of[id(p)] for p in moved]
            torch._foreach_copy_(views, [cast(Tensor, p.grad) for p in moved])
            for param, view in zip(moved, views, strict=True):
                param.grad = view

    def begin_exchange(self) -> None:
        """Make the next :meth:`buffer` or :meth:`scale` read the parameters' gradients."""
        self._replaced = None
        self._is_filled = False

    def scale(self, factor: float) -> Tensor:
        """Multiply the flat gradients by ``factor``, and return them."""
        flat = self._flat
        is_large = flat.is_cpu and flat.numel() >= _LARGE_GRADIENT * len(self._params)
        if self._is_filled or not is_large or self._storage.is_complex():
            return self.buffer().mul_(factor)
        self._is_filled = True
        for param, view in zip(self._params, self._view_of.values(), strict=True):
            if (gradient := param.grad) is None:
                view.zero_()
            else:
                torch.mul(gradient, factor, out=view)
        return flat

    def _fill(self) -> None:
        """Copy the gradients into the buffer; a parameter without one counts as zeros."""
        self._is_filled = True
        views = []
        gradients = []
        unused = []
        for param, view in zip(self._params, self._view_of.values(), strict=True):
            if (gradient := param.grad) is None:
                unused.append(view)
            elif gradient is not view:
                views.append(view)
                gradients.append(gradient)
        if views:
            torch._foreach_copy_(views, gradients)
        if unused:
            torch._foreach_zero_(unused)

    @torch.no_grad()
    def write_means(self, mean: Tensor, unused: Container[int], late: Container[int]) -> None:
        """Replace this bucket's gradients by ``mean``, their flat average over the workers.

        Args:
            unused: the ids of the parameters without a gradient on any worker. Optimizers must skip them.
            late: the ids of those whose gradient is a further part, which arrived after the bucket was sent.
        """
        if mean.data_ptr() != self._flat.data_ptr():
            self._flat.copy_(mean)
        self._replaced = None
        views = []
        gradients = []
        for param, (key, view) in zip(self._params, self._view_of.items(), strict=True):
            if key in unused:
                continue
            gradient = param.grad
            if key in late and gradient is not None:
                view.add_(gradient.to(view.device))
            if self.shares_memory:
                if gradient is not view:
                    param.grad = view
                continue
            if gradient is None:
                gradient = param.grad = torch.empty_like(param)
            views.append(view)
            gradients.append(gradient)
        if views:
            torch._foreach_copy_(gradients, views)


def start_plain_mean(bucket: Any, group: Any) -> torch.futures.Future[list[Tensor]]:
    """Start averaging a bucket, this package's or torch's, with the rounding of torch's reducer."""
    factor = 1 / group.size()
    share = bucket.scale(factor) if isinstance(bucket, Bucket) else bucket.buffer().mul_(factor)
    return start_all_reduce(share, group)


@torch.no_grad()
def move_gradients_into(buckets: Sequence[Bucket]) -> None:
    """Make existing gradients views of new buckets, and free their old buffer before allocating those."""
    kept = [
        (bucket, param, param.grad.cpu() if param.grad.any() else None)  # zeros need no copy
        for bucket in buckets
        for param in bucket.parameters()
        if bucket.shares_memory and param.grad is not None
    ]
    for _, param, _ in kept:
        param.grad = None
    for bucket, param, values in kept:
        view = bucket._view_of[id(param)]
        param.grad = view.zero_() if values is None else view.copy_(values)


class BucketLayout(NamedTuple):
    """Divides parameters among buckets as DDP does, so that the means are rounded as under DDP.

    A ring All-Reduce sums an element in an order that depends on its position in the bucket.

    Attributes:
        limits: the bytes at which the first buckets are closed; the last limit holds for all others.
        follows_arrivals: whether the buckets are rebuilt in the order in which the first gradients arrived.
    """

    limits: list[int]
    follows_arrivals: bool
    shares_memory: bool
    device: torch.device

    @classmethod
    def from_ddp(cls, model: DistributedDataParallel) -> BucketLayout:
        """Return the bucket layout that a DDP wrapper's arguments ask for."""
        first = [c10d._DEFAULT_FIRST_BUCKET_BYTES] if model.bucket_bytes_cap_default else []
        limits = getattr(model, "bucket_bytes_cap_list", None) or [*first, model.bucket_bytes_cap]
        return cls(limits, not model.find_unused_parameters, model.gradient_as_bucket_view, model.device)

    def build_first_buckets(self, params: Sequence[Tensor], is_single: bool) -> list[Bucket]:
        """Return the buckets to use until the gradients' order is known; the last parameters go first."""
        limits = [sys.maxsize] if is_single else self.limits
        groups, _ = c10d._compute_bucket_assignment_by_size(list(params), limits)
        return self._build(params, groups[::-1])

    def build_ordered_buckets(self, params: Sequence[Tensor]) -> list[Bucket]:
        """Return the buckets for parameters in the order in which their gradients arrive."""
        groups, _ = c10d._compute_bucket_assignment_by_size(list(params), self.limits)
        return self._build(params, sorted(groups, key=max))

    def _build(self, params: Sequence[Tensor], groups: list[list[int]]) -> list[Bucket]:
        buckets = []
        for index, group in enumerate(groups):
            members = [params[k] for k in group]
            # A scalar outside the model may have stayed on the CPU, which NCCL cannot send.
            device = members[0].device if members[0].device.type == self.device.type else self.device
            buckets.append(Bucket(members, device, index, index == len(groups) - 1, self.shares_memory))
        return buckets


def _view_like(part: Tensor, param: Tensor) -> Tensor:
    """Return a flat tensor with a parameter's shape and memory layout, such as channels-last."""
    is_dense = is_non_overlapping_and_dense(param)
    view = part.as_strided(param.shape, param.stride()) if is_dense else part.view(param.shape)
    return view.data  # not a view for autograd, so that zero_grad() may detach it in place
