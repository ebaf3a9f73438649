"""Tell gossip that a signal is stopping the run, so that it starts no needless transfer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

probe: Callable[[], bool] | None = None
"""Says whether this process knows of a signal; None if no signal would stop it with a checkpoint."""

_is_saving_after_signal = False


def set_stop_signal_callback(is_signalled: Callable[[], bool] | None) -> None:
    """Set the callback that tells whether this process has learned of a stop signal; None removes it."""
    global probe
    probe = is_signalled


def is_stop_requested() -> bool:
    """Return whether this process has learned of a stop signal, such as SIGTERM. Other processes may not know
    yet, so more steps may follow.
    """
    return probe is not None and probe()


def is_saving_after_signal() -> bool:
    """Return whether the run is writing its last checkpoint after a stop signal."""
    return _is_saving_after_signal


@contextmanager
def saving_final_checkpoint() -> Iterator[None]:
    """Return a context that tells gossip that the last checkpoint after a stop signal is being saved."""
    global _is_saving_after_signal
    _is_saving_after_signal = True
    try:
        yield
    finally:
        _is_saving_after_signal = False
