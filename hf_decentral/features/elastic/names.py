"""Use the user's words: machines and ``--elastic`` under the launcher, else slots and a lighthouse."""

from __future__ import annotations

from collections.abc import Iterable

from hf_decentral.utils.launched import read_launch_info


def describe_hosts(slots: Iterable[int]) -> str:
    """Return for example ``machines alpha, beta``, or ``slots 0, 1``."""
    names = dict(enumerate(read_launch_info().names))
    labels = [names.get(slot, str(slot)) for slot in sorted(slots)]
    noun = "machine" if names else "slot"
    if len(labels) != 1:
        noun += "s"
    return f"{noun} {', '.join(labels)}"


def describe_host(slot: int) -> str:
    """Return for example ``machine beta``, or ``slot 1``."""
    return describe_hosts([slot])


def describe_lighthouse(address: str) -> str:
    """Return the lighthouse by its address, or the first machine if the launcher serves it there."""
    return describe_host(0) if read_launch_info().names else f"the lighthouse at {address}"
