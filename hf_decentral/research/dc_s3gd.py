"""Delay compensation: correct a gradient for the average that arrived after it was computed.

The squared gradient stands for the curvature. That is a poor estimate near the optimum, where gradients are
small and noisy.
"""

from __future__ import annotations

from math import sqrt

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import zero_non_finite_
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    State,
    check_optimizer_is_sgd,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import compute_row_norms, get_scratch_buffer
from hf_decentral.sync.transport.wire import Send


def dc_s3gd(lam: float) -> Averaging:
    """Return the averaging method DC-S3GD (Rigazzi 2019, arXiv 1911.02516), which corrects the gradient ``g``
    for having been computed before the average arrived: ``g <- g + lam' g g D``.

    When averaging overlaps the backward pass, a step starts from the average but uses a gradient from the
    worker's own parameters. ``D`` is the average minus those parameters, and the elementwise square ``g g``
    approximates the Hessian's diagonal. So the result approximates the gradient at the average.

    ``lam'`` is ``lam |g| / |g g D|``, with Euclidean norms over a worker's whole gradient. The paper uses
    topology ``complete``. If ``gossip(optimizer).combine()`` applied the average before the gradient was
    computed, no correction is made.

    Args:
        lam: norm of the correction, as a multiple of the gradient's; 0 or more.
    """
    if not lam >= 0:
        raise out_of_range_error("lam", lam, "0 or more", "0.2 is common, 0 corrects nothing")

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        averaged: Tensor = yield Send(round, x)
        moved = torch.sub(averaged, x, out=get_scratch_buffer(state, "moved", x))
        state.scratch["rounding"] = 4 * sqrt(round.workers) * torch.finfo(moved.dtype).eps
        return averaged

    def get_displacement(state: State) -> Tensor | None:
        """Return ``D``, or None if there is nothing to correct."""
        return state.scratch.get("moved") if lam and state.local.stale else None

    def measure(g: Tensor, x: Tensor, state: State) -> Tensor:
        """Return the squares of ``|g|``, ``|g g D|``, ``|D|``, and of the rounding level of ``|D|``."""
        moved = get_displacement(state)
        if moved is None:
            return g.new_zeros((len(g), 4), dtype=torch.float64)
        length = compute_row_norms(g)
        curved = length.square() * compute_row_norms(_compute_delay_compensation(g, length, moved, state))
        return torch.cat(
            [length, curved, compute_row_norms(moved), state.scratch["rounding"] * compute_row_norms(x)], 1
        ).square()

    def gradient(g: Tensor, x: Tensor, state: State) -> None:
        moved = get_displacement(state)
        if moved is None or state.local.measured is None:
            return
        length, curved, moves, rounding = state.local.measured.sqrt().T.unsqueeze(2)
        # If the workers are equal, D is rounding error, which the scale would blow up to a full correction.
        scale = torch.where(moves > rounding, lam * length * length.square() / curved, 0.0)
        g.add_(_compute_delay_compensation(g, length, moved, state).mul_(zero_non_finite_(scale).to(moved)))

    check = combine_plan_checks(require_order("awc"), check_optimizer_is_sgd)
    return Averaging(exchange, check=check, gradient=gradient, measure=measure, delays=False)


def _compute_delay_compensation(
    grad: Tensor, grad_norm: Tensor, displacement: Tensor, state: State
) -> Tensor:
    """Return the unscaled delay compensation of the gradient ``grad``: ``(g / grad_norm)^2 * displacement``,
    where ``displacement`` is how far averaging moved the parameters. Dividing first avoids underflow.
    """
    return zero_non_finite_(
        torch.div(grad, grad_norm.to(displacement), out=get_scratch_buffer(state, "curved", grad))
        .square_()
        .mul_(displacement)
    )
