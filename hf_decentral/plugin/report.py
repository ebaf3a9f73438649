"""What a run tells its report. ``features/report/`` prints it; the class here says nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from accelerate import Accelerator
from torch import nn

from hf_decentral.job.config.settings import Settings
from hf_decentral.sync.handlers.base import SyncHandler


class Report:
    """A run's startup message and final report. No call is collective, and training reads nothing from it.

    Args:
        trackers: an Accelerator's list of experiment trackers, which receive the final metrics on rank 0.

    Attributes:
        output_dir: the folder for the file with the details of ``method=auto``; empty if there is none.
    """

    def __init__(self, handler: SyncHandler, settings: Settings, trackers: Iterable[Any] = ()) -> None:
        self._tally = handler.tally
        self.output_dir = ""

    def announce_run(self, model: nn.Module, device: torch.device, sharding: str = "") -> None:
        """Print the startup message, once the machines are known."""

    def announce_batch(self, sentence: str) -> None:
        """Add a sentence on the global batch to the startup message."""

    def announce_loop_batch(self, accelerator: Accelerator, prepared: Iterable[object]) -> None:
        """Announce a loop's global batch, once the script prepares its first loader."""

    def announce_optimizer(self, description: str) -> None:
        """Add the optimizer to the startup message."""

    def announce_loop_optimizers(self, *optimizers: torch.optim.Optimizer) -> None:
        """Name the optimizers that a loop has prepared so far."""

    def warn_if_slower_to_converge_than_ddp(self, steps: int) -> None:
        """Warn once if the method needs many more steps than All-Reduce, in a run of so many."""

    def start_measuring_steps(self, began: float, device: torch.device) -> None:
        """Start counting the steps of a run that began at this ``time.perf_counter()``."""

    def record_global_step(self, step: int) -> None:
        """Note a Trainer's count of finished steps, which includes those before its checkpoint."""

    def follow_handler(self, handler: SyncHandler) -> None:
        """Read the handler that has replaced the run's earlier one."""

    def follow_method(self, settings: Settings) -> None:
        """Follow a run that has changed its method to that of these settings."""

    def call_at_end(self, callback: Callable[[], None]) -> None:
        """Call a function before a process publishes its final totals, and on rank 0 once it has them."""

    @contextmanager
    def time_part(self, part: str) -> Iterator[None]:
        """Count a block or a function as "evaluation" or "checkpoints" instead of compute."""
        with self._tally.time_part(part):
            yield

    def compute_metrics(self) -> dict[str, float]:
        """Return the run's time and traffic metrics on rank 0."""
        return {}

    def finish(self, log: bool = True) -> dict[str, float]:
        """On rank 0, print and return the metrics of the steps since the last report."""
        return {}

    def discard_statistics(self) -> None:
        """Drop the steps counted so far without reporting them, as after an error."""
