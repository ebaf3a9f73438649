"""Tell the thread that answers reads how far the script is, and whether its weights are complete."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer


class Position(NamedTuple):
    """A point of the script: its gossip steps, and the collectives and backward passes since the last."""

    steps: int = 0
    collectives: int = 0
    passes: int = 0

    def is_past(self, other: Position) -> bool:
        """Return whether a process here has left the point at which another one stands."""
        if self.steps != other.steps:
            return self.steps > other.steps
        return self.collectives > other.collectives or self.passes > other.passes


class Activity:
    """What this process's training thread is doing.

    Attributes:
        lock: keeps the training thread from beginning to change the weights.
        barriers: how many it has entered, on any group of all processes.
        is_stepping: whether an optimizer's step has begun, and not ended.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.position = Position()
        self.barriers = 0
        self.is_stepping = False
        self._is_averaging = False
        self._written: torch.cuda.Event | None = None

    def count_collective(self) -> None:
        """Note a call that all processes make."""
        self.position = self.position._replace(collectives=self.position.collectives + 1)

    def observe_collective(self, name: str, group: dist.ProcessGroup) -> None:
        """Count a call of torch.distributed, if the training thread makes it with all processes."""
        if threading.current_thread() is threading.main_thread() and not name.startswith(("send", "recv")):
            is_barrier = "barrier" in name and group.size() == dist.get_world_size()
            self.barriers += is_barrier
            if is_barrier or group is dist.group.WORLD:
                self.count_collective()

    def watch_backward(self, losses: Sequence[Tensor]) -> AbstractContextManager[None]:
        """Note that a backward pass begins."""
        self.position = self.position._replace(passes=self.position.passes + 1)
        return nullcontext()

    def begin_step(self) -> None:
        """Note that an optimizer's step begins."""
        with self.lock:
            self.is_stepping = True
            self.count_collective()

    def end_step(self, optimizer: Optimizer) -> None:
        """Note that the step's work is done, or queued on a GPU."""
        self._record_writes(optimizer)
        self.position = Position(self.position.steps + 1)
        self.is_stepping = False

    @contextmanager
    def apply_average(self, optimizer: Optimizer) -> Iterator[None]:
        """Return the context in which gossip writes the weights, apart from a step."""
        with self.lock:
            self._is_averaging = True
        try:
            yield
        finally:
            if not self.is_stepping:
                self._record_writes(optimizer)
            self._is_averaging = False

    def _record_writes(self, optimizer: Optimizer) -> None:
        first = next((p for group in optimizer.param_groups for p in group["params"]), None)
        is_on_gpu = first is not None and first.is_cuda
        self._written = torch.cuda.current_stream().record_event() if is_on_gpu else None

    @property
    def has_complete_weights(self) -> bool:
        """Whether no update is half done. Hold :attr:`lock` to keep it so."""
        if self.is_stepping or self._is_averaging:
            return False
        return self._written is None or self._written.query()  # type: ignore[no-untyped-call]


activity = Activity()
