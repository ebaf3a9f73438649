"""Find out whether all workers have come to a point, without a collective that some might never join."""

from __future__ import annotations

import time
from datetime import timedelta
from itertools import count

import torch.distributed as dist

GRACE_SECONDS = 15.0
_POLL_SECONDS = 0.01
_serial = count()


class RollCall:
    """A single check, through the store, of whether all workers of a group reach the same point.

    All workers must create these objects in the same order, since their keys are numbered.

    Args:
        timeout: how long the other workers wait for this one; None if that is long.
    """

    def __init__(self, group: dist.ProcessGroup, timeout: timedelta | None) -> None:
        self._workers = group.size()
        self._key = f"hf_decentral/roll call {next(_serial)} of {dist.get_global_rank(group, 0)}"
        self._seconds = min(GRACE_SECONDS, timeout.total_seconds() / 4) if timeout else GRACE_SECONDS

    def are_all_present(self) -> bool:
        """Return whether all workers call this method within the grace period.

        The first result is stored, so a worker that comes late gets the same one.
        """
        store = dist.distributed_c10d._get_default_store()
        is_last = store.add(f"{self._key}/present", 1) == self._workers
        deadline = time.monotonic() + self._seconds
        while not (is_last or store.check([self._key])) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        return bool(store.compare_set(self._key, "", "all" if is_last else "some") == b"all")
