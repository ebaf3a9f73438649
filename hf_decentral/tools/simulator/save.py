"""Checkpoint a simulated run, and defer Ctrl-C to the end of a step."""

from __future__ import annotations

import os
import pickle
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from time import monotonic
from typing import Any

import torch

from hf_decentral.errors import CheckpointError
from hf_decentral.migrations import SIMULATION_VERSION, upgrade_simulation
from hf_decentral.tools.simulator.base import get_error_summary
from hf_decentral.utils.files import write_atomically

INTERVAL_SECONDS = 60.0
"""Time from one checkpoint to the next; it grows with the time that writing one takes."""

_MAX_WRITE_SHARE = 0.05  # of the time of a run that writing may take
_UNREADABLE = (OSError, RuntimeError, ValueError, KeyError, TypeError, EOFError, pickle.UnpicklingError)


class SimulationCheckpoint:
    """The checkpoint file of a simulated run.

    ``about`` holds the run's settings. They are saved with the state, and loading fails if they differ.
    """

    def __init__(self, path: Path, about: dict[str, Any]) -> None:
        self._path = Path(path)
        self._about = about
        self._next = monotonic() + INTERVAL_SECONDS

    def load(self) -> dict[str, Any] | None:
        """Return the saved state, or None if there is no file; reject the file of another run."""
        if not self._path.exists():
            return None
        try:
            # With mmap, tensors are read only when they are used.
            content = torch.load(self._path, weights_only=True, mmap=True)
            about = content["about"]
            state = upgrade_simulation(content, self._path)
        except CheckpointError:  # a RuntimeError, which names the versions
            raise
        except _UNREADABLE as error:
            foreign = isinstance(error, pickle.UnpicklingError)
            why = (
                "it holds objects other than tensors and plain values"
                if foreign
                else get_error_summary(error)
            )
            raise CheckpointError(
                f"{str(self._path)!r} cannot be read as a checkpoint of a simulated run ({why})",
                "expected a file that simulate(save=...) wrote, or none",
                "name another file with save=..., or delete that one",
            ) from error
        for what, expected in self._about.items():
            if about.get(what) != expected:
                raise CheckpointError(
                    f"checkpoint {str(self._path)!r} belongs to a run with {what} {about.get(what)!r}",
                    f"this run has {what} {expected!r}",
                    "name another file with save=..., or delete that one",
                )
        return state

    @property
    def is_write_due(self) -> bool:
        """Whether the next periodic checkpoint is due."""
        return monotonic() >= self._next

    def write(self, state: dict[str, Any]) -> None:
        """Write the state atomically, through a temporary file and a rename."""
        begun = monotonic()
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with write_atomically(self._path) as temporary, temporary.open("wb") as file:
                torch.save({"version": SIMULATION_VERSION, "about": self._about, "state": state}, file)
                file.flush()
                os.fsync(file.fileno())
        except (OSError, RuntimeError) as error:
            raise CheckpointError(
                f"checkpoint {str(self._path)!r} cannot be written ({get_error_summary(error)})",
                "expected a file in a folder with room for all parameters and the optimizer's state",
                "name another file with save=..., or leave save out",
            ) from error
        now = monotonic()
        self._next = now + max(INTERVAL_SECONDS, (now - begun) / _MAX_WRITE_SHARE)


@contextmanager
def defer_interrupt() -> Iterator[Callable[[], None]]:
    """Return a context that postpones Ctrl-C, so that a step can finish first.

    The context yields a function that raises KeyboardInterrupt if Ctrl-C was pressed. A second Ctrl-C raises
    immediately.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield lambda: None  # another handler is in charge
        return
    received: list[int] = []

    def record_interrupt(number: int, frame: Any) -> None:
        received.append(number)
        signal.signal(signal.SIGINT, signal.default_int_handler)

    def raise_if_interrupted() -> None:
        if received:
            raise KeyboardInterrupt

    signal.signal(signal.SIGINT, record_interrupt)
    try:
        yield raise_if_interrupted
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
