"""Let the ranks of a save wait for one whose disk is slow, for longer than a collective would.

A rank that is still writing counts up a heartbeat in the launcher's store. The others enter the next
collective once all have finished, or the heartbeat has stopped. So that collective still finds a dead rank.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from threading import Event, Thread
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.sync.transport.background import BackgroundThread
from hf_decentral.utils.log import warn_once

_HEARTBEAT_SECONDS = 0.25
_SILENCE_SECONDS = 3.0
# A disk may hang for good, so a long wait first warns, and finally ends.
_NOTICE_SECONDS = 300
_LIMIT_SECONDS = 7200


class DiskBarrier:
    """A barrier for one save, which waits as long as some rank is still writing.

    All ranks must pass the same ``token``, and call :meth:`wait` equally often.
    """

    def __init__(self, token: str) -> None:
        self._store = PrefixStore(f"hf_decentral/save {token}", dist.distributed_c10d._get_default_store())
        self._expected_arrivals = 0
        self._is_waiting = False
        self._closed = Event()
        # Requests to the store run on a thread, since one over a broken link would block forever.
        self._requests = BackgroundThread()
        Thread(target=self._send_heartbeats, name="hf_decentral save", daemon=True).start()

    def _send_heartbeats(self) -> None:
        # The store's host may have failed, which the next collective reports.
        with suppress(RuntimeError):
            while not self._closed.wait(_HEARTBEAT_SECONDS):
                if not self._is_waiting:
                    self._store.add("beats", 1)

    def _add_to_counter(self, key: str, amount: int = 0) -> int:
        get_result = self._requests.submit(partial(self._store.add, key, amount))
        return get_result(_SILENCE_SECONDS)

    def wait(self) -> None:
        """Return when no other rank is writing."""
        self._expected_arrivals += dist.get_world_size()
        self._is_waiting = True
        with suppress(RuntimeError, TimeoutError):
            self._wait_for_arrivals()
        self._is_waiting = False

    def gather(self, gather: Gather, value: Any) -> list[Any]:
        """Wait, and then return a value of each rank."""
        self.wait()
        return gather(value)

    def _wait_for_arrivals(self) -> None:
        start_time = time.monotonic()
        last_beat = start_time
        arrivals = self._add_to_counter("arrivals", 1)
        beats = 0
        while arrivals < self._expected_arrivals:
            now = time.monotonic()
            if now - start_time > _HEARTBEAT_SECONDS:
                previous_beats = beats
                beats = self._add_to_counter("beats")
                if beats != previous_beats:
                    last_beat = now
            if now - last_beat > _SILENCE_SECONDS or now - start_time > _LIMIT_SECONDS:
                return
            if now - start_time > _NOTICE_SECONDS:
                warn_once("Another process has been writing its checkpoint for minutes. This one waits.")
            time.sleep(min(_HEARTBEAT_SECONDS, 0.002 + (now - start_time) / 10))
            arrivals = self._add_to_counter("arrivals")

    def close(self) -> None:
        """End the threads."""
        self._closed.set()
        self._requests.close()
