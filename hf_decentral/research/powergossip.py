"""PowerGossip: neighbours exchange a low-rank approximation of their difference, found by power iteration.

Bytes grow with the sides of a matrix instead of its area, but a round waits for two latencies per neighbour.
Differences that spread over many directions shrink slowly, unless the rank is raised.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.profiler import record_function

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.research.codecs.low_rank import (
    check_rank,
    is_worth_factorizing,
    list_matrix_offsets_and_shapes,
)
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import Span, zero_non_finite_
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    ResumeOnMainThread,
    State,
    check_symmetric_rounds,
    combine_plan_checks,
)
from hf_decentral.sync.gossip.averaging.vectors import get_scratch_buffer, get_state_dtype
from hf_decentral.sync.transport.wire import Send


def powergossip(rank: int) -> Averaging:
    """Return the averaging method PowerGossip (Vogels et al. 2020, arXiv 2008.01425): neighbours exchange a
    low-rank approximation of the difference of their weight matrices ``X``, refined by one power iteration
    per round.

    For every edge, with ``D = X_j - X_i`` for ``i < j`` and ``Q`` from the round before::

        P = orthonormal(D Q);  Q <- D^T P;  X_i += w_ij P Q^T;  X_j -= w_ij P Q^T

    That takes two messages, ``X Q`` and ``X^T P``; ``P Q^T`` is a projection of ``D``. A worker exchanges
    with one neighbour at a time, always from the ``X`` that the round began with.

    Vectors, and matrices whose factors would be no smaller, are sent uncompressed. The state is one ``Q`` per
    neighbour, and there is no step size to tune.

    Args:
        rank: columns of ``P`` and ``Q``.
    """
    check_rank(rank)

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        parts = state.scratch["parts"] = _FactorMessageLayout(rank, layout)
        lengths = (parts.left, parts.left, parts.right, parts.right)  # both messages, own and the partner's
        state.scratch["messages"] = [
            x.new_zeros((len(x), length), dtype=get_state_dtype(x)) for length in lengths
        ]
        for round in rounds:
            if round.is_idle:
                continue
            name = f"directions {round.fingerprint}"
            shape = (len(x), len(round.matchings), parts.right)
            if name not in state:
                state[name] = _draw_initial_factors(parts, x).expand(shape).clone()
            elif state[name].shape != shape:
                before = f"averaging '{name}' of {list(state[name].shape)}"
                raise checkpoint_mismatch_error(before, f"one of {list(shape)}")
            state.scratch[name] = torch.empty_like(state[name])

    def message(x: Tensor, state: State) -> int:
        parts: _FactorMessageLayout = state.scratch["parts"]
        return (parts.left + parts.right) * get_state_dtype(x).itemsize

    return Averaging(
        _run_powergossip_round,
        prepare,
        combine_plan_checks(check_symmetric_rounds),
        background=True,
        repeats=True,
        message=message,
    )


def _run_powergossip_round(x: Tensor, round: Round, state: State) -> Exchange:
    """Run one PowerGossip round: exchange low-rank factors with one neighbour at a time, then update the
    parameters ``x`` and the stored factors.
    """
    parts: _FactorMessageLayout = state.scratch["parts"]
    first, their_first, second, their_second = state.scratch["messages"]
    name = f"directions {round.fingerprint}"
    known = state[name]  # [W, matchings, right]
    updated = state.scratch[name]  # [W, matchings, right]
    values = x if x.dtype == known.dtype else get_scratch_buffer(state, "wide", x).copy_(x)
    moved = get_scratch_buffer(state, "moved", x).zero_()
    for k, swap in enumerate(round.pairwise_rounds):
        weights = [_get_signed_mixing_weight(round, swap, worker) for worker in state.local.workers]
        with record_function("hf_decentral: encode"):
            for own, message, directions in zip(values, first, known[:, k], strict=True):
                for part in parts.thin:
                    torch.mm(
                        part.view_matrix(own),
                        part.view_right_factor(directions),
                        out=part.view_left_factor(message),
                    )
                for place, in_message in parts.plain:
                    message[in_message] = own[place]
        yield Send(swap, first, into=their_first)
        for i, weight in enumerate(weights):
            if not weight:
                continue  # no partner in this matching
            gap = _compute_message_difference(first[i], their_first[i], weight)
            for part in parts.thin:
                left = part.view_left_factor(gap)
                left.copy_(torch.linalg.qr(left).Q)
                torch.mm(part.view_matrix(values[i]).T, left, out=part.view_right_factor(second[i]))
            for place, in_message in parts.plain:
                moved[i, place].add_(gap[in_message], alpha=weight)
        if parts.thin:
            yield Send(swap, second, into=their_second)
            for i, weight in enumerate(weights):
                gap = _compute_message_difference(second[i], their_second[i], weight)
                for part in parts.thin:
                    right = part.view_right_factor(gap)
                    left = part.view_left_factor(their_first[i])
                    part.view_matrix(moved[i]).addmm_(left, right.T, alpha=weight)
                    # Warm-start the next round from the new Q; a zero column keeps its old direction.
                    new = torch.where((right != 0).any(0), right, part.view_right_factor(known[i, k]))
                    part.view_right_factor(updated[i, k]).copy_(new)
    yield ResumeOnMainThread()
    x.add_(moved)
    known.copy_(updated)
    return x


def _get_signed_mixing_weight(round: Round, pairwise_round: Round, worker: int) -> float:
    """Return the mixing weight that ``worker`` gives to its partner in the pairwise exchange
    ``pairwise_round``. It is negated if the partner has the lower index, and 0 if there is no partner.
    """
    partner = pairwise_round.rows[worker][0][0]
    if partner == worker:
        return 0.0
    weight = dict(round.rows[worker])[partner]
    return weight if worker < partner else -weight


def _compute_message_difference(own_message: Tensor, partner_message: Tensor, weight: float) -> Tensor:
    """Subtract the messages of two neighbours, and return the result in ``partner_message``. Both compute the
    higher-indexed worker's message minus the other's; a negative ``weight`` says that this worker has the
    higher index.

    Both workers get bitwise equal results. Entries that are not finite become zero.
    """
    partner_message.sub_(own_message)
    return zero_non_finite_(partner_message.neg_() if weight < 0 else partner_message)


class _LowRankMatrixLayout(NamedTuple):
    """The location of a weight matrix in the flat parameter bucket, and of its two low-rank factors in the
    messages that PowerGossip sends.
    """

    place: slice
    rows: int
    columns: int
    first: slice
    second: slice

    def view_matrix(self, x: Tensor) -> Tensor:
        """Return this weight matrix as a ``[rows, columns]`` view of the flat parameter bucket ``x``."""
        return x[self.place].view(self.rows, self.columns)

    def view_left_factor(self, message: Tensor) -> Tensor:
        """Return this matrix's left low-rank factor as a ``[rows, rank]`` view of a flat message of left
        factors.
        """
        return message[self.first].view(self.rows, -1)

    def view_right_factor(self, message: Tensor) -> Tensor:
        """Return this matrix's right low-rank factor as a ``[columns, rank]`` view of a flat message of right
        factors.
        """
        return message[self.second].view(self.columns, -1)


class _FactorMessageLayout:
    """Where each parameter of a bucket lies in the two messages that PowerGossip neighbours exchange. The
    first holds left factors and uncompressed parameters, the second right factors.

    Attributes:
        thin: the matrices that are sent as factors.
        plain: the slices of the other parameters in the bucket, and in the first message.
        left: the number of elements in the first message.
        right: the number of elements in the second message.
    """

    def __init__(self, rank: int, layout: Sequence[Span]) -> None:
        self.thin: list[_LowRankMatrixLayout] = []
        self.plain: list[tuple[slice, slice]] = []
        self.left = self.right = 0
        for offset, rows, columns in list_matrix_offsets_and_shapes(layout):
            place = slice(offset, offset + rows * columns)
            first = self.left
            if is_worth_factorizing(rank, rows, columns):
                self.left += rank * rows
                second = slice(self.right, self.right + rank * columns)
                self.right = second.stop
                self.thin.append(_LowRankMatrixLayout(place, rows, columns, slice(first, self.left), second))
            else:
                self.left += rows * columns
                self.plain.append((place, slice(first, self.left)))


def _draw_initial_factors(layout: _FactorMessageLayout, x: Tensor) -> Tensor:
    """Return the random right factors from which the power iteration starts, as one flat vector. Each matrix
    has a fixed seed, so all workers draw the same values, whatever the buckets.
    """
    drawn = torch.zeros(layout.right, dtype=torch.float64)
    for part in layout.thin:
        drawn[part.second].normal_(generator=torch.Generator().manual_seed(0))
    return drawn.to(x.device, get_state_dtype(x))
