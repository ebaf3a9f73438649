"""The position of a ``plugin.steps`` loop, which ``save_state`` stores."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch.optim import Optimizer

from hf_decentral.utils.log import print_status

logger = logging.getLogger(__name__)
_STOCK_PROGRESS = "loop_position.pt"


class CompletedStepCounter:
    """Counts the completed steps of a training loop, so that a checkpoint can resume at the next one.

    Attributes:
        seeds: the shuffling seed of each prepared loader, which the saved random states cannot recover.
    """

    def __init__(self) -> None:
        self.seeds: dict[int, int] = {}
        self._done = 0
        self._loaded: int | None = None

    def resolve_start_step(self, start: int | None, total_steps: int, log_resume: bool) -> int:
        """Return the step at which the training loop starts: ``start``, a just loaded checkpoint's, or 0."""
        loaded = self._loaded
        self._loaded = None
        if start is not None or loaded is None:
            return start or 0
        if log_resume and loaded:
            remaining = max(0, total_steps - loaded)
            print_status(
                f"The checkpoint is at step {loaded}, so {remaining} of {total_steps} steps remain; "
                "start=0 restarts the count."
            )
        elif log_resume:
            logger.warning("The checkpoint holds no step, so the loop counts from 0; start= sets another.")
        return loaded

    def iter_and_count_steps(self, steps: Iterable[int], optimizers: Iterable[Optimizer]) -> Iterator[int]:
        """Yield ``steps``, and record each as complete as soon as one of ``optimizers`` has stepped.

        A checkpoint that is saved later in the loop's body then resumes at the next step.
        """

        def mark_done(*_: object) -> None:
            self._done = step + 1

        for step in steps:
            self._done = step
            with ExitStack() as hooks:
                for optimizer in optimizers:
                    hooks.enter_context(optimizer.register_step_post_hook(mark_done))
                yield step
            mark_done()

    def state_dict(self) -> dict[str, Any]:
        """Return the number of completed steps and the loaders' seeds."""
        return {"steps": self._done, "seeds": dict(self.seeds)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the step count and the loaders' seeds."""
        self._done = self._loaded = state["steps"]
        self.seeds.update(state["seeds"])

    def save_beside_stock_files(self, folder: Path) -> None:
        """Add the position to a checkpoint of stock Accelerate, if the loop has used this counter."""
        if self._done:
            torch.save(self.state_dict(), folder / _STOCK_PROGRESS)


def read_stock_progress(folder: Path) -> dict[str, Any]:
    """Return the position that was saved with a checkpoint of stock Accelerate, or that of the first step."""
    path = folder / _STOCK_PROGRESS
    if not path.is_file():
        return {"steps": 0, "seeds": {}}
    return dict(torch.load(path, weights_only=True))
