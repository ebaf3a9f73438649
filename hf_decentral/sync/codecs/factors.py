"""Quantize a matrix's leading directions as two thin factors, in two bits per element.

A matrix decodes to ``scale * left.T @ right``. An element of a factor is -3, -1, 1 or 3 times the unit of its
row or column of the matrix. Units have two significant bits, so every sum in that product is exact, also in
TF32, and every device decodes the same bits.

The factors come from two power iterations, as in PowerSGD (Vogels et al. 2019, arXiv 1905.13727). They start
from fixed noise, so the sender has no state.
"""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor
from torch.nn.functional import pad

from hf_decentral.sync.codecs.gradients.low_bit import SMALLEST_ROW, orthonormalize, without_autocast

ITERATIONS = 2  # a third would capture 5 % more of a real difference
_SCALE_BYTES = torch.bfloat16.itemsize
_DIGIT_BITS = 2
_DIGITS_PER_BYTE = 4
_UNIT_DIGITS = 2  # that name one of the 16 units
_PADDED_DIGITS = 8  # so that the scale of the next matrix in a message is aligned
# 1, 3/4, 1/2, 3/8 and so on. The last is zero, for rows such as those of tokens that no batch has used.
_UNITS = [*((1.0, 0.75)[k % 2] / 2 ** (k // 2) for k in range(15)), 0.0]
_RIDGE = 0.05  # rounding can make directions linearly dependent
TINY = 1e-30


def count_payload_bytes(rows: int, columns: int, rank: int) -> int:
    """Return the size of a matrix's payload."""
    digits = (rank + _UNIT_DIGITS) * (rows + columns)
    return _SCALE_BYTES + (digits + -digits % _PADDED_DIGITS) // _DIGITS_PER_BYTE


def choose_rank(rows: int, columns: int, max_bytes: float) -> int:
    """Return the highest useful rank whose factors fit into so many bytes; it may be negative."""
    digits_per_line = int(8 * max_bytes / (_DIGIT_BITS * (rows + columns)))
    return min(digits_per_line - _UNIT_DIGITS, rows // 2, columns // 2)


def encode(matrices: Tensor, rank: int) -> Tensor:
    """Return the payloads ``[N, bytes]`` of float32 or float64 matrices ``[N, rows, columns]``.

    What a payload leaves of its matrix is never larger than the matrix. An element that is not finite spreads
    to the scale, so that it reaches every receiver.
    """
    # The longer factor is fitted to the rounded shorter one, and so makes up for some of that rounding.
    is_wide = matrices.shape[1] < matrices.shape[2]
    tall = matrices.mT if is_wide else matrices
    with without_autocast(matrices):
        short, short_digits = _round_factor(_find_leading_directions(tall, rank))
        projected = short @ tall.mT
        gram = short @ short.mT
        long, long_digits = _round_factor(solve(gram, projected))
        squared_norm = (long @ long.mT).mul_(gram).sum((1, 2))
        scale = projected.mul_(long).sum((1, 2)).div_(squared_norm.clamp_(min=TINY))  # by least squares
    # Some devices would flush the products of a smaller scale to zero, and others not.
    scale = torch.threshold(scale, SMALLEST_ROW, 0.0).bfloat16()
    digits = torch.cat([short_digits, long_digits] if is_wide else [long_digits, short_digits], 2).flatten(1)
    digits = pad(digits, (0, -digits.shape[1] % _PADDED_DIGITS)).view(len(digits), -1, _DIGITS_PER_BYTE)
    packed = digits.mul_(_list_place_values(digits.device, digits.dtype)).sum(2).to(torch.uint8)
    return torch.cat([scale[:, None].view(torch.uint8), packed], 1)


def decode(payload: Tensor, rows: int, columns: int, rank: int, dtype: torch.dtype) -> Tensor:
    """Return the matrix ``[rows, columns]`` that one payload stands for."""
    digits = _list_digits_of_bytes(payload.device, dtype).index_select(0, payload[_SCALE_BYTES:].int())
    digits = digits.view(-1)[: (rank + _UNIT_DIGITS) * (rows + columns)].view(-1, rows + columns)
    places = digits[rank].add(digits[rank + 1], alpha=4).int()
    factors = digits[:rank].mul_(2).sub_(3).mul_(_list_units(payload.device, dtype).index_select(0, places))
    with without_autocast(factors):
        matrix = factors[:, :rows].T @ factors[:, rows:]
    return matrix.mul_(payload[:_SCALE_BYTES].view(torch.bfloat16).to(dtype))


def _find_leading_directions(matrices: Tensor, rank: int) -> Tensor:
    """Return orthonormal rows ``[N, rank, columns]`` whose span holds most of each matrix's rows."""
    norms = torch.linalg.vector_norm(matrices, dim=(1, 2), keepdim=True)
    inverse_squares = norms.square_().clamp_(min=TINY).reciprocal_()
    directions = draw_noise(matrices.shape[2], matrices.device, matrices.dtype)[:rank]
    for _ in range(ITERATIONS):
        directions = orthonormalize((directions @ matrices.mT).mul_(inverse_squares) @ matrices)
    return directions


def solve(gram: Tensor, projected: Tensor) -> Tensor:
    """Return the least-squares coefficients of the rows with this Gram matrix, given the projections."""
    damped = gram.clone()
    damped.diagonal(dim1=1, dim2=2).mul_(1 + _RIDGE).add_(TINY)
    lower = torch.linalg.cholesky_ex(damped).L
    half = torch.linalg.solve_triangular(lower, projected, upper=False)
    coefficients: Tensor = torch.linalg.solve_triangular(lower.mT, half, upper=True)
    return coefficients


def _round_factor(factor: Tensor) -> tuple[Tensor, Tensor]:
    """Round ``[N, rank, lines]``, up to a common scale. Return the result, and its digits from 0 to 3.

    Two further digits of each line give the place of its unit.
    """
    sizes = torch.linalg.vector_norm(factor, dim=1, keepdim=True)
    largest = sizes.amax(2, keepdim=True).clamp_(min=TINY)
    places = sizes.div_(largest).log2_().mul_(-2).round_().nan_to_num_().clamp_(max=len(_UNITS) - 1)
    units = _list_units(factor.device, factor.dtype)[places.long()]
    # For a normal distribution, four levels are best one standard deviation apart.
    spacing = (units * largest).div_(factor.shape[1] ** 0.5).clamp_(min=TINY)
    digits = (factor / spacing).floor_().clamp_(-2, 1).add_(2)
    rounded = (2 * digits).sub_(3).mul_(units)
    return rounded, torch.cat([digits, places % 4, places // 4], 1)


def draw_noise(columns: int, device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return the fixed start of the power iteration, with at least half as many rows as columns."""
    # Matrices of similar widths share their noise, or a model's would add up on a GPU.
    return _draw_noise(1 << (columns - 1).bit_length(), device, dtype)[:, :columns]


@cache
def _draw_noise(columns: int, device: torch.device, dtype: torch.dtype) -> Tensor:
    with torch.inference_mode(False):
        generator = torch.Generator().manual_seed(0)
        noise = torch.randn(columns // 2, columns, generator=generator, dtype=torch.float32, device="cpu")
        return noise.to(device, dtype)


@cache
def _list_units(device: torch.device, dtype: torch.dtype) -> Tensor:
    with torch.inference_mode(False):
        return torch.tensor(_UNITS, dtype=dtype, device=device)


@cache
def _list_place_values(device: torch.device, dtype: torch.dtype) -> Tensor:
    with torch.inference_mode(False):
        return (4 ** torch.arange(_DIGITS_PER_BYTE, device=device)).to(dtype)


@cache
def _list_digits_of_bytes(device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return the four digits of each byte, ``[256, 4]``, lowest first."""
    with torch.inference_mode(False):
        every_byte = torch.arange(256, device=device)[:, None]
        return (every_byte // _list_place_values(device, torch.int64) % 4).to(dtype)
