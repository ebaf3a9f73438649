"""React to a script's collective in a pass, which workers with other passes may never join."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn

import torch.distributed as dist

from hf_decentral.errors import ParameterError, PeerLost

_ARRIVALS_KEY = "hf_decentral/interrupted_passes"
_REFUSED_KEY = "hf_decentral/refused_collective"
_MIN_WAIT_SECONDS = 10.0
_WAIT_STEPS = 5
_POLL_SECONDS = 0.02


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
