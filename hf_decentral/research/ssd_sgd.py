"""Local steps that extrapolate the missing gradients of the other workers."""

from __future__ import annotations

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import zero_non_finite_
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    State,
    check_update_is_lr_times_gradient,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import (
    get_scratch_buffer,
    make_zero_state_initializer,
    reset_state_from_parameters,
)
from hf_decentral.sync.transport.wire import Send


def ssd_sgd(b: float) -> Averaging:
    """Return the averaging method SSD-SGD (arXiv 2012.05396), which makes up for the other workers' missing
    gradients between rounds by extrapolating the parameters ``x`` away from the last mean ``p``:
    ``x += lr b (x - p)`` before each step.

    The extrapolation is subtracted from what is sent, so only true gradients move the average, like the model
    on the paper's parameter server.

    The rule follows the authors' code without warm-up and momentum, and sends a period's gradients as one
    sum. The extrapolation grows by ``1 + lr b`` in each step, so keep ``lr * b * period`` well below 1.

    Args:
        b: weight of the extrapolation.
    """
    if b < 0:
        raise out_of_range_error("b", b, "0 or more", "0.5 is the default, 0 extrapolates nothing")

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        sent = x if round.is_idle else (x - state["drift"]).to(x.dtype)
        averaged: Tensor = yield Send(round, sent, into=sent)
        if not round.is_idle:
            reset_state_from_parameters(averaged, state)
            return averaged
        # Not through the gradient: the optimizer may skip or negate that, and the drift must be what moved.
        moved = zero_non_finite_(torch.sub(x, state["before"], out=get_scratch_buffer(state, "moved", x)))
        ahead = moved.mul_(b * state.local.rate).add_(x).to(x.dtype)
        state["drift"].add_(zero_non_finite_(ahead - x))
        return ahead

    return Averaging(
        exchange,
        make_zero_state_initializer("drift", copy_parameters=True),
        combine_plan_checks(require_order("awc"), check_update_is_lr_times_gradient),
        informed=True,
        delays=False,
        joins=False,
        restart=reset_state_from_parameters,
    )
