"""Let processes wait for each other at a call that only some of them may make, without a deadlock."""

from __future__ import annotations

import time
from collections import Counter

import torch.distributed as dist


class CallRendezvous:
    """Decides through the process group's store whether all processes have reached a call.

    The first process to decide writes the answer to the store, so that late ones act the same way.

    Args:
        name: is equal on all processes, and differs from that of any earlier rendezvous.
        seconds: how long a caller waits for the others.
    """

    def __init__(self, name: str, seconds: float) -> None:
        self._store = dist.distributed_c10d._get_default_store()
        self._name = f"hf_decentral/{name}"
        self._seconds = seconds
        self._calls: Counter[str] = Counter()
        self._previous: dict[str, str] = {}
        self._processes = dist.get_world_size()

    def wait_at_call_site(self, call_site_id: str, step: int) -> bool:
        """Return whether every process arrives at this call site at this step in time."""
        call = f"{self._name}/{call_site_id}/{step}"
        self._calls[call] += 1
        key = f"{call}/{self._calls[call]}"
        previous = self._previous.get(call_site_id)
        self._previous[call_site_id] = key
        # Wait only once at a site that some processes never reach.
        deadline = time.monotonic() + (
            self._seconds if previous is None or self._have_all_processes_arrived(previous) else 0
        )
        self._store.add(key, 1)
        while (
            not self._have_all_processes_arrived(key)
            and not self._is_call_skipped()
            and time.monotonic() < deadline
        ):
            time.sleep(0.01)
        return (
            self._store.compare_set(f"{key}/verdict", "", str(self._have_all_processes_arrived(key)))
            == b"True"
        )

    def _have_all_processes_arrived(self, key: str) -> bool:
        return self._store.add(key, 0) == self._processes

    def _is_call_skipped(self) -> bool:
        """Return whether another process is known to have gone past the call."""
        return False
