"""Let objects act around every optimizer step and backward pass of a script, without keeping them alive.

Autograd's hooks cannot tell where a pass ends: reentrant checkpointing runs further passes inside it, and a
queued callback belongs to the innermost one. So ``torch.autograd.backward`` is wrapped.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache, wraps
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.amp.grad_scaler import GradScaler
from torch.autograd import Variable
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


class BackwardListener(Protocol):
    """An object that takes part in the script's backward passes."""

    def watch_backward(self, losses: Sequence[Tensor]) -> AbstractContextManager[None]:
        """Return the context of one outermost backward pass."""


# A dict, since all workers must call the listeners in the same order.
_backward_listeners: weakref.WeakKeyDictionary[BackwardListener, None] = weakref.WeakKeyDictionary()


_callback_lists: list[list[Callable[[], None]]] = []


def add_backward_listener(listener: BackwardListener) -> None:
    """Have a listener watch every backward pass, for as long as it exists."""
    _wrap_backward()
    _backward_listeners[listener] = None


def call_after_gradients_are_averaged(callback: Callable[[], None]) -> None:
    """Run ``callback`` at the end of the current backward pass, once the mean gradients are written."""
    if _callback_lists:
        _callback_lists[-1].append(callback)
        return
    queue = Variable._execution_engine.queue_callback
    queue(lambda: queue(callback))  # twice, since the callback of torch's reducer may not be queued yet


@contextmanager
def run_callbacks_at_end() -> Iterator[None]:
    """Collect the calls of :func:`call_after_gradients_are_averaged`, and run them when the context ends."""
    _callback_lists.append([])
    try:
        yield
    finally:
        callbacks = _callback_lists.pop()
    for callback in callbacks:
        with torch.no_grad():
            callback()


def find_parameters_in_graph(losses: Sequence[Tensor]) -> set[Tensor]:
    """Return the parameters from which these losses were computed, except inside reentrant checkpoints."""
    return {leaf for leaf in find_leaves_in_graph(losses) if isinstance(leaf, nn.Parameter)}


def find_leaves_in_graph(losses: Sequence[Tensor]) -> set[Tensor]:
    """Return the tensors in which a backward pass from these losses accumulates gradients."""
    leaves = (getattr(node, "variable", None) for node in find_nodes_in_graph(losses))
    return {leaf for leaf in leaves if isinstance(leaf, Tensor)}


def find_nodes_in_graph(losses: Sequence[Tensor]) -> set[Any]:
    """Return autograd's nodes of the operations that have computed these losses."""
    unvisited = [loss.grad_fn for loss in losses]
    visited = set()
    while unvisited:
        node = unvisited.pop()
        if node is not None and node not in visited:
            visited.add(node)
            unvisited += [child for child, _ in node.next_functions]
    return visited


@cache
def _wrap_backward() -> None:
    original = torch.autograd.backward

    @_disable_dynamo
    def run_watched(tensors: Any, *args: Any, **kwargs: Any) -> None:
        if torch._C._current_graph_task_id() != -1:  # nested in another pass
            original(tensors, *args, **kwargs)
            return
        roots = tensors if isinstance(tensors, Sequence) else [tensors]
        losses = [root for root in roots if isinstance(root, Tensor) and root.requires_grad]
        with run_callbacks_at_end(), ExitStack() as stack:
            for listener in list(_backward_listeners):
                stack.enter_context(listener.watch_backward(losses))
            original(tensors, *args, **kwargs)

    @wraps(original)
    def backward(*args: Any, **kwargs: Any) -> None:
        (run_watched if _backward_listeners else original)(*args, **kwargs)

    torch.autograd.backward = backward
