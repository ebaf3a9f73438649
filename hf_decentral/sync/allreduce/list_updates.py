"""Update many tensors in few kernels: move weights to the point ahead and back, and zero residuals.

The weights of a call share a device and a dtype. ``is_step_taken`` is None or a boolean scalar on the device;
if it is false, nothing changes. Triton's kernel gives the same values as plain torch, so replicas stay equal.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any

import torch
from torch import Tensor

from hf_decentral.utils.kernel_check import has_triton, passes_check

failures: dict[torch.device, str] = {}
_TRITON_DTYPES = torch.float32, torch.bfloat16
_EXACT_SHARES = 0.5, 1.0  # the formats' defaults; with others, a fused multiply-add would round differently
# Elements. A GPU's foreach kernel takes about as many in one launch; a CPU's copy should stay in its cache.
_PACK = 2**24
_CPU_PACK = 2**14
_LARGEST_JOINED = 2**20  # elements; to copy more takes a GPU longer than a kernel's launch


def subtract_offsets(params: list[Tensor], buffers: list[Tensor], is_step_taken: Tensor | None) -> None:
    """Subtract the offsets in ``buffers`` from the parameters, and copy the result into ``buffers``."""
    _run("subtract", params, buffers, is_step_taken)


def extrapolate(
    params: list[Tensor], buffers: list[Tensor], is_step_taken: Tensor | None, share: float, returns: bool
) -> None:
    """Extend the step from ``buffers`` to ``params`` by ``share``, and leave the offsets in ``buffers``.
    If it ``returns``, subtract them again, also after a skipped step.

    The point ahead is rounded first, so an offset is what was really added and bf16 weights do not drift.
    Infinite weights, such as a CRF's forbidden transitions, get the offset 0 in place of NaN.
    As in Knuth's 2Sum, subtracting such an offset and adding it again are both exact.
    """
    run = _run if share in _EXACT_SHARES else _run_twin
    run("extrapolate_and_return" if returns else "extrapolate", params, buffers, is_step_taken, share)


def shift(params: list[Tensor], offsets: list[Tensor], sign: int) -> None:
    """Add the offsets to the parameters, or with a ``sign`` of -1 subtract them."""
    _run("shift", params, offsets, None, sign)


def zero_if(tensors: list[Tensor], condition: Tensor) -> None:
    """Zero contiguous tensors of any floating dtypes, if a boolean scalar on their device is true."""
    if tensors and has_triton(tensors[0].device):
        tensors = [x.view(-1).view(torch.bfloat16) for x in tensors]  # a launch takes one dtype
    if tensors:
        _run("zero", tensors, tensors, condition)


def _run(
    update: str, tensors: list[Tensor], buffers: list[Tensor], condition: Tensor | None, share: float = 0.0
) -> None:
    """Run an update in Triton's kernel where that can, and otherwise in plain torch."""
    device = tensors[0].device
    dtype = tensors[0].dtype
    has_kernel = dtype in _TRITON_DTYPES and _has_checked_kernel(update, device, dtype, condition is not None)
    if not (has_kernel and _are_plain(tensors, buffers)):
        _run_twin(update, tensors, buffers, condition, share)
        return
    from hf_decentral.sync.allreduce.list_kernels import launch  # which loads Triton

    launch(update, tensors, buffers, None if condition is None else condition.to(device), share)
    torch.autograd.graph.increment_version(tensors)  # as torch's own operations would


def _are_plain(tensors: list[Tensor], buffers: list[Tensor]) -> bool:
    """Return whether the kernel, which checks no address, can walk through each pair."""
    for x, buffer in zip(tensors, buffers, strict=True):
        is_plain = type(x) is Tensor and type(buffer) is Tensor and x.layout == torch.strided
        is_alike = (buffer.shape, buffer.dtype, buffer.device) == (x.shape, x.dtype, x.device)
        if not (is_plain and is_alike and x.is_contiguous() and buffer.is_contiguous()):
            return False
    return True


