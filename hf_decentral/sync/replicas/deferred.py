"""An average with the neighbours that an optimizer applies itself, while it updates the parameter.

Averaging, updating and copying for the next exchange then read a parameter from memory once.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

Tensors = tuple[Tensor, ...] | list[Tensor]

APPLIES_AVERAGES = "applies_deferred_averages"
"""The attribute that marks a ``step`` function which applies such averages."""
AVERAGES = "_deferred_averages"
"""The optimizer's attribute that holds them until that step, by the ``id`` of their parameters."""
LR_FACTOR = "_gossip_rate_factor"
"""The attribute by which streamed gossip multiplies such an optimizer's learning rates during a step."""


class DeferredAverage(NamedTuple):
    """What a parameter's exchange has delivered. The average is ``weight * received``, or with ``adds_sent``
    it is ``weight * (received + sent)``.

    The parameter must change by ``average - sent`` before its update. After it, it is copied to ``sent``.
    With ``fills_received`` it is copied to ``received`` too, which the next All-Reduce then sums in place.
    Between the two, both buffers may serve as scratch space.
    """

    parameter: Tensor  # the local shard
    sent: Tensor
    received: Tensor
    weight: float
    adds_sent: bool
    fills_received: bool = False

    def add_to_parameter(self) -> None:
        """Change the parameter by ``average - sent``."""
        add_averages([self.parameter], [self.sent], [self.received], self.weight, self.adds_sent)

    def copy_from_parameter(self) -> None:
        """Copy the parameter for the next exchange."""
        copy_for_sending([self.parameter], [self.sent], [self.received], self.fills_received)


Averages = dict[int, DeferredAverage]
"""The averages that a step has yet to apply, by the ``id`` of their parameters."""


def add_averages(params: Tensors, sent: Tensors, received: Tensors, weight: float, adds_sent: bool) -> None:
    """Apply deferred averages. A parameter that still equals what was sent becomes exactly the average."""
    if adds_sent:
        torch._foreach_add_(received, sent)
    torch._foreach_sub_(params, sent)
    torch._foreach_add_(params, received, alpha=weight)


def copy_for_sending(params: Tensors, sent: Tensors, received: Tensors, fills_received: bool) -> None:
    """Copy updated parameters to the buffers of their deferred averages."""
    torch._foreach_copy_(sent, params)
    if fills_received:
        torch._foreach_copy_(received, params)


@torch.no_grad()
def apply_without_update(averages: Averages) -> None:
    """Apply and remove the averages of parameters that the optimizer does not update."""
    while averages:
        _, average = averages.popitem()
        average.add_to_parameter()
        average.copy_from_parameter()
