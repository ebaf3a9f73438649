"""Decide which workers make up a run that is one launch, or one launch for each host."""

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


def count_gossiping_workers(handler: SyncHandler, settings: Settings) -> int:
    """Return how many workers will train on their own gradients until the run ends. Collective.

    It can be called before the model is prepared, when an optimizer's window is chosen.
    """
    if not settings.strategy.uses_gossip or settings.strategy.switch_step is not None:
        return 1
    membership = Membership.from_settings(settings)
    if membership.can_change:  # fault-tolerant gossip makes each machine one worker
        return membership.launches
    predict = getattr(handler, "predict_separate_workers", None)  # only a handler of DDP nodes has it
    return handler.num_separate_workers if predict is None else int(predict())
