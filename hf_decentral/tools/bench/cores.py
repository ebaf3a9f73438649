"""Give each worker on one machine its own CPU cores, so that comparisons on CPUs are fair."""

from __future__ import annotations

import os
from pathlib import Path

_TOPOLOGY = Path("/sys/devices/system/cpu")


def list_cores() -> list[int]:
    """Return one logical CPU for each physical core that this process may use."""
    if not hasattr(os, "sched_getaffinity"):  # macOS
        return list(range(os.cpu_count() or 1))
    cores: dict[str, int] = {}
    for cpu in sorted(os.sched_getaffinity(0)):
        try:
            siblings = (_TOPOLOGY / f"cpu{cpu}/topology/thread_siblings_list").read_text(encoding="ascii")
        except OSError:
            siblings = str(cpu)
        cores.setdefault(siblings, cpu)
    return list(cores.values())


def pin_to_one_core() -> None:
    """Keep this worker, and the threads that it starts later, on the core that its rank selects.

    If there are more workers than cores, the operating system keeps sharing the cores between them.
    """
    cores = list_cores()
    if hasattr(os, "sched_setaffinity") and int(os.environ.get("WORLD_SIZE", "1")) <= len(cores):
        os.sched_setaffinity(0, {cores[int(os.environ.get("RANK", "0"))]})
