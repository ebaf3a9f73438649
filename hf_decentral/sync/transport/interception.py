"""Intercept each call of torch.distributed's collectives, under whichever name a script has imported them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial, wraps
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor
from torch._compile import _disable_dynamo

from hf_decentral.sync.transport.staged import StagedGroup

# Every collective function of torch.distributed calls a ProcessGroup method with one of these prefixes.
_METHOD_PREFIXES = (
    "allgather", "all_gather", "allreduce", "alltoall", "all_to_all", "barrier", "broadcast", "gather",
    "monitored_barrier", "recv", "reduce", "scatter", "send",
)  # fmt: skip
_thread_state = threading.local()

observers: list[Callable[[str, dist.ProcessGroup], None]] = []
"""Each observer gets a call's name and group before anything is sent, and may raise."""
waiting_observers: list[Callable[[str, dist.ProcessGroup], None]] = []
"""Observers that may wait for other ranks, and so come last. They see no asynchronous call."""
gather_observers: list[Callable[[Tensor, dist.ProcessGroup], None]] = []
"""Each observer gets this rank's input of an All-Gather, and its group."""
runners: WeakKeyDictionary[Any, Callable[[str, partial[Any]], Any]] = WeakKeyDictionary()
"""A group's runner executes its collectives in place of torch. It gets the name and torch's own call."""


@contextmanager
def leave_collectives_to_torch() -> Iterator[None]:
    """Hide this thread's collectives inside the context. All ranks must hide the same ones."""
    was_hidden = getattr(_thread_state, "is_hidden", False)
    _thread_state.is_hidden = True
    try:
        yield
    finally:
        _thread_state.is_hidden = was_hidden


def is_blocking(call: partial[Any]) -> bool:
    """Return whether the options of a call to a group's method say that the caller waits at once."""
    return not getattr(call.keywords.get("opts", call.args[-1]), "asyncOp", True)


def intercept(name: str, group: Any, call: partial[Any]) -> Any:
    """Show a call to the observers, and run it."""
    if getattr(_thread_state, "is_hidden", False):
        return call()

    # Observers skip the broadcasts that a staged group gets from C++, such as DDP's in a forward pass.
    is_internal = isinstance(group, StagedGroup) and name == "broadcast" and not is_blocking(call)
    if not is_internal:
        is_async = any(getattr(item, "asyncOp", False) for item in (*call.args, *call.keywords.values()))
        notified = observers if is_async else observers + waiting_observers
        for observe in notified:
            observe(name, group)
    if name.lstrip("_").startswith(("allgather", "all_gather")):
        _notify_gather_observers(group, call)
    # A collective may call others, which must not be intercepted again.
    with leave_collectives_to_torch():
        return runners[group](name, call) if group in runners else call()


def _notify_gather_observers(group: dist.ProcessGroup, call: partial[Any]) -> None:
    # The inputs follow the group and the outputs. A gather of Python objects has no such argument.
    if len(call.args) < 3:
        return
    inputs = call.args[2]
    tensors = [inputs] if isinstance(inputs, Tensor) else inputs
    for tensor in tensors:
        for observe in gather_observers:
            observe(tensor, group)


@cache
def wrap_process_group_methods(prefixes: tuple[str, ...] = _METHOD_PREFIXES) -> None:
    """Pass the collectives of all groups, or those with these names, through :func:`intercept`."""

    def wrap(name: str, method: Callable[..., object]) -> Callable[..., object]:
        @wraps(method)
        @_disable_dynamo
        def call(group: dist.ProcessGroup, /, *args: object, **kwargs: object) -> object:
            return intercept(name, group, partial(method, group, *args, **kwargs))

        return call

    for owner in (dist.ProcessGroup, StagedGroup):
        for name in list(vars(owner)):
            is_collective = name.lstrip("_").startswith(prefixes) and not name.startswith("__")
            if is_collective and hasattr(dist.ProcessGroup, name):
                setattr(owner, name, wrap(name, getattr(owner, name)))


class PassInterrupted(BaseException):
    """Ends a pass that will be repeated. It is no Exception, so that a script's handlers let it through."""


class CollectiveWatch:
    """Passes the name of each collective of this thread or of autograd to ``on_call``, which may raise."""

    _active: ClassVar[CollectiveWatch | None] = None

    def __init__(self, on_call: Callable[[str], None]) -> None:
        self._on_call = on_call
        self._thread = threading.get_ident()
        wrap_process_group_methods()

    def start(self) -> None:
        """Begin or resume watching."""
        CollectiveWatch._active = self

    def stop(self) -> None:
        """Let collectives pass unseen."""
        if CollectiveWatch._active is self:
            CollectiveWatch._active = None

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Let the collectives inside the context pass unseen."""
        active = CollectiveWatch._active
        CollectiveWatch._active = None
        try:
            yield
        finally:
            CollectiveWatch._active = active

    @classmethod
    def notify(cls, name: str, group: dist.ProcessGroup) -> None:
        """Tell the active watch, if any, of a collective that is about to start."""
        if (watch := cls._active) is None or group.size() == 1:
            return
        if threading.get_ident() == watch._thread or torch._C._current_graph_task_id() != -1:
            watch._on_call(name)


observers.append(CollectiveWatch.notify)


@contextmanager
def watch_collectives(on_call: Callable[[str], None]) -> Iterator[None]:
    """Pass the names of the collectives inside the context to ``on_call``, in place of an outer watch."""
    watch = CollectiveWatch(on_call)
    with watch.pause():
        watch.start()
        yield


def count_backend_calls(device: torch.device) -> int:
    """Return the default group's calls so far, with those of compiled and C++ code, which no watch sees."""
    with suppress(AttributeError, RuntimeError):  # not every backend counts them
        backend = dist.distributed_c10d._get_default_group()._get_backend(device)
        return int(backend._get_sequence_number_for_group())  # type: ignore[attr-defined]
    return 0
