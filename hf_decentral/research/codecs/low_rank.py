"""Low-rank compression: each matrix is sent as two thin factors."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.sync.codecs.base import Codec, Span, round_up_to_alignment, zero_non_finite_


class LowRank(Codec):
    """A codec that sends each weight matrix as two low-rank factors.

    The sender computes them by one power iteration from a random start, as in PowerSGD (Vogels et al. 2019,
    arXiv 1905.13727). PowerGossip (2020, arXiv 2008.01425) differs in that both neighbours iterate together.
    Vectors, and matrices whose factors would be no smaller, are sent uncompressed.
    """

    def __init__(self, rank: int, layout: Sequence[Span] = ()) -> None:
        super().__init__()
        check_rank(rank)
        self._rank = rank
        self._layout = tuple(layout)

    def fit(self, layout: Sequence[Span]) -> LowRank:
        """Return a new codec that factorizes the parameters at the offsets and shapes in ``layout``."""
        return LowRank(self._rank, layout)

    def size(self, numel: int) -> int:
        """Return the message size in bytes: four for each element of the factors and of the uncompressed
        parameters.
        """
        return round_up_to_alignment(
            4
            * sum(min(self._rank * (m + n), m * n) for _, m, n in self._list_matrix_offsets_and_shapes(numel))
        )

    def contraction(self, numel: int) -> float:
        """Return the expected share of the input's squared norm that survives compression: the smallest
        ``rank / min(rows, columns)`` among the factorized matrices.
        """
        shares = [
            self._rank / min(rows, columns)
            for _, rows, columns in self._list_matrix_offsets_and_shapes(numel)
            if is_worth_factorizing(self._rank, rows, columns)
        ]
        return min(shares, default=1.0)

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Write the low-rank factors of each matrix in ``x`` to the message ``code``, or the matrix itself if
        that is smaller.
        """
        buffer = zero_non_finite_(self._get_scratch("x", x.numel(), x, torch.float32).copy_(x))
        for matrix, left, right in self._split_message(buffer, code):
            if right is None:
                left.copy_(matrix)
                continue
            # Reseeded for each matrix, so that it does not matter which others are in the bucket.
            seed = torch.Generator().manual_seed(tick)
            start = torch.randn(matrix.shape[1], self._rank, generator=seed).to(x.device, non_blocking=True)
            # Cubes leave the range of float32 where the matrix does not; powers of two divide exactly.
            scale = torch.exp2(torch.log2(matrix.abs().amax().clamp_(min=1e-30)).ceil_())
            power = matrix.div_(scale) @ (matrix.T @ (matrix @ start))
            left.copy_(torch.linalg.qr(power).Q)
            torch.matmul(matrix.T, left, out=right).mul_(scale)

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Rebuild each matrix from its factors in the message ``code``, and add ``weight`` times it to
        ``out``.
        """
        for matrix, left, right in self._split_message(out, code):
            if right is None:
                matrix.add_(left, alpha=weight)
            else:
                matrix.addmm_(left.to(out.dtype), right.to(out.dtype).T, alpha=weight)
        return out

    def _list_matrix_offsets_and_shapes(self, numel: int) -> list[tuple[int, int, int]]:
        whole: tuple[Span, ...] = ((0, (numel,)),)
        return list_matrix_offsets_and_shapes(self._layout or whole)

    def _split_message(self, x: Tensor, message: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor | None]]:
        """Yield, for each parameter, its matrix view of ``x`` and the views of its left and right factors in
        ``message``. For an uncompressed parameter those are its copy and None.
        """
        words = message.view(torch.float32)
        at = 0
        for offset, rows, columns in self._list_matrix_offsets_and_shapes(x.numel()):
            matrix = x[offset : offset + rows * columns].view(rows, columns)
            length = min(self._rank * (rows + columns), rows * columns)
            part = words[at : at + length]
            at += length
            if is_worth_factorizing(self._rank, rows, columns):
                cut = self._rank * rows
                yield matrix, part[:cut].view(rows, self._rank), part[cut:].view(columns, self._rank)
            else:
                yield matrix, part.view(rows, columns), None


def check_rank(rank: int) -> None:
    """Raise a SettingsError for a rank below 1."""
    if rank < 1:
        raise out_of_range_error("rank", rank, "1 or more", "4 is common")


def list_matrix_offsets_and_shapes(layout: Sequence[Span]) -> list[tuple[int, int, int]]:
    """Return the offset, rows and columns of each parameter in a bucket; a vector is one row."""
    return [
        (offset, shape[0], math.prod(shape[1:])) if len(shape) > 1 else (offset, 1, math.prod(shape))
        for offset, shape in layout
        if math.prod(shape)
    ]


def is_worth_factorizing(rank: int, rows: int, columns: int) -> bool:
    """Return whether two factors of this rank have fewer elements than their matrix."""
    return rank * (rows + columns) < rows * columns
