"""Quantize a matrix to one bit per element, with a scale for each row and each column.

An element decodes to ``sign * row scale * column scale``. The scales are bfloat16, so that product is exact
in float32, and every device decodes the same bits. A vector is a matrix of one column, and so keeps the
precision of bfloat16. A matrix of few rows may leave out the column scales, which would outweigh its signs.
"""

from __future__ import annotations

from functools import cache
from math import prod

import torch
from torch import Tensor
from torch.nn.functional import pad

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


def count_payload_bytes(rows: int, columns: int, has_column_scales: bool = True) -> int:
    """Return the size of a matrix's payload."""
    scale_count = rows + columns if has_column_scales else rows
    return _SCALE_BYTES * scale_count + _count_padded_bits(rows * columns) // 8


def encode(matrices: Tensor, has_column_scales: bool = True) -> Tensor:
    """Return the payloads ``[N, bytes]`` of float32 or float64 matrices ``[N, rows, columns]``.

    An element that is not finite spreads to the scales, so that it reaches every receiver.
    """
    size = prod(matrices.shape[1:])
    scratch = matrices.new_empty(matrices.shape)
    # Means of decoded values are often ties, which the order of a float64 sum must not decide.
    scales = _fit_scales(matrices, scratch, has_column_scales).float().bfloat16()
    # A CPU vectorizes a comparison only if its result has the operands' dtype.
    is_positive = torch.ge(matrices, 0, out=scratch).flatten(1).bool()
    if padding := _count_padded_bits(size) - size:
        is_positive = pad(is_positive, (0, padding))
    signs = is_positive.view(torch.int64).mul_(_GATHER_BITS).bitwise_right_shift_(56).to(torch.uint8)
    return torch.cat([scales.view(torch.uint8), signs], 1)


def decode(
    payload: Tensor, rows: int, columns: int, dtype: torch.dtype, has_column_scales: bool = True
) -> Tensor:
    """Return the matrix ``[rows, columns]`` that one payload stands for."""
    scale_count = rows + columns if has_column_scales else rows
    boundary = _SCALE_BYTES * scale_count
    scales = payload[:boundary].view(torch.bfloat16).to(dtype)
    signs = _list_signs_of_bytes(payload.device, dtype).index_select(0, payload[boundary:].int())
    matrix = signs.as_strided((rows, columns), (columns, 1))  # without the padding
    matrix.mul_(scales[:rows, None])
    return matrix.mul_(scales[rows:]) if has_column_scales else matrix


def _fit_scales(matrices: Tensor, scratch: Tensor, has_column_scales: bool) -> Tensor:
    """Return the scales of each matrix's rows and then of its columns, if those have any."""
    # No sign is zero, so only a scale of zero keeps a row or a column of zeros.
    if matrices.shape[2] == 1:  # most parameters are vectors, which need no fit
        rows = torch.threshold(matrices.flatten(1).abs(), SMALLEST_ROW, 0.0)
        return pad(rows, (0, int(has_column_scales)), value=1.0)
    with without_autocast(matrices):
        rows, columns = fit_row_column_scales(matrices, scratch)
    rows = torch.threshold(rows.flatten(1), SMALLEST_ROW, 0.0)
    if not has_column_scales:
        return rows
    return torch.cat([rows, torch.threshold(columns.flatten(1), SMALLEST_COLUMN, 0.0)], 1)


def _count_padded_bits(elements: int) -> int:
    return -(-elements // _PADDED_BITS) * _PADDED_BITS


@cache
def _list_signs_of_bytes(device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return the eight signs of each byte, ``[256, 8]``, lowest bit first."""
    with torch.inference_mode(False):
        bits = torch.arange(256, device=device)[:, None] >> torch.arange(8, device=device) & 1
        return (2 * bits - 1).to(dtype)
