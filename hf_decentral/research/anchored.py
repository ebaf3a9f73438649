"""Local steps with a pull towards a mean that all workers share, which may arrive late.

The pull discards a part of the steps that were taken while the mean was in flight.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.research.outer import (
    build_slice_per_round_averaging,
    diloco,
    init_outer_optimizer_state,
)
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import zero_non_finite_
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    State,
    check_global_average,
    combine_plan_checks,
    plain,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import (
    add_scaled_,
    check_decay_factors,
    check_fraction_in_range,
    get_scratch_buffer,
    reset_state_from_parameters,
)


def blend(fragments: int, keep: float) -> Averaging:
    """Return an averaging method that averages one slice (fragment) of the parameters per round, and blends
    the result into the local values: ``x <- keep x + (1 - keep) average(sent)``.

    With one fragment and a delay this is DaSGD (arXiv 2006.00441, from its abstract). With ``keep=0`` it has
    the even traffic of DreamDDP (arXiv 2502.11058, from the authors' code). But ``bucket_mb`` decides what a
    fragment holds, not a profiled schedule of layers, and the exchange does not overlap with backward.

    Args:
        fragments: number of equal parts of each bucket, which are averaged in turn.
        keep: weight of the worker's current parameters when the average arrives.
    """
    if not 0 <= keep < 1:
        raise out_of_range_error("keep", keep, "0 or more and below 1", "0 takes the average as it is")
    return build_slice_per_round_averaging(fragments, keep)


def pullback(alpha: float, beta: float) -> Averaging:
    """Return the averaging method Overlap Local-SGD (arXiv 2002.09539), which pulls each worker's parameters
    ``x`` towards a shared model ``z`` (the anchor) that follows their mean with momentum ``v``.

    ``v <- beta v + mean(sent) - z;  z += v;  x += alpha (z - x)``

    The rule follows the authors' code, except that the first pull waits for the first mean, and ``v`` is not
    rescaled when the learning rate changes.

    Args:
        alpha: strength of the pull.
        beta: momentum of the anchor ``z``.
    """
    check_fraction_in_range(alpha=alpha)
    check_decay_factors(beta=beta)

    def land(x: Tensor, arrived: Tensor, state: State) -> None:
        anchor = state["anchor"]
        velocity = state["momentum"].mul_(beta)
        moved = zero_non_finite_(arrived - anchor)  # a mask of infinities would give NaN
        torch.add(arrived, velocity, out=anchor)
        velocity.add_(moved)
        x.copy_(torch.where(x == anchor, anchor, anchor + (1 - alpha) * (x - anchor)))

    check = combine_plan_checks(require_order("atc"), check_global_average)
    return Averaging(
        plain, init_outer_optimizer_state, check, land=land, joins=False, restart=reset_state_from_parameters
    )


def palsgd(eta: float, rate: float, momentum: float) -> Averaging:
    """Return the averaging method PALSGD: DiLoCo that also pulls the parameters ``x`` towards the last
    synchronized model (the anchor) after every step, by ``x += lr eta (anchor - x)``.

    The paper (arXiv 2504.18454) warms up with All-Reduce and then replaces random steps by a pull. This
    applies the expected pull of the authors' code in every step, and differs noticeably from DiLoCo only
    where ``lr * eta * period`` nears 1, far above the defaults.

    Args:
        eta: strength of the pull.
        rate, momentum: the learning rate and momentum of DiLoCo's outer optimizer.
    """
    if eta < 0:
        raise out_of_range_error("eta", eta, "0 or more", "0 is DiLoCo")
    outer = diloco(rate, momentum)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        pulled = state.scratch.get("pulled")
        if pulled is None:
            pulled = state.scratch["pulled"] = torch.empty_like(x)
        pull = zero_non_finite_(torch.sub(state["anchor"], x, out=get_scratch_buffer(state, "pull", x)))
        return (yield from outer(add_scaled_(pulled.copy_(x), pull, state.local.rate, eta), round, state))

    return replace(outer, exchange=exchange, informed=True, delays=False)
