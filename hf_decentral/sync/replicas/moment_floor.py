"""The bound between Adam's two moments, which limits the length of its steps.

Adam's own updates keep ``m^2 <= K v``. Code that changes the two moments differently must restore that.
Otherwise ``v`` can be zero where ``m`` is not, as in a rarely used row of an embedding, and the next step
divides by ``eps``.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any


@lru_cache
def compute_moment_bound(beta1: float, beta2: float) -> float:
    """Return the ``K`` for which Adam's moments satisfy ``m^2 <= K v``, whatever the gradients are.

    It follows from the Cauchy-Schwarz inequality. Adam has no such bound if ``beta1^2 >= beta2``. Near and
    beyond that limit, the result is the bound for a ``beta1`` of 0.
    """
    without_momentum = 1 / (1 - beta2)
    if beta1**2 >= beta2:
        return without_momentum
    return without_momentum * min(1.0, (1 - beta1) ** 2 / (1 - beta1**2 / beta2))


def raise_second_moment(state: Mapping[str, Any], group: Mapping[str, Any]) -> None:
    """Raise ``exp_avg_sq`` in a parameter's state to ``m^2 / K``, in place, if it has Adam's moments."""
    mean = state.get("exp_avg")
    square = state.get("exp_avg_sq")
    if mean is None or square is None or mean.shape != square.shape or not square.is_floating_point():
        return
    if len(group.get("betas", ())) == 2:
        bound = compute_moment_bound(*map(float, group["betas"]))
        square.clamp_(min=mean.div(bound).mul_(mean).to(square.dtype))
