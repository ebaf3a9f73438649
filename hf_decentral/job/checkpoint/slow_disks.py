"""Let the ranks of a save wait for one whose disk is slow, for longer than a collective would.

A rank that is still writing counts up a heartbeat in the launcher's store. The others enter the next
collective once all have finished, or the heartbeat has stopped. So that collective still finds a dead rank.
"""

from __future__ import annotations

import time
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import suppress
from functools import partial
from threading import Event, Thread
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.sync.transport.background import BackgroundThread
from hf_decentral.utils.log import warn_once

_BEAT_SECONDS = 0.25
_SILENCE_SECONDS = 3.0
_NOTICE_SECONDS = 300  # a disk may also hang for good
_LIMIT_SECONDS = 7200  # a disk may also hang for good


class DiskBarrier:
    """Serves one save, which ``token`` names. All ranks call :meth:`wait` equally often."""

    def __init__(self, token: str) -> None:
        self._store = PrefixStore(f"hf_decentral/save {token}", dist.distributed_c10d._get_default_store())
        self._expected = 0
        self._is_waiting = False
        self._closed = Event()
        self._requests = BackgroundThread()  # since a request over a cut link would block
        Thread(target=self._beat, name="hf_decentral save", daemon=True).start()

    def _beat(self) -> None:
        with suppress(RuntimeError):  # the store's host has failed
            while not self._closed.wait(_BEAT_SECONDS):
                if not self._is_waiting:
                    self._store.add("beats", 1)

    def _add(self, key: str, amount: int = 0) -> int:
        return self._requests.submit(partial(self._store.add, key, amount))(_SILENCE_SECONDS)

    def wait(self) -> None:
        """Return when no other rank is writing."""
        self._expected += dist.get_world_size()
        self._is_waiting = True
        with suppress(RuntimeError, FutureTimeout):
            self._poll()
        self._is_waiting = False

    def gather(self, gather: Gather, value: Any) -> list[Any]:
        """Wait, and then return a value of each rank."""
        self.wait()
        return gather(value)

    def _poll(self) -> None:
        began = last_beat = time.monotonic()
        arrivals = self._add("arrivals", 1)
        beats = 0
        while arrivals < self._expected:
            now = time.monotonic()
            if now - began > _BEAT_SECONDS and beats != (beats := self._add("beats")):
                last_beat = now
            if now - last_beat > _SILENCE_SECONDS or now - began > _LIMIT_SECONDS:
                return
            if now - began > _NOTICE_SECONDS:
                warn_once("Another process has been writing its checkpoint for minutes. This one waits.")
            time.sleep(min(_BEAT_SECONDS, 0.002 + (now - began) / 10))
            arrivals = self._add("arrivals")

    def close(self) -> None:
        """End the threads."""
        self._closed.set()
        self._requests.close()
