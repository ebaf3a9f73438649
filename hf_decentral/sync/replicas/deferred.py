"""The interface through which gossip leaves its average to the optimizer's step, as it does with AccumAdam.

Averaging, updating and copying for the next exchange then read a parameter from memory only once.
``sync/gossip/deferral.py`` calls :class:`AveragingOptimizer`, and ``optimizers/accum_adam.py`` implements it.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple, Protocol, TypeGuard

import torch
from torch import Tensor

Tensors = tuple[Tensor, ...] | list[Tensor]

_STEP_MARK = "applies_deferred_averages"


class DeferredAverage(NamedTuple):
    """One parameter's average with the neighbours, which has arrived but is not applied yet.

    The average is ``weight * received``, or with ``adds_sent`` it is ``weight * (received + sent)``.

    The parameter must change by ``average - sent`` before its update. After it, it is copied to ``sent``.
    With ``fills_received`` it is copied to ``received`` too, which the next All-Reduce then sums in place.
    Between the two, both buffers may serve as scratch space.
    """

    parameter: Tensor  # Of a sharded parameter, this is the local shard.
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


class AveragingOptimizer(Protocol):
    """An optimizer whose ``step`` applies gossip's averages, and treats each element by itself.

    Its ``step`` must be decorated with :func:`applies_deferred_averages`. Neither the averages nor the factor
    may become part of its ``state_dict()``, or of a copy of the optimizer.
    """

    def set_deferred_averages(self, averages: Averages) -> None:
        """Make the next step apply these averages, instead of any that were set earlier.

        That step must apply every average and remove it from ``averages``, even if its parameter has no
        gradient or the update raises.
        """

    def set_gossip_lr_factor(self, factor: float) -> None:
        """Multiply all learning rates by ``factor`` until the next call, and leave the param groups alone."""


def applies_deferred_averages[Step: Callable[..., object]](step: Step) -> Step:
    """Mark the ``step`` method of an :class:`AveragingOptimizer`.

    The mark is on the method and not on the class, because a subclass that overrides ``step`` may read or
    write the weights around the update. Gossip then averages before that step, as for any other optimizer.
    """
    setattr(step, _STEP_MARK, True)
    return step


def is_averaging_optimizer(optimizer: torch.optim.Optimizer) -> TypeGuard[AveragingOptimizer]:
    """Return whether an optimizer's ``step`` is decorated with :func:`applies_deferred_averages`."""
    return getattr(type(optimizer).step, _STEP_MARK, False)


class WeightViews:
    """Keeps the weights whole while another thread may copy them.

    An average is applied as ``(weights - sent) + average``. In place, that needs no memory, but leaves the
    weights near zero for a moment.

    Attributes:
        holders: the identifiers of the threads and state dicts that may refer to the weights.
        are_near_zero: whether an average is being applied in place.
    """

    def __init__(self) -> None:
        self.holders: set[int] = set()
        self.are_near_zero = False

    def lend(self, state: object) -> None:
        """Keep the weights whole while a state dict exists, and for good once another thread has read."""
        if isinstance(state, OrderedDict):
            self.holders.add(id(state))
            weakref.finalize(state, self.holders.discard, id(state))
        if threading.current_thread() is not threading.main_thread():
            self.holders.add(threading.get_ident())
            while self.are_near_zero:
                time.sleep(0)


weight_views = WeightViews()


def add_averages(params: Tensors, sent: Tensors, received: Tensors, weight: float, adds_sent: bool) -> None:
    """Apply deferred averages. A parameter that still equals what was sent becomes exactly the average."""
    if adds_sent:
        torch._foreach_add_(received, sent)
    try:
        weight_views.are_near_zero = True  # first, so that a new holder waits or is seen
        if weight_views.holders:
            weight_views.are_near_zero = False
            differences = torch._foreach_sub(params, sent)
            torch._foreach_add_(differences, received, alpha=weight)
            torch._foreach_copy_(params, differences)
        else:
            torch._foreach_sub_(params, sent)
            torch._foreach_add_(params, received, alpha=weight)
    finally:
        weight_views.are_near_zero = False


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
