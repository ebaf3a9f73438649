"""DecentLaM: heavy-ball momentum of the local step plus the averaging, so that momentum adds no bias.

The averaging enters the momentum divided by the learning rate, so a change of the rate rescales it.
"""

from __future__ import annotations

import torch
from torch import Tensor

from hf_decentral.errors import SettingsError
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    GossipPlan,
    State,
    check_constant_mixing_weights,
    check_sgd_without_momentum,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import (
    add_scaled_,
    check_decay_factors,
    make_zero_state_initializer,
    reciprocal_lr_or_zero,
    reset_state_from_parameters,
)
from hf_decentral.sync.transport.wire import Send


def decentlam(beta: float) -> Averaging:
    """Return the averaging method DecentLaM (Yuan et al. 2021, arXiv 2104.11981): momentum SGD whose momentum
    ``m`` includes the move from averaging with the mixing matrix ``M``, so that it adds no bias.

    ``g~ = (x - M (x - lr g)) / lr;  m <- beta m + g~;  x <- x - lr m``

    Gossip SGD converges to a point whose bias grows with the learning rate, and ordinary momentum raises that
    bias as if the rate were ``lr / (1 - beta)``. DecentLaM keeps the bias of ``lr`` for any ``beta``.

    ``M`` must be symmetric and the same in every step; otherwise the differences between workers can grow
    without bound.

    Args:
        beta: momentum, in [0, 1).
    """
    check_decay_factors(beta=beta)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        averaged: Tensor = yield Send(round, x, into=x)
        m = state["momentum"]
        before = state["before"]
        rate = state.local.rate
        m.mul_(beta)
        gained = before.sub_(averaged).mul_(reciprocal_lr_or_zero(rate))  # g~
        add_scaled_(averaged, m, rate, -1.0)  # x - lr (beta m + g~) without a division where the rate is 0
        m.add_(gained)
        before.copy_(averaged)
        return averaged

    return Averaging(
        exchange,
        make_zero_state_initializer("momentum", copy_parameters=True),
        combine_plan_checks(
            require_order("atc"),
            check_constant_mixing_weights,
            _check_mixing_matrix_is_symmetric,
            check_sgd_without_momentum,
        ),
        informed=True,
        single=True,
        joins=False,
        restart=reset_state_from_parameters,
        delays=False,
    )


def _check_mixing_matrix_is_symmetric(plan: GossipPlan) -> None:
    weights = plan.topology(0).matrix()
    if not torch.allclose(weights, weights.T, rtol=0, atol=1e-12):
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {plan.topology.name!r}, whose weights "
            "are not symmetric",
            "expected symmetric weights, without which the differences between workers may grow",
            "use topology 'ring' or 'complete', or averaging 'qg_dsgdm'",
        )
