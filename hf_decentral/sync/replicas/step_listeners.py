"""Tell objects of every optimizer's step and a GradScaler's check before it, without keeping them alive."""

from __future__ import annotations

import weakref
from functools import cache, wraps
from typing import Any, Protocol

from torch._compile import _disable_dynamo
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook


class StepListener(Protocol):
    """An object that must also see the optimizers that a script has not prepared."""

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Act before an optimizer's step and its hooks."""


class StepEndListener(Protocol):
    """An object that must see the weights which a step leaves."""

    def after_optimizer_step(self, optimizer: Optimizer) -> None:
        """Act after an optimizer's step and its hooks."""


class UnscaleListener(Protocol):
    """An object that must act even if a GradScaler then skips the step."""

    def before_unscale(self, optimizer: Optimizer) -> None:
        """Act before a GradScaler looks for overflows in an optimizer's gradients."""


_unscale_listeners: weakref.WeakKeyDictionary[UnscaleListener, None] = weakref.WeakKeyDictionary()
_step_listeners: weakref.WeakKeyDictionary[StepListener, None] = weakref.WeakKeyDictionary()
_end_listeners: weakref.WeakKeyDictionary[StepEndListener, None] = weakref.WeakKeyDictionary()


def add_step_listener(listener: StepListener) -> None:
    """Have a listener see every step, for as long as it exists."""
    _register_global_step_hook()
    _step_listeners[listener] = None


def add_step_end_listener(listener: StepEndListener) -> None:
    """Have a listener see the end of every step, for as long as it exists."""
    _register_global_end_hook()
    _end_listeners[listener] = None


def add_unscale_listener(listener: UnscaleListener) -> None:
    """Have a listener see every GradScaler's check, for as long as it exists."""
    _wrap_unscale()
    _unscale_listeners[listener] = None


@cache
def _wrap_unscale() -> None:
    original = GradScaler._unscale_grads_  # unlike unscale_(), it also runs for fused optimizers

    @wraps(original)
    @_disable_dynamo
    def unscale(scaler: GradScaler, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        for listener in list(_unscale_listeners):
            # Listeners know the optimizer inside Accelerate's wrapper.
            listener.before_unscale(getattr(optimizer, "optimizer", optimizer))
        return original(scaler, optimizer, *args, **kwargs)

    GradScaler._unscale_grads_ = unscale  # type: ignore[assignment]


@cache
def _register_global_step_hook() -> None:
    @_disable_dynamo
    def notify_listeners(optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        for listener in list(_step_listeners):
            listener.before_optimizer_step(optimizer)

    # The hook is never removed, since garbage collection could do so while torch iterates over its hooks.
    register_optimizer_step_pre_hook(notify_listeners)


@cache
def _register_global_end_hook() -> None:
    @_disable_dynamo
    def notify_listeners(optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        for listener in list(_end_listeners):
            listener.after_optimizer_step(optimizer)

    register_optimizer_step_post_hook(notify_listeners)
