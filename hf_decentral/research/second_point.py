"""Methods with two iterates: the model holds the one at which gradients are taken, the state the other.

``u`` is the update of the local optimizer, ``-lr g`` for SGD.

Parameters in half precision are sent in float32. The rule of ``anytime`` follows a third party's summary, and
the other two follow their papers' abstracts; the default betas of ``dadam3`` are not from its paper.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import zero_non_finite_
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
    get_scratch_buffer,
    make_zero_state_initializer,
    reset_state_from_parameters,
)
from hf_decentral.sync.transport.wire import Send

_EPS = 1e-8


def _save_parameters_before_step(g: Tensor, x: Tensor, state: State) -> None:
    """Copy the parameters ``x`` before the optimizer step, so that the step's update can be computed
    afterwards.
    """
    get_scratch_buffer(state, "start", x).copy_(x)


def _compute_optimizer_update(x: Tensor, state: State) -> Tensor:
    """Return how much the last optimizer step changed the parameters ``x``. The result is zero if no step was
    taken. It is also zero where ``x`` is not finite, such as ``-inf`` in an attention mask.
    """
    return zero_non_finite_(
        torch.sub(x, state.scratch.get("start", x), out=get_scratch_buffer(state, "update", x))
    )


_make_method = partial(
    Averaging,
    check=combine_plan_checks(require_order("atc")),
    gradient=_save_parameters_before_step,
    single=True,
    delays=False,
    joins=False,
    restart=reset_state_from_parameters,
)


def anytime(power: float) -> Averaging:
    """Return the averaging method decentralized anytime SGD (arXiv 2506.00961), which computes gradients at a
    weighted running mean ``x`` of the iterates ``w``; ``u`` is the optimizer's update.

    ``w += a_t u;  x += (w - x) a_t / (a_1 + ... + a_t)``, then both are averaged. The state is ``w - x``.

    It is meant for convex losses. The steps of ``w`` grow with ``t``, so longer runs need a smaller rate.

    Args:
        power: the exponent in ``a_t = t^power``, the weight of step ``t`` in the running mean.
    """
    if not 0 <= power <= 2:
        raise out_of_range_error("power", power, "from 0 to 2", "0 weighs all steps equally, 1 linearly")

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        steps = state.get("steps", 0) + 1
        weight = float(steps) ** power
        total = state.get("total", 0.0) + weight
        sent = get_scratch_buffer(state, "sent", x, 2)
        update = _compute_optimizer_update(x, state)
        query, lead = sent.tensor_split(2, 1)
        torch.mul(update, weight, out=lead).add_(state["lead"])
        torch.mul(lead, weight / total, out=query).sub_(update).add_(x)
        lead.mul_(1 - weight / total)
        arrived: Tensor = yield Send(round, sent, into=sent)
        query, lead = arrived.tensor_split(2, 1)
        state["lead"].copy_(lead)
        state.update(steps=steps, total=total)
        return x.copy_(query)

    return _make_method(exchange, make_zero_state_initializer("lead"))


def optimistic() -> Averaging:
    """Return the averaging method DPOSG (arXiv 1910.12999) for min-max games such as GANs: gradients are
    computed at ``x``, one optimizer update ``u`` ahead of the iterate ``y`` that the matrix ``M`` mixes.

    ``y <- M (y + u);  x <- y + u``

    On a bilinear game this converges where descent-ascent spirals outwards; see scripts/examples/gan.py.
    """

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        sent = torch.sub(x, state["lead"], out=get_scratch_buffer(state, "sent", x))
        averaged: Tensor = yield Send(round, sent, into=sent)
        return x.copy_(averaged.add_(state["lead"].copy_(_compute_optimizer_update(x, state))))

    return _make_method(exchange, make_zero_state_initializer("lead"))


def dadam3(beta1: float, beta2: float, beta3: float) -> Averaging:
    """Return the averaging method DADAM3 (arXiv 2106.06075) for min-max games: :func:`optimistic` steps along
    the Adam-like direction ``m / sqrt(s)``, where ``s`` is a smoothed maximum of the second moment.

    ``s <- beta3 s + (1 - beta3) max(s, v)``. Adam's moments ``m`` and ``v`` have no bias correction and are
    never sent.
    """
    check_decay_factors(beta1=beta1, beta2=beta2, beta3=beta3)

    def gradient(g: Tensor, x: Tensor, state: State) -> None:
        _save_parameters_before_step(g, x, state)
        first = state["first"]
        second = state["second"]
        largest = state["largest"]
        first.mul_(beta1).add_(g, alpha=1 - beta1)
        second.mul_(beta2).addcmul_(g, g, value=1 - beta2)
        scratch = get_scratch_buffer(state, "update", x)
        largest.lerp_(torch.maximum(largest, second, out=scratch), 1 - beta3)
        torch.div(first, torch.sqrt(largest, out=scratch).add_(_EPS), out=g)

    prepare = make_zero_state_initializer("lead", "first", "second", "largest")
    return replace(
        optimistic(),
        prepare=prepare,
        gradient=gradient,
        check=combine_plan_checks(require_order("atc"), check_sgd_without_momentum),
    )
