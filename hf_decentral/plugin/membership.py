"""Decide what it means for sharing out rows that a run is one launch, or one launch for each host."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from hf_decentral.job.config.settings import Settings
from hf_decentral.sync.handlers.base import SyncHandler


class Membership(NamedTuple):
    """This launch's place in the run.

    Attributes:
        launches: how many launches, of equally many processes, make up the run.
        number: which of them this is, from 0.
        can_change: whether hosts may leave and join.
    """

    launches: int = 1
    number: int = 0
    can_change: bool = False

    @classmethod
    def from_settings(cls, settings: Settings) -> Membership:
        """Return one launch for each slot of a lighthouse, or else a single one."""
        return cls(settings.slots, settings.slot or 0, can_change=True) if settings.slots else cls()

    def find_worker_hosts(self, handler: SyncHandler, processes: int) -> Sequence[int]:
        """Return the host of each worker of the whole run, given this launch's processes. Collective."""
        known = None if self.can_change else handler.messages.find_worker_hosts()
        return known or [launch for launch in range(self.launches) for _ in range(processes)]
