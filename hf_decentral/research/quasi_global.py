"""Quasi-global momentum and Adam, whose moments follow the averaged update instead of local gradients.

They are for unequal data, where local moments would carry each worker off in its own direction.

QG-DAdam normalizes the update, and so needs care. Let the rate fall to zero, or the workers never settle.
Clip gradients, since a norm far above 1 drowns the moments. Warm the rate up, since the first steps are ten
times as long as Adam's. SGD's weight decay acts as in AdamW.
"""

from __future__ import annotations

from typing import cast

import torch
from torch import Tensor

from hf_decentral.rounds import Round
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    State,
    check_sgd_without_momentum,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import (
    check_decay_factors,
    compute_row_norms,
    make_zero_state_initializer,
    reciprocal_lr_or_zero,
    reset_state_from_parameters,
)
from hf_decentral.sync.transport.wire import Send

_STATE = ("first", "second", "moved")
_EPS = 1e-8  # Adam's
_TINY = 1e-30  # so that normalizing a zero vector gives zero, not NaN


def qg_dsgdm(beta: float) -> Averaging:
    """Return the averaging method QG-DSGDm (Lin et al. 2021, arXiv 2102.04761): SGD whose momentum ``m``
    follows the change of the parameters after mixing with the matrix ``M``, not the local gradient ``g``.

    ``x+ = M (x - lr (beta m + g));  m <- beta m + (1 - beta) (x - x+) / lr``

    On the complete graph it is SGD with a momentum of the mean gradient; elsewhere each worker's momentum
    follows its neighbourhood's updates. As with heavy-ball momentum, the effective learning rate is
    ``lr / (1 - beta)``. It sends no more than a plain average. A step with ``lr = 0`` adds nothing to ``m``.

    Args:
        beta: momentum, in [0, 1).
    """
    check_decay_factors(beta=beta)

    def gradient(g: Tensor, x: Tensor, state: State) -> None:
        g.add_(state["momentum"], alpha=beta)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        averaged: Tensor = yield Send(round, x, into=x)
        m = state["momentum"]
        moved = state["before"]
        moved.sub_(averaged).mul_(reciprocal_lr_or_zero(state.local.rate))
        m.mul_(beta).add_(moved, alpha=1 - beta)
        moved.copy_(averaged)
        return averaged

    return Averaging(
        exchange,
        make_zero_state_initializer("momentum", copy_parameters=True),
        combine_plan_checks(require_order("atc"), check_sgd_without_momentum),
        gradient=gradient,
        informed=True,
        single=True,
        joins=False,
        restart=reset_state_from_parameters,
        delays=False,
    )


def qg_dadam(beta1: float, beta2: float) -> Averaging:
    """Return the averaging method QG-DAdam (Lin et al. 2021, arXiv 2102.04761), as in the authors' code: Adam
    whose moments follow the normalized change from the parameters ``x`` to the averaged ``x+``.

    ``d = (x - x+) / |x - x+|;  m <- b1 m + (1 - b1) d;  v <- b2 v + (1 - b2) d d``

    A step has the direction ``(b1 m + g) / (sqrt(b2 v + (1 - b2) g g) + eps)``, with Adam's bias correction.
    Adam's factor ``1 - b1`` on ``g`` is left out, or the normalized ``m`` would dominate and overshoot.

    The norm is that of all of a worker's parameters. ``x - x+`` is first divided by the rate, which matters
    if parameter groups have different rates; where the rate is 0, ``d`` is 0.

    Args:
        beta1, beta2: decay of the first and of the second moment.
    """
    check_decay_factors(beta1=beta1, beta2=beta2)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        averaged: Tensor = yield Send(round, x, into=x)
        state["moved"].sub_(averaged).mul_(reciprocal_lr_or_zero(state.local.rate))
        return averaged

    def measure(g: Tensor, x: Tensor, state: State) -> Tensor:
        return compute_row_norms(state["moved"]).square()

    def gradient(g: Tensor, x: Tensor, state: State) -> None:
        first, second, moved = (state[name] for name in _STATE)
        length = cast("Tensor", state.local.measured).sqrt()
        moved.div_(length.to(moved).clamp_(min=_TINY))
        first.mul_(beta1).add_(moved, alpha=1 - beta1)
        second.mul_(beta2).addcmul_(moved, moved, value=1 - beta2)
        state["steps"] = state.get("steps", 0) + 1
        unbiased1, unbiased2 = (1 - beta ** state["steps"] for beta in (beta1, beta2))
        scale = torch.mul(second, beta2, out=moved).addcmul_(g, g, value=1 - beta2)
        scale.div_(unbiased2).sqrt_().add_(_EPS).mul_(unbiased1)
        g.add_(first, alpha=beta1).div_(scale)
        moved.copy_(x)  # where the step begins

    return Averaging(
        exchange,
        make_zero_state_initializer(*_STATE),
        combine_plan_checks(require_order("atc"), check_sgd_without_momentum),
        gradient=gradient,
        measure=measure,
        informed=True,
        single=True,
        joins=False,
        delays=False,
    )