@cache
def _has_checked_kernel(update: str, device: torch.device, dtype: torch.dtype, has_condition: bool) -> bool:
    def matches_twin() -> bool:
        from hf_decentral.sync.allreduce.list_kernels import launch

        draw = torch.Generator(device).manual_seed(0)
        values = torch.randn(2, 5008, generator=draw, dtype=dtype, device=device)
        sizes = [2560, 1, 2447]  # the kernel has a branch for tensors that are aligned, as the first is
        expected = values.clone()
        conditions = torch.tensor([False, True], device=device) if has_condition else [None]
        for condition in conditions:
            tensors, buffers = (list(torch.split(row, sizes)) for row in values)
            launch(update, tensors, buffers, condition, 0.5)
            _run_twin(update, [expected[0]], [expected[1]], condition, 0.5)
            if not torch.equal(values, expected):
                return False
        return True

    fallback = "Offsets and residuals are updated without Triton"
    return has_triton(device) and passes_check(matches_twin, device, failures, fallback)


def _run_twin(
    update: str, tensors: list[Tensor], buffers: list[Tensor], condition: Any, share: float = 0.0
) -> None:
    if update == "zero":
        for x in tensors:
            x.masked_fill_(condition, 0.0)
    elif update == "shift":
        torch._foreach_add_(tensors, buffers, alpha=share)
    elif update == "subtract":
        _subtract_offsets(tensors, buffers, condition)
    else:
        _extrapolate(tensors, buffers, condition, share)
        if update == "extrapolate_and_return":
            torch._foreach_sub_(tensors, buffers)


def _subtract_offsets(params: list[Tensor], buffers: list[Tensor], is_step_taken: Tensor | None) -> None:
    if is_step_taken is None:
        torch._foreach_sub_(params, buffers)
        torch._foreach_copy_(buffers, params)
        return
    gate = is_step_taken.to(params[0])
    for weights, buffer in _concatenate_and_write_back(params, buffers):
        buffer.lerp_(weights.addcmul_(buffer, gate, value=-1), gate)


def _extrapolate(
    params: list[Tensor], buffers: list[Tensor], is_step_taken: Tensor | None, share: float
) -> None:
    if is_step_taken is None:
        torch._foreach_lerp_(buffers, params, 1 + share)
        torch._foreach_sub_(buffers, params)
        _zero_non_finite(buffers)
        torch._foreach_add_(params, buffers)
        return
    gate = is_step_taken.to(params[0])
    reach = gate * (1 + share)
    for weights, buffer in _concatenate_and_write_back(params, buffers):
        buffer.lerp_(weights, reach).addcmul_(weights, gate, value=-1).nan_to_num_(0, 0, 0)
        weights.addcmul_(buffer, gate)


def _zero_non_finite(tensors: list[Tensor]) -> None:
    small = []
    for tensor in tensors:
        if tensor.is_cpu or tensor.numel() > _LARGEST_JOINED:
            tensor.nan_to_num_(0, 0, 0)
        else:
            small.append(tensor)
    if small:
        for (joined,) in _concatenate_and_write_back(small):
            joined.nan_to_num_(0, 0, 0)


def _concatenate_and_write_back(*lists: list[Tensor]) -> Iterator[list[Tensor]]:
    """Yield neighbouring tensors of each list joined into one, and copy the caller's changes back.

    This serves operations that have no foreach kernel.
    """
    for pack in _split_into_packs(lists[0]):
        parts = [tensors[pack] for tensors in lists]
        if len(parts[0]) == 1:
            yield [part[0] for part in parts]
            continue
        joined = [torch.cat([tensor.reshape(-1) for tensor in part]) for part in parts]
        yield joined
        for part, flat in zip(parts, joined, strict=True):
            pieces = flat.split_with_sizes([tensor.numel() for tensor in part])
            torch._foreach_copy_(part, list(map(Tensor.view_as, pieces, part)))


def _split_into_packs(tensors: list[Tensor]) -> Iterator[slice]:
    limit = _CPU_PACK if tensors[0].is_cpu else _PACK
    start = 0
    size = 0
    for index, tensor in enumerate(tensors):
        if size and size + tensor.numel() > limit:
            yield slice(start, index)
            start = index
            size = 0
        size += tensor.numel()
    yield slice(start, None)
