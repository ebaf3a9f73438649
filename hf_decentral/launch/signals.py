"""Record the signals that a launcher receives."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from hf_decentral.launch.output import print_message

_DUPLICATE_SECONDS = 0.25  # a terminal and a wrapper process may both deliver one Ctrl-C


class StopSignalRecorder:
    """Records SIGINT, SIGTERM, SIGHUP and SIGUSR1 inside a ``with`` block.

    Attributes:
        received: the signal to forward to the workers, or 0 if none has arrived. The last two count as
            SIGTERM, which makes workers save a checkpoint.
        kill_requested: whether a Ctrl-C has followed the first signal, to kill the workers at once.
    """

    def __init__(self) -> None:
        self.received = 0
        self.kill_requested = False
        self._since = 0.0
        self._exits = False
        self._previous: dict[int, Any] = {}

    def __enter__(self) -> StopSignalRecorder:
        numbers = [signal.SIGINT, signal.SIGTERM, signal.SIGUSR1]
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as under nohup
            numbers.append(signal.SIGHUP)
        self._previous = {number: signal.signal(number, self._record_signal) for number in numbers}
        return self

    def __exit__(self, *error: object) -> None:
        for number, handler in self._previous.items():
            signal.signal(number, handler)

    @contextmanager
    def limit_time(self, seconds: float) -> Iterator[None]:
        """Act as on SIGTERM if a ``with`` block lasts longer than this; 0 sets no limit."""

        def stop() -> None:
            print_message("\nThe run has reached its --time-limit.")
            signal.raise_signal(signal.SIGTERM)

        timer = threading.Timer(min(seconds, threading.TIMEOUT_MAX), stop)
        if seconds:
            timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def _record_signal(self, signum: int, frame: object) -> None:
        if not self.received:
            self.received = int(signum if signum == signal.SIGINT else signal.SIGTERM)
            self._since = time.monotonic()
        elif signum == signal.SIGINT and time.monotonic() - self._since > _DUPLICATE_SECONDS:
            self.kill_requested = True
        if self._exits:
            self.exit_if_signal_received()

    @contextmanager
    def exit_at_once(self) -> Iterator[None]:
        """Let a signal interrupt a ``with`` block that blocks before training."""
        self._exits = True
        try:
            yield
        finally:
            self._exits = False

    def exit_if_signal_received(self) -> None:
        """Exit with status 128 plus the signal number if a stop signal has arrived.

        This does not wait for a checkpoint, so call it only while no worker is training.
        """
        if self.received:
            raise SystemExit(128 + self.received)
