"""The settings of fault-tolerant training."""

from __future__ import annotations

from dataclasses import dataclass

from hf_decentral.network import JOIN_TIMEOUT, LIGHTHOUSE_COMM_TIMEOUT


@dataclass(frozen=True)
class ElasticConfig:
    """Settings of fault-tolerant training: the coordinator's (lighthouse's) address, this host's index, and
    timeouts.

    Attributes:
        lighthouse: the coordinator's address, ``HOST[:PORT]``.
        slot: this host's index, from 0, which selects its share of the data.
        slots: the number of hosts when none is missing.
        comm_timeout: seconds after which a silent host is dropped.
        join_timeout: seconds to wait for a majority of the hosts to join, or for a host that is compiling.
    """

    lighthouse: str
    slot: int
    slots: int
    comm_timeout: float = LIGHTHOUSE_COMM_TIMEOUT
    join_timeout: float = JOIN_TIMEOUT

    @property
    def min_live_hosts(self) -> int:
        """The smallest number of live hosts with which training continues: more than half of all."""
        return self.slots // 2 + 1
