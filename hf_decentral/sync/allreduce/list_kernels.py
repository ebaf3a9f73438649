"""The Triton kernel of list_updates.py, which has its twins. One launch takes any number of tensors."""

from __future__ import annotations

import math

import torch
import triton
import triton.language as tl
from torch import Tensor

from hf_decentral.sync.codecs.gradients.kernel_parts import point_to, round_down, round_to_bf16

_BLOCK = 2048
_ALIGNMENT = tl.constexpr(16)
_MOST_PROGRAMS = 1024  # for one tensor; enough to fill a GPU


def launch(
    update: str, tensors: list[Tensor], buffers: list[Tensor], condition: Tensor | None, share: float = 0.0
) -> None:
    """Run the update of that name on contiguous tensors of one dtype."""
    rows = [(x.data_ptr(), buffer.data_ptr(), x.numel()) for x, buffer in zip(tensors, buffers, strict=True)]
    # CUDA queues a copy of up to 64 kB without waiting for the device, also from unpinned memory.
    table = torch.tensor(rows, dtype=torch.int64, device="cpu").to(tensors[0].device, non_blocking=True)
    longest = max(1, *(numel for _, _, numel in rows))
    grid = len(rows), min(math.ceil(longest / _BLOCK), _MOST_PROGRAMS)
    like = tensors[0].new_empty(1)
    with torch.cuda.device_of(table):  # type: ignore[no-untyped-call]
        update_tensors[grid](like, table, condition, float(share), update, _BLOCK, enable_fp_fusion=False)


@triton.jit
def _round(values: tl.tensor, like: tl.tensor) -> tl.tensor:
    """Round as torch does after each operation."""
    if like.dtype.element_ty == tl.bfloat16:
        values = round_to_bf16(values)
    return values


@triton.jit(do_not_specialize=["condition"])
def update_tensors(
    like: tl.tensor,
    table: tl.tensor,
    condition: tl.tensor,
    share: tl.tensor,
    UPDATE: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Update some blocks of the tensor and the buffer in one row of ``table``."""
    entry = table + 3 * tl.program_id(0)
    tensor = tl.load(entry)
    buffer = tl.load(entry + 1)
    numel = tl.load(entry + 2)
    is_taken = True
    if condition is not None:
        is_taken = tl.load(condition) != 0
        if UPDATE != "extrapolate_and_return":
            numel = tl.where(is_taken, numel, 0)
    if (tensor | buffer | numel) % _ALIGNMENT == 0:  # then a thread moves 16 bytes at once
        _update_blocks(like, tensor, buffer, numel, is_taken, share, UPDATE, BLOCK, _ALIGNMENT)
    else:
        _update_blocks(like, tensor, buffer, numel, is_taken, share, UPDATE, BLOCK, 1)


@triton.jit
def _update_blocks(
    like: tl.tensor,
    tensor_address: tl.tensor,
    buffer_address: tl.tensor,
    numel: tl.tensor,
    is_taken: tl.tensor,
    share: tl.tensor,
    UPDATE: tl.constexpr,
    BLOCK: tl.constexpr,
    ALIGNMENT: tl.constexpr,
) -> None:
    tensor = point_to(tensor_address, like.dtype.element_ty, ALIGNMENT)
    buffer = point_to(buffer_address, like.dtype.element_ty, ALIGNMENT)
    numel = round_down(numel, ALIGNMENT)
    for start in range(tl.program_id(1).to(tl.int64) * BLOCK, numel, tl.num_programs(1) * BLOCK):
        indices = start + tl.arange(0, BLOCK)
        is_inside = indices < numel
        if UPDATE == "zero":
            values = tl.zeros((BLOCK,), tl.float32)
        else:
            values = tl.load(tensor + indices, is_inside).to(tl.float32)
            kept = tl.load(buffer + indices, is_inside).to(tl.float32)
            if UPDATE == "shift":
                values += share * kept
            elif UPDATE == "subtract":
                values = _round(values - kept, like)
                tl.store(buffer + indices, values, is_inside)
            else:
                offsets = _round(_round(values + share * (values - kept), like) - values, like)
                offsets = tl.where(0 * offsets == 0, offsets, 0.0)
                real = values
                values = tl.where(is_taken, _round(values + offsets, like), values)
                offsets = tl.where(is_taken, offsets, kept)
                tl.store(buffer + indices, offsets, is_inside)
                if UPDATE == "extrapolate_and_return":
                    values = _round(values - offsets, like)
                    is_inside &= values != real  # which is rare, so that this saves a pass
        tl.store(tensor + indices, _round(values, like), is_inside)
