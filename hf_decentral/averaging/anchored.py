"""Local steps with a pull towards a mean that all workers share, which may arrive late."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from hf_decentral.averaging.base import Averaging, Exchange, State, mean_of_all, needs, orders, plain
from hf_decentral.averaging.outer import build_fragment_method, diloco, prepare_anchor
from hf_decentral.averaging.vectors import add_scaled_, check_decay, check_fraction, get_scratch, reset_state
from hf_decentral.codecs.base import zero_non_finite_
from hf_decentral.errors import out_of_range
from hf_decentral.rounds import Round


def blend(fragments: int, keep: float) -> Averaging:
    """Return the method ``x <- keep x + (1 - keep) average(sent)``, on one fragment per round.

    Args:
        fragments: number of equal parts of each bucket, which are averaged in turn.
        keep: weight of the worker's current parameters when the average arrives.
    """
    if not 0 <= keep < 1:
        raise out_of_range("keep", keep, "0 or more and below 1", "0 takes the average as it is")
    return build_fragment_method(fragments, keep)


def pullback(alpha: float, beta: float) -> Averaging:
    """Return Overlap Local-SGD (arXiv 2002.09539), which pulls the workers towards an anchor.

    ``v <- beta v + mean(sent) - z;  z += v;  x += alpha (z - x)``

    Args:
        alpha: strength of the pull.
        beta: momentum of the anchor ``z``.
    """
    check_fraction(alpha=alpha)
    check_decay(beta=beta)

    def land(x: Tensor, arrived: Tensor, state: State) -> None:
        anchor, velocity = state["anchor"], state["momentum"].mul_(beta)
        moved = zero_non_finite_(arrived - anchor)  # a mask of infinities would give NaN
        torch.add(arrived, velocity, out=anchor)
        velocity.add_(moved)
        x.copy_(torch.where(x == anchor, anchor, anchor + (1 - alpha) * (x - anchor)))

    check = needs(orders("atc"), mean_of_all)
    return Averaging(plain, prepare_anchor, check, land=land, joins=False, restart=reset_state)


def palsgd(eta: float, rate: float, momentum: float) -> Averaging:
    """Return DiLoCo with the pull ``x += lr eta (anchor - x)`` after every step.

    This is the expectation of PALSGD's pull (arXiv 2504.18454), which replaces steps at random.

    Args:
        eta: strength of the pull.
        rate, momentum: of the outer step.
    """
    if eta < 0:
        raise out_of_range("eta", eta, "0 or more", "0 is DiLoCo")
    outer = diloco(rate, momentum)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        pulled = state.scratch.get("pulled")
        if pulled is None:
            pulled = state.scratch["pulled"] = torch.empty_like(x)
        pull = zero_non_finite_(torch.sub(state["anchor"], x, out=get_scratch(state, "pull", x)))
        return (yield from outer(add_scaled_(pulled.copy_(x), pull, state.local.rate, eta), round, state))

    return replace(outer, exchange=exchange, informed=True, delays=False)
