"""Keep workers that each compute all batches close together, so that no wait reaches the timeout."""

from __future__ import annotations

import time

from hf_decentral.job.balance.collectives import watch_collectives
from hf_decentral.trainer.evaluation.rounds import get_max_seconds_between_exchanges
from hf_decentral.trainer.interface import PluginTrainer


class Pacer:
    """Has fast workers wait for the slowest at intervals."""

    def __init__(self, trainer: PluginTrainer) -> None:
        self._gather = trainer._make_desync_detecting_gather("the next batches of an evaluation")
        self._interval = get_max_seconds_between_exchanges(trainer)
        self._began = time.perf_counter()
        self._calls = 0
        self._due = 1

    def advance(self) -> None:
        """Count a piece of finished work, and wait if that is due. Collective."""
        self._calls += 1
        if self._calls == self._due:
            with watch_collectives(lambda _: None):  # this one is not the script's
                seconds = max(self._gather(time.perf_counter() - self._began))
            self._due += max(1, int(self._calls * self._interval / seconds))
