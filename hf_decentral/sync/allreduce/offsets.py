"""Move weights between the optimizer's iterate and the point ahead, in few kernels.

The tensors of a call share a device and a dtype. ``is_step_taken`` is None or a boolean scalar on the device;
if it is false, nothing changes.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

# Elements. A GPU's foreach kernel takes about as many in one launch; a CPU's copy should stay in its cache.
_PACK = 2**24
_CPU_PACK = 2**14
_LARGEST_JOINED = 2**20  # elements; to copy more takes a GPU longer than a kernel's launch


def subtract_offsets(params: list[Tensor], buffers: list[Tensor], is_step_taken: Tensor | None) -> None:
    """Subtract the offsets in ``buffers`` from the parameters, and copy the result into ``buffers``."""
    if is_step_taken is None:
        torch._foreach_sub_(params, buffers)
        torch._foreach_copy_(buffers, params)
        return
    gate = is_step_taken.to(params[0])
    for weights, buffer in _concatenate_and_write_back(params, buffers):
        buffer.lerp_(weights.addcmul_(buffer, gate, value=-1), gate)


def extrapolate(
    params: list[Tensor], buffers: list[Tensor], is_step_taken: Tensor | None, share: float
) -> None:
    """Extend the step from ``buffers`` to ``params`` by ``share``, and leave the offsets in ``buffers``.

    The point ahead is rounded first, so an offset is what was really added and bf16 weights do not drift.
    Infinite weights, such as a CRF's forbidden transitions, get the offset 0 in place of NaN.
    As in Knuth's 2Sum, subtracting such an offset and adding it again are both exact.
    """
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
