"""What the tests of shaped hosts share."""

from __future__ import annotations

import re
import time

import pytest

from hf_decentral.tools.bench import namespaces

shaped = pytest.mark.needs("root", "iproute2")


def left_by(pid: int) -> list[str]:
    """Namespaces and devices that a process made and that are still there."""
    return [
        name for name in namespaces._list_namespaces_and_devices() if re.fullmatch(rf"hfd{pid}[bnp]\d*", name)
    ]


def left_by_ended(seconds: float = 20) -> list[str]:
    """What processes left that have ended, whichever they were.

    Other tests run at the same time: what theirs use is not counted, and the one that kills a benchmark
    has a moment to clear up after it.
    """
    until = time.monotonic() + seconds
    while (names := namespaces.find_stale_namespaces()) and time.monotonic() < until:
        time.sleep(0.2)
    return names
