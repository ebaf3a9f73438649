"""Notice a script's collective before it is sent, since workers with other passes may never join it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import ClassVar, NoReturn

import torch
import torch.distributed as dist

from hf_decentral.errors import ParameterError, PeerLost
from hf_decentral.sync.transport.interception import observers, wrap_process_group_methods

_ARRIVALS_KEY = "hf_decentral/interrupted_passes"
_REFUSED_KEY = "hf_decentral/refused_collective"
_MIN_WAIT_SECONDS = 10.0
_WAIT_STEPS = 5
_POLL_SECONDS = 0.02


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


def wait_until_all_interrupted(step_seconds: float) -> bool:
    """Return whether all processes of this launch call this within the time of a few steps.

    It uses the store, since the others may be inside the All-Reduce of their gradients.
    """
    store = dist.distributed_c10d._get_default_store()
    processes = dist.get_world_size()
    arrived = store.add(_ARRIVALS_KEY, 1)
    complete = arrived + -arrived % processes  # the count runs on over several trainings
    deadline = time.monotonic() + _MIN_WAIT_SECONDS + _WAIT_STEPS * step_seconds
    while store.add(_ARRIVALS_KEY, 0) < complete:
        if time.monotonic() > deadline:
            store.add(_ARRIVALS_KEY, -1)
            return False
        time.sleep(_POLL_SECONDS)
    return True


def refuse_collective(name: str) -> NoReturn:
    """Raise the error for a collective that the others would not join, and leave them a note of it."""
    dist.distributed_c10d._get_default_store().set(_REFUSED_KEY, name)
    raise _make_collective_error(name)


@contextmanager
def explain_lost_worker() -> Iterator[None]:
    """Raise the other worker's error in place of PeerLost, if it has ended in :func:`refuse_collective`."""
    try:
        yield
    except PeerLost as error:
        name = ""
        with suppress(RuntimeError, ValueError):  # the store ended with its host, or there is none
            store = dist.distributed_c10d._get_default_store()
            name = store.get(_REFUSED_KEY).decode() if store.check([_REFUSED_KEY]) else ""
        if name:
            raise _make_collective_error(name) from error
        raise


def _make_collective_error(name: str) -> ParameterError:
    return ParameterError(
        f"the script called a collective ({name}) in a pass that only balance=equal gives to all workers",
        "with unequal shares, workers run different passes and can communicate only between steps",
        "give balance=equal, or move that call to a callback or under `if accelerator.sync_gradients:`",
    )
