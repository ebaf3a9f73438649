"""Tell the engine that a signal is stopping the run, so that it starts no needless transfer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

probe: Callable[[], bool] | None = None
"""Says whether this process knows of a signal; None if no signal would stop it with a checkpoint."""

_saving = False


def set_signal_probe(is_signalled: Callable[[], bool] | None) -> None:
    """Set the function that says whether this process knows of a signal; None removes it."""
    global probe
    probe = is_signalled


def is_requested() -> bool:
    """Return whether this process knows of a signal. Others may not know yet, and more steps may follow."""
    return probe is not None and probe()


def is_saving() -> bool:
    """Return whether all processes have stopped and are saving their last checkpoint."""
    return _saving


@contextmanager
def final_save() -> Iterator[None]:
    """Return a context for the last checkpoint after a signal, in which :func:`is_saving` is true."""
    global _saving
    _saving = True
    try:
        yield
    finally:
        _saving = False
