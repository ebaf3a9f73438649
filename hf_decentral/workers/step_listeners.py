"""Tell objects of every optimizer's step, without keeping them alive."""

from __future__ import annotations

import weakref
from functools import cache
from typing import Any, Protocol

from torch._compile import _disable_dynamo
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook


class StepListener(Protocol):
    """An object that must also see the optimizers that a script has not prepared."""

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Act before an optimizer's step and its hooks."""


_listeners: weakref.WeakKeyDictionary[StepListener, None] = weakref.WeakKeyDictionary()


def add_step_listener(listener: StepListener) -> None:
    """Have a listener see every step, for as long as it exists."""
    _register_hook()
    _listeners[listener] = None


@cache
def _register_hook() -> None:
    @_disable_dynamo
    def notify(optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        for listener in list(_listeners):
            listener.before_optimizer_step(optimizer)

    # Never removed: removal during garbage collection could happen while torch iterates over its hooks.
    register_optimizer_step_pre_hook(notify)
