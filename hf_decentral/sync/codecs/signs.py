"""Quantize a matrix to one bit per element, with a scale for each row and each column.

An element decodes to ``sign * row scale * column scale``. The scales are bfloat16, so that product is exact
in float32, and every device decodes the same bits. A vector is a matrix of one column, and so keeps the
precision of bfloat16.
"""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.low_bit import (
    SMALLEST_COLUMN,
    SMALLEST_ROW,
    fit_row_column_scales,
    without_autocast,
)

_SCALE_BYTES = torch.bfloat16.itemsize
_PADDED_BITS = 16  # so that the scales of the next matrix in a message are aligned
# Eight bytes that are 0 or 1, times this, have all eight in the highest byte of the product.
_GATHER_BITS = 0x0102040810204080


def count_payload_bytes(rows: int, columns: int) -> int:
    """Return the size of a matrix's payload."""
    return _SCALE_BYTES * (rows + columns) + _count_padded_bits(rows * columns) // 8


def encode(matrices: Tensor) -> Tensor:
    """Return the payloads ``[N, bytes]`` of float32 or float64 matrices ``[N, rows, columns]``.

    An element that is not finite spreads to the scales, so that it reaches every receiver.
    """
    count, size = len(matrices), matrices[0].numel()
    with without_autocast(matrices):
        rows, columns = fit_row_column_scales(matrices, torch.empty_like(matrices))
    # No sign is zero, so rows and columns of zeros get a scale of zero.
    rows = torch.threshold(rows.mT, SMALLEST_ROW, 0.0)
    columns = torch.threshold(columns, SMALLEST_COLUMN, 0.0)
    scales = torch.cat([rows, columns], 2).bfloat16().view(count, -1)
    is_positive = matrices.new_zeros((count, _count_padded_bits(size)), dtype=torch.bool)
    is_positive[:, :size] = matrices.flatten(1) >= 0
    signs = is_positive.view(torch.int64).mul_(_GATHER_BITS).bitwise_right_shift_(56).to(torch.uint8)
    return torch.cat([scales.view(torch.uint8), signs], 1)


def decode(payload: Tensor, rows: int, columns: int, dtype: torch.dtype) -> Tensor:
    """Return the matrix ``[rows, columns]`` that one payload stands for."""
    boundary = _SCALE_BYTES * (rows + columns)
    scales = payload[:boundary].view(torch.bfloat16).to(dtype)
    signs = _list_signs_of_bytes(payload.device, dtype).index_select(0, payload[boundary:].int())
    matrix = signs.view(-1)[: rows * columns].view(rows, columns)
    return matrix.mul_(scales[:rows, None]).mul_(scales[rows:])


def _count_padded_bits(elements: int) -> int:
    return -(-elements // _PADDED_BITS) * _PADDED_BITS


@cache
def _list_signs_of_bytes(device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return the eight signs of each byte, ``[256, 8]``, lowest bit first."""
    with torch.inference_mode(False):
        bits = torch.arange(256, device=device)[:, None] >> torch.arange(8, device=device) & 1
        return (2 * bits - 1).to(dtype)
