"""Run code around each backward pass of a script.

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
from torch.autograd import Variable


class BackwardListener(Protocol):
    """An object that takes part in the script's backward passes."""

    def watch_backward(self, losses: Sequence[Tensor]) -> AbstractContextManager[None]:
        """Return the context of one outermost backward pass."""


# A dict, since all workers must call the listeners in the same order.
_listeners: weakref.WeakKeyDictionary[BackwardListener, None] = weakref.WeakKeyDictionary()
_callback_lists: list[list[Callable[[], None]]] = []


def add_backward_listener(listener: BackwardListener) -> None:
    """Have a listener watch every backward pass, for as long as it exists."""
    _wrap_backward()
    _listeners[listener] = None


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
            for listener in list(_listeners):
                stack.enter_context(listener.watch_backward(losses))
            original(tensors, *args, **kwargs)

    @wraps(original)
    def backward(*args: Any, **kwargs: Any) -> None:
        (run_watched if _listeners else original)(*args, **kwargs)

    torch.autograd.backward = backward
