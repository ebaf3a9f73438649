"""Decentralized AMSGrad, whose second moments are averaged across the workers.

If each worker scaled its steps by its own second moment, they could agree on a point that is not an optimum.

The largest second moment never decays and has no bias correction, so one large early gradient shrinks all
later steps: warm the rate up. Clipping acts on the gradient, and SGD's weight decay on the step, as in AdamW.

As published, a step's divisor lacks that step's gradient. So a weight's first gradient ``g`` moves it by
``lr (1 - beta1) g / sqrt(least)``, by default ``100 lr g``. Clip the gradients, or raise ``least``.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import Span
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
    get_state_dtype,
)
from hf_decentral.sync.transport.wire import Send

_STATE = ("first", "second", "largest", "tracked")


def amsgrad(beta1: float, beta2: float, least: float) -> Averaging:
    """Return decentralized AMSGrad (Chen et al. 2021, arXiv 2109.03194, algorithm 3), in which each worker
    sends, with its parameters ``x``, an estimate ``u`` of the workers' mean second moment.
    With the mixing matrix ``M`` and the first moment ``m``: ``u <- M u``, then
    ``x <- M x - lr m / sqrt(max(u, least))``. Then ``u`` grows by the increase of ``v``, the worker's largest
    second moment so far, so ``u`` and ``v`` have the same sum over the workers. The gradient is replaced by
    the update direction, so the local optimizer must be plain SGD.

    Args:
        beta1, beta2: decay of the first and of the second moment.
        least: the lower bound and initial value of ``u``.
    """
    check_decay_factors(beta1=beta1, beta2=beta2)
    if not least > 0:
        raise out_of_range_error("least", least, "more than 0", "1e-6 is the default")

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        for name in _STATE:
            if name not in state:
                first = least if name in ("largest", "tracked") else 0.0
                state[name] = torch.full_like(x, first, dtype=get_state_dtype(x))

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        size = x.shape[1]
        sent = get_scratch_buffer(state, "sent", x, 2)
        sent[:, :size].copy_(x)
        sent[:, size:].copy_(state["tracked"])
        arrived: Tensor = yield Send(round, sent, into=sent)
        state["tracked"].copy_(arrived[:, size:])
        return x.copy_(arrived[:, :size])

    def gradient(g: Tensor, x: Tensor, state: State) -> None:
        first, second, largest, tracked = (state[name] for name in _STATE)
        first.mul_(beta1).add_(g, alpha=1 - beta1)
        second.mul_(beta2).addcmul_(g, g, value=1 - beta2)
        step = torch.clamp(tracked, min=least, out=get_scratch_buffer(state, "step", x))
        g.copy_(step.rsqrt_().mul_(first))
        tracked.sub_(largest)
        torch.maximum(largest, second, out=largest)
        tracked.add_(largest)

    return Averaging(
        exchange,
        prepare,
        combine_plan_checks(require_order("awc"), check_sgd_without_momentum),
        gradient=gradient,
        single=True,
        delays=False,
    )
