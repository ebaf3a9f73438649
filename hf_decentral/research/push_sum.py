"""Push-sum: averaging over directed graphs whose weights are only column-stochastic."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import Span
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    State,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import get_scratch_buffer, get_state_dtype
from hf_decentral.sync.transport.wire import Send


def push_sum() -> Averaging:
    """Return the averaging method push-sum, for directed graphs: each worker mixes a numerator ``n_i`` and a
    scalar weight ``w_i``, and its parameters are their ratio.

    ``n_i <- sum_j w_ij n_j``, ``w_i <- sum_j w_ij w_j``, ``x_i = n_i / w_i``

    This is SGP if workers average after the optimizer step, and 1-OSGP if during it (Assran et al. 2018,
    arXiv 1811.10792). Only the columns of the mixing matrix ``w_ij`` must sum to one. If its rows do too,
    every ``w_i`` stays one, which gives the plain average.

    Before mixing, the optimizer's change of ``x_i`` is added to ``n_i``, only once even if the round is
    restarted.

    ``topology.custom(matrix, push=True)`` takes such weights. A worker that sends more than it receives gets
    a weight near zero, and a noisy ratio. The weight of a lost message is never recovered.
    """
    return Averaging(
        _run_push_sum_round,
        _init_push_sum_state,
        combine_plan_checks(require_order("atc", "awc"), push=True),
        scales=True,
        delays=False,
    )


def _init_push_sum_state(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
    """Initialize push-sum's state, which holds each worker's parameters as a ratio: the numerator starts as
    the parameters, and the scalar denominator as one.
    """
    if "mass" not in state:
        state["mass"] = torch.cat([x, x.new_ones(len(x), 1)], 1).to(get_state_dtype(x))


def _run_push_sum_round(x: Tensor, round: Round, state: State) -> Exchange:
    """Run one push-sum round: mix each worker's unnormalized parameters (numerators) and its scalar
    normalizer with the neighbours', and set the parameters ``x`` to their ratio. ``state["mass"]`` holds the
    numerators, with the normalizer as its last column.
    """
    mass: Tensor = state["mass"]
    numerator = mass[:, :-1]
    weight = mass[:, -1:]
    moved = get_scratch_buffer(state, "moved", x)
    torch.div(numerator, weight, out=moved)
    still = None if x.dtype == moved.dtype else moved.to(x.dtype) == x
    torch.sub(x, moved, out=moved)
    if still is not None:  # the rounding of half-precision parameters must not be taken for a local step
        moved.masked_fill_(still, 0.0)
    numerator.add_(moved)
    x.copy_(torch.div(numerator, weight, out=moved))
    if "arrived" not in state.scratch:
        state.scratch["arrived"] = torch.empty_like(mass)
    arrived: Tensor = yield Send(round, mass, into=state.scratch["arrived"])
    mass.copy_(arrived)
    return x.copy_(torch.div(numerator, weight, out=moved))
