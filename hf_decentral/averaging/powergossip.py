"""Neighbours find the directions in which their matrices differ most, together, and move along them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.profiler import record_function

from hf_decentral.averaging.base import Averaging, Exchange, Joined, State, mutual, needs
from hf_decentral.averaging.vectors import space, wide
from hf_decentral.codecs.base import Span, finite_
from hf_decentral.codecs.low_rank import check_rank, is_worth_factorizing, list_matrices
from hf_decentral.errors import wrong_checkpoint
from hf_decentral.rounds import Round
from hf_decentral.transport.wire import Send


def powergossip(rank: int) -> Averaging:
    """A step of a power iteration on each neighbour's difference (PowerGossip: Vogels et al. 2020, arXiv
    2008.01425). It remembers a thin matrix for each neighbour, and needs no further setting.

    For every pair that talks, with ``D = X_j - X_i`` for ``i < j`` and ``Q`` from the round before::

        P = orthonormal(D Q);  Q <- D^T P;  X_i += w_ij P Q^T;  X_j -= w_ij P Q^T

    which takes two messages, ``X Q`` and ``X^T P``, and is a projection of ``D``. All pairs see the same
    ``X``; they talk in turns in which nobody has two partners. Parameters with one axis, and matrices that
    two thin ones would not make smaller, are sent as they are.

    Args:
        rank: columns of ``P`` and ``Q``.
    """
    check_rank(rank)

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        parts = state.scratch["parts"] = _Parts(rank, layout)
        lengths = (parts.left, parts.left, parts.right, parts.right)  # both messages, own and the partner's
        state.scratch["messages"] = [x.new_zeros((len(x), length), dtype=wide(x)) for length in lengths]
        for round in rounds:
            if round.idle:
                continue
            name, shape = f"directions {round.key}", (len(x), len(round.matchings), parts.right)
            if name not in state:
                state[name] = _start(parts, x).expand(shape).clone()
            elif state[name].shape != shape:
                before = f"averaging '{name}' of {list(state[name].shape)}"
                raise wrong_checkpoint(before, f"one of {list(shape)}")
            state.scratch[name] = torch.empty_like(state[name])

    def message(x: Tensor, state: State) -> int:
        parts: _Parts = state.scratch["parts"]
        return (parts.left + parts.right) * wide(x).itemsize

    return Averaging(_exchange, prepare, needs(mutual), background=True, repeats=True, message=message)


def _exchange(x: Tensor, round: Round, state: State) -> Exchange:
    """The matchings of a round in turns; what was found is brought into ``x`` and the state at the end."""
    parts: _Parts = state.scratch["parts"]
    first, their_first, second, their_second = state.scratch["messages"]
    name = f"directions {round.key}"
    known, following = state[name], state.scratch[name]  # [W, matchings, right]
    values = x if x.dtype == known.dtype else space(state, "wide", x).copy_(x)
    moved = space(state, "moved", x).zero_()
    for k, swap in enumerate(round.swaps):
        weights = [_signed(round, swap, worker) for worker in state.local.workers]
        with record_function("hf_decentral: encode"):
            for own, message, directions in zip(values, first, known[:, k], strict=True):
                for part in parts.thin:
                    torch.mm(part.matrix(own), part.image(directions), out=part.product(message))
                for place, there in parts.plain:
                    message[there] = own[place]
        yield Send(swap, first, into=their_first)
        for i, weight in enumerate(weights):
            if not weight:
                continue  # nobody to talk to
            gap = _gap(first[i], their_first[i], weight)
            for part in parts.thin:
                product = part.product(gap)
                product.copy_(torch.linalg.qr(product).Q)
                torch.mm(part.matrix(values[i]).T, product, out=part.image(second[i]))
            for place, there in parts.plain:
                moved[i, place].add_(gap[there], alpha=weight)
        if parts.thin:
            yield Send(swap, second, into=their_second)
            for i, weight in enumerate(weights):
                gap = _gap(second[i], their_second[i], weight)
                for part in parts.thin:
                    image, product = part.image(gap), part.product(their_first[i])
                    part.matrix(moved[i]).addmm_(product, image.T, alpha=weight)
                    # The next round begins with the images; with the old directions where one is nothing.
                    new = torch.where((image != 0).any(0), image, part.image(known[i, k]))
                    part.image(following[i, k]).copy_(new)
    yield Joined()
    x.add_(moved)
    known.copy_(following)
    return x


def _signed(round: Round, swap: Round, worker: int) -> float:
    """The weight of a worker's partner, negative for one of a lower number; 0 without a partner."""
    partner = swap.rows[worker][0][0]
    if partner == worker:
        return 0.0
    weight = dict(round.rows[worker])[partner]
    return weight if worker < partner else -weight


def _gap(own: Tensor, theirs: Tensor, weight: float) -> Tensor:
    """The higher worker's numbers less the lower one's, in the place of ``theirs``: the same bits on both
    sides. Zero where one of them is not finite."""
    theirs.sub_(own)
    return finite_(theirs.neg_() if weight < 0 else theirs)


class _Thin(NamedTuple):
    """A matrix in a bucket, and where its products with thin ones lie in the two messages."""

    place: slice
    rows: int
    columns: int
    first: slice
    second: slice

    def matrix(self, x: Tensor) -> Tensor:
        """``[m, n]`` out of a bucket ``[P]``."""
        return x[self.place].view(self.rows, self.columns)

    def product(self, message: Tensor) -> Tensor:
        """``[m, rank]`` out of the first message."""
        return message[self.first].view(self.rows, -1)

    def image(self, message: Tensor) -> Tensor:
        """``[n, rank]`` out of the second message."""
        return message[self.second].view(self.columns, -1)


class _Parts:
    """How the numbers of a bucket lie in the two messages of a pair.

    Attributes:
        thin: matrices of which products travel.
        plain: where the other parameters lie in the bucket, and where in the first message.
        left: numbers of the first message.
        right: numbers of the second one.
    """

    def __init__(self, rank: int, layout: Sequence[Span]) -> None:
        self.thin: list[_Thin] = []
        self.plain: list[tuple[slice, slice]] = []
        self.left = self.right = 0
        for offset, rows, columns in list_matrices(layout):
            place, first = slice(offset, offset + rows * columns), self.left
            if is_worth_factorizing(rank, rows, columns):
                self.left += rank * rows
                second = slice(self.right, self.right + rank * columns)
                self.right = second.stop
                self.thin.append(_Thin(place, rows, columns, slice(first, self.left), second))
            else:
                self.left += rows * columns
                self.plain.append((place, slice(first, self.left)))


def _start(parts: _Parts, x: Tensor) -> Tensor:
    """Directions with which every pair begins, ``[right]``; of a matrix the same, whatever else is there."""
    drawn = torch.zeros(parts.right, dtype=torch.float64)
    for part in parts.thin:
        drawn[part.second].normal_(generator=torch.Generator().manual_seed(0))
    return drawn.to(x.device, wide(x))
