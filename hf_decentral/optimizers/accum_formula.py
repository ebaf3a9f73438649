"""AccumAdam's step, written as its formula. ``accum_kernel.py`` compiles this code.

The letters are those of ``accum_adam.py``. ``accum_sliced.py`` computes the same without a compiler.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_decentral.optimizers.accum_rule import StepRule
from hf_decentral.sync.replicas.deferred import DeferredAverage


class Coefficients(NamedTuple):
    """The formula's scalars. The compiled kernel gets them as tensors, so new values need no new kernel."""

    neighbour_weight: Any
    adds_sent: Any
    l2: Any
    weight_decay_factor: Any
    step_size: Any  # This is the learning rate over the first moment's bias correction.
    second_correction: Any  # This is one over the second moment's bias correction.
    eps: Any
    window_share: Any  # 1 / s
    beta1: Any
    one_minus_beta1: Any  # For a beta near 1, the kernel's float32 would get this difference wrong.
    beta2: Any
    one_minus_beta2: Any
    momentum_weight: Any  # The numerator weighs m by this, which is beta1 in the paper's rule.
    gradient_weight: Any  # The numerator weighs g by this, which is 1 - beta1 in the paper's rule.
    floor: Any  # 1 / K


def compute_coefficients(rule: StepRule, average: DeferredAverage | None) -> Coefficients:
    """Return the scalars of one step, as Python floats."""
    momentum_weight, gradient_weight, first_correction = rule.compute_numerator_weights()
    return Coefficients(
        neighbour_weight=1.0 if average is None else average.weight,
        adds_sent=float(average is not None and average.adds_sent),
        l2=rule.l2_penalty,
        weight_decay_factor=1 - rule.lr * rule.decoupled_decay,
        step_size=rule.lr / first_correction,
        second_correction=1 / (1 - rule.beta2**rule.window_number),
        eps=rule.eps,
        window_share=rule.window_share,
        beta1=rule.beta1,
        one_minus_beta1=1 - rule.beta1,
        beta2=rule.beta2,
        one_minus_beta2=1 - rule.beta2,
        momentum_weight=momentum_weight,
        gradient_weight=gradient_weight,
        floor=rule.floor,
    )


def average_with_neighbours(c: Coefficients, x: Tensor, sent: Tensor, received: Tensor) -> Tensor:
    """Return the weights after gossip's round. What a script has written since they were sent is kept."""
    total = torch.where(c.adds_sent != 0, received + sent, received)
    average: Tensor = c.neighbour_weight * total
    return (x - sent) + average


def compute_step(
    c: Coefficients, x: Tensor, g: Tensor, m: Tensor, v: Tensor, a: Tensor, *, is_short: bool, commits: bool
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the new weights ``x``, moments ``m`` and ``v``, and window ``a``, given the gradient ``g``.

    Args:
        is_short: whether to follow our variant for short runs instead of the paper's rule.
        commits: whether this step ends a window.
    """
    g = torch.where(c.l2 != 0, g + c.l2 * x, g)  # A parameter may be infinite, and 0 * inf is NaN.

    # The step is Adam's, with moments that include this gradient. They are not stored.
    past = c.beta2 * v
    if is_short:
        past = torch.maximum(past + c.one_minus_beta2 * a * a, c.floor * m * m)
    second = past + c.one_minus_beta2 * g * g
    first = c.momentum_weight * m + c.gradient_weight * g
    x = c.weight_decay_factor * x - c.step_size * first / ((second * c.second_correction).sqrt() + c.eps)

    # The stored moments take a window's mean gradient, except for our variant's first moment.
    a = a + c.window_share * g
    if is_short:
        m = c.beta1 * m + c.one_minus_beta1 * g
    elif commits:
        m = c.beta1 * m + c.one_minus_beta1 * a
    if commits:
        v = c.beta2 * v + c.one_minus_beta2 * a * a
        if is_short:
            v = torch.maximum(v, c.floor * m * m)
        a = torch.zeros_like(a)
    return x, m, v, a
