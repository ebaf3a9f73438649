"""Tell the engine that a signal is stopping the run, so that it starts no transfer that nobody will use."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

_is_signalled: Callable[[], bool] | None = None
_saving = False


def set_signal_probe(is_signalled: Callable[[], bool] | None) -> None:
    """Set the function that says whether this process knows of a signal; None removes it."""
    global _is_signalled
    _is_signalled = is_signalled


def is_watched() -> bool:
    """Return whether a signal would stop this process with a checkpoint."""
    return _is_signalled is not None


def is_requested() -> bool:
    """Return whether this process knows of a signal. Others may not know yet, and more steps may follow."""
    return _is_signalled is not None and _is_signalled()


def is_saving() -> bool:
    """Return whether all processes have stopped and are saving their last checkpoint."""
    return _saving


@contextmanager
def final_save() -> Iterator[None]:
    """Make :func:`is_saving` true."""
    global _saving
    _saving = True
    try:
        yield
    finally:
        _saving = False
