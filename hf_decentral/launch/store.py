"""The launchers' log and heartbeats, in a TCPStore on the first machine."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from hf_decentral.launch.messages import Message, decode, encode

_LOG, _LENGTH, _BEATS = (f"hf_decentral/launch/{name}" for name in ("log", "length", "beats"))
_POLL_SECONDS = 0.2
_TIMEOUT = timedelta(seconds=10)


def import_torch_quietly() -> None:
    """Import torch without its C++ warnings, which describe each lost connection by a stack trace."""
    quiet = "TORCH_CPP_LOG_LEVEL" not in os.environ
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")
    try:
        import torch.distributed  # noqa: F401
    finally:
        if quiet:
            del os.environ["TORCH_CPP_LOG_LEVEL"]


@contextmanager
def serve_tcp_store(listener: socket.socket, address: str) -> Iterator[None]:
    """Run a TCPStore server, which takes over a socket that listens at ``address``."""
    from torch._C._distributed_c10d import TCPStore

    port = listener.getsockname()[1]
    server = TCPStore(
        address, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )
    try:
        yield
    finally:
        del server  # it has no close()


class SharedMessageLog:
    """One launcher's access to the message log and heartbeats that all launchers share in a TCPStore.

    A TCPStore call can block for many minutes if the server's machine vanishes, so a background thread makes
    all calls.

    Args:
        me: the id under which this launcher's heartbeats are counted.

    Attributes:
        watched: the ids of the launchers whose heartbeats are read.
        broken: whether the connection has failed.
    """

    def __init__(self, address: str, port: int, me: str) -> None:
        self.watched: tuple[str, ...] = ()
        self.broken = False
        self._me = me
        self._outbox: deque[Message] = deque()
        self._inbox: deque[Message] = deque()
        self._length = self._bytes_read = 0
        self._answered_at = time.monotonic()
        self._beats: dict[str, tuple[int, float]] = {}
        self._wake, self._closing = threading.Event(), False
        self._thread = threading.Thread(
            target=self._poll_store, args=(address, port), name="store", daemon=True
        )
        self._thread.start()

    def post(self, message: Message) -> None:
        """Queue a message for the log that all launchers read, including this one. Does not block."""
        self._outbox.append(message)
        self._wake.set()

    def receive(self) -> Iterator[Message]:
        """Yield the messages that have arrived since the last call."""
        while self._inbox:
            yield self._inbox.popleft()

    def seconds_since_response(self) -> float:
        """Return the seconds since the store last answered."""
        return time.monotonic() - self._answered_at

    def seconds_since_heartbeat(self, launcher: str) -> float:
        """Return the age in seconds of another launcher's last heartbeat, at the time the TCPStore last
        answered.
        """
        answered_at = self._answered_at
        return answered_at - self._beats.get(launcher, (0, answered_at))[1]

    def close(self) -> None:
        """Flush the queued messages and stop the background thread, waiting at most two seconds."""
        self._closing = True
        self._wake.set()
        self._thread.join(2.0)

    def _poll_store(self, address: str, port: int) -> None:
        from torch._C._distributed_c10d import TCPStore

        try:
            store = TCPStore(address, port, timeout=_TIMEOUT)
            while self._outbox or not self._closing:
                self._wake.clear()
                self._sync_log_and_heartbeats(store)
                self._wake.wait(0 if self._closing else _POLL_SECONDS)
        except RuntimeError:
            self.broken = True

    def _sync_log_and_heartbeats(self, store: Any) -> None:
        while self._outbox:
            store.append(_LOG, encode(self._outbox.popleft()))
            store.add(_LENGTH, 1)
        store.add(f"{_BEATS}/{self._me}", 1)
        if (length := store.add(_LENGTH, 0)) != self._length:
            log = store.get(_LOG)
            self._inbox.extend(filter(None, map(decode, log[self._bytes_read :].splitlines())))
            self._length, self._bytes_read = length, len(log)
        for launcher in self.watched:
            beats = store.add(f"{_BEATS}/{launcher}", 0)
            if launcher not in self._beats or beats != self._beats[launcher][0]:
                self._beats[launcher] = beats, time.monotonic()
        self._answered_at = time.monotonic()
