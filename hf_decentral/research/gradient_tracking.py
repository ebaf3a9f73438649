"""Gradient tracking: every worker steps along its estimate of the mean gradient of all."""

from __future__ import annotations

from torch import Tensor

from hf_decentral.rounds import Round
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    State,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import (
    add_scaled_,
    get_scratch_buffer,
    make_zero_state_initializer,
    reciprocal_lr_or_zero,
)
from hf_decentral.sync.transport.wire import Send


def gradient_tracking() -> Averaging:
    """Return the averaging method gradient tracking, in which each worker steps along a running estimate of
    all workers' mean gradient. With the mixing matrix ``M``: ``x <- M (x + u + c);  c <- M (c + u) - u``.

    ``u`` is the local update of any optimizer, and the correction ``c`` sums to 0 over the workers. For SGD
    these are the iterates of ``x <- M (x - lr y);  y <- M y + g+ - g`` (DIGing: Nedić et al. 2017, arXiv
    1607.03218) with ``lr y = -(u + c)``. That holds for a changing rate too, since ``c`` is kept in units of
    the gradient. With a constant rate it reaches the exact optimum for any data split and any rounds; the
    correction also acts in idle rounds. Each message holds two vectors.

    The noise of a batch enters twice, so early in training and on equal data a plain average does better.
    After a lost message the corrections no longer sum to 0.
    """
    prepare = make_zero_state_initializer("correction", copy_parameters=True)
    return Averaging(
        _run_gradient_tracking_round,
        prepare,
        combine_plan_checks(require_order("atc")),
        informed=True,
        joins=False,
        delays=False,
    )


def _run_gradient_tracking_round(x: Tensor, round: Round, state: State) -> Exchange:
    c = state["correction"]
    before = state["before"]
    rate = state.local.rate
    if round.is_idle:  # c stays as it is
        yield Send(round, x, into=x)
        before.copy_(add_scaled_(x, c, rate))
        return x
    size = x.shape[1]
    per_rate = reciprocal_lr_or_zero(rate)
    payload = get_scratch_buffer(state, "payload", x, 2)
    payload[:, size:].copy_(x).sub_(before).mul_(per_rate).add_(c)
    add_scaled_(payload[:, :size].copy_(x), c, rate)
    sums = yield Send(round, payload, into=payload)
    c.copy_(before).sub_(x).mul_(per_rate).add_(sums[:, size:])
    before.copy_(x.copy_(sums[:, :size]))
    return x
