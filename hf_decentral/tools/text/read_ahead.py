"""Read the next batches on threads, so that a slow disk does not stall a training step."""

from __future__ import annotations

import os
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

DEPTH = 4
"""Batches that are read at once. A network disk answers several requests in the time of one."""


class ReadAhead[Key: Hashable, Value]:
    """A cache of the reads that will be asked for next.

    It holds no position in the data, so a checkpoint needs nothing of it.
    """

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._threads = ThreadPoolExecutor(DEPTH, thread_name_prefix="read-ahead")
        self._pending: dict[Key, Future[Value]] = {}

    def take(self, keys: Sequence[Key], read: Callable[[Key], Value]) -> Value:
        """Return ``read(keys[0])`` or raise its error, and start reading the other keys."""
        if self._pid != os.getpid():  # threads do not survive a fork
            self._reset()
        started = self._pending
        self._pending = {key: started.get(key) or self._threads.submit(read, key) for key in keys}
        return self._pending.pop(keys[0]).result()

    def __reduce__(self) -> tuple[Any, ...]:
        return ReadAhead, ()  # a copy starts empty
