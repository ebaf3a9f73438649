"""The place of a loop over ``plugin.steps``, which ``save_state`` keeps."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

from torch.optim import Optimizer

logger = logging.getLogger(__name__)


class Progress:
    """Counts the steps that are done.

    Attributes:
        seeds: of each prepared loader's order. Random states in a checkpoint no longer show them.
    """

    def __init__(self) -> None:
        self.seeds: dict[int, int] = {}
        self._done = 0
        self._loaded: int | None = None

    def first_step(self, given: int | None, total: int, announce: bool) -> int:
        """Return the given step; else that of the checkpoint loaded since the last loop, or 0."""
        loaded, self._loaded = self._loaded, None
        if given is not None or loaded is None:
            return given or 0
        if announce and loaded:
            message = "The checkpoint is at step %d, so %d of %d steps remain; start=0 would count anew."
            logger.warning(message, loaded, max(0, total - loaded), total)
        elif announce:
            logger.warning("The checkpoint holds no step, so the loop counts from 0; start= sets another.")
        return loaded

    def count(self, steps: Iterable[int], optimizers: Iterable[Optimizer]) -> Iterator[int]:
        """Yield the steps. Each is done with its update, since a loop may save before or after that."""

        def updated(*_: object) -> None:
            self._done = step + 1

        for step in steps:
            self._done = step
            with ExitStack() as hooks:
                for optimizer in optimizers:
                    hooks.enter_context(optimizer.register_step_post_hook(updated))
                yield step
            updated()

    def state_dict(self) -> dict[str, Any]:
        """Return the steps that are done, and the seeds."""
        return {"steps": self._done, "seeds": dict(self.seeds)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint; earlier formats have no such state."""
        self._done = self._loaded = state.get("steps", 0)
        self.seeds.update(state.get("seeds", {}))
