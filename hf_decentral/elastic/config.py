"""The settings of fault-tolerant training."""

from __future__ import annotations

from dataclasses import dataclass

from hf_decentral.network import JOIN_TIMEOUT, LIGHTHOUSE_COMM_TIMEOUT


@dataclass(frozen=True)
class ElasticConfig:
    """The lighthouse's address, this host's slot, and the deadlines.

    Attributes:
        lighthouse: ``HOST[:PORT]``.
        slot: this host's share of the data, from 0.
        slots: the number of hosts when none is missing.
        comm_timeout: seconds after which a silent host is dropped.
        join_timeout: seconds to wait for a majority, or for a host that compiles.
    """

    lighthouse: str
    slot: int
    slots: int
    comm_timeout: float = LIGHTHOUSE_COMM_TIMEOUT
    join_timeout: float = JOIN_TIMEOUT

    @property
    def majority(self) -> int:
        """The fewest hosts that may train."""
        return self.slots // 2 + 1
