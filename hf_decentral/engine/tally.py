"""Count the steps, bytes and seconds of one process for the report at the end of a run."""

from __future__ import annotations

import statistics
import time
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch._compile import _disable_dynamo
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.engine.parameters import get_trainable, to_local
from hf_decentral.transport.link_test import Link

_RECENT_STEPS = 256


class Counters(NamedTuple):
    """A handler's traffic and waiting time so far, read after each step.

    Attributes:
        sent_bytes: to the remote workers, so far.
        waited_seconds: so far; None if that cannot be measured.
        ddp_share: the multiple of its gradients that this process would send to remote workers under DDP.
        averaged_bytes: the part of ``sent_bytes`` that served to take the mean of all replicas.
    """

    sent_bytes: float
    waited_seconds: float | None
    ddp_share: float
    averaged_bytes: float = 0.0


@dataclass
class Totals:
    """Sums over all steps but the first, which warms up; ``compute_seconds`` is a recent step's median."""

    steps: int = 0
    seconds: float = 0.0
    waited_seconds: float | None = 0.0
    sent_bytes: float = 0.0
    ddp_bytes: float = 0.0
    compute_seconds: float = 0.0
    averaged_bytes: float = 0.0


@dataclass
class Faults:
    """The host losses, joins and pauses of a run with a lighthouse, as one host saw them."""

    lost_hosts: int = 0
    joined_hosts: int = 0
    reconnections: int = 0
    paused_seconds: float = 0.0


class Tally:
    """Accumulates a handler's counters after each step. It never communicates, and outlives the handler.

    Attributes:
        remote: the workers whose traffic counts; None until a report begins, and nothing is counted.
        ring_leaves: whether the next worker of DDP's ring is one of them.
        link: measured before training.
        faults: None without a lighthouse.
        others: with a lighthouse, the other live hosts' ``compute_seconds`` by slot.
    """

    def __init__(self) -> None:
        self.remote: frozenset[int] | None = None
        self.ring_leaves = False
        self.link: Link | None = None
        self.faults: Faults | None = None
        self.others: dict[int, float] = {}
        self.restart()

    def restart(self) -> None:
        """Forget all steps so far."""
        self._totals, self._ddp_bytes, self._stepping = Totals(), 0.0, False
        self._first_optimizer_id = 0
        self._last: tuple[float, Counters] | None = None
        self._computing: deque[float] = deque(maxlen=_RECENT_STEPS)

    def watch_optimizer(self, optimizer: Optimizer, read: Callable[[], Counters]) -> list[RemovableHandle]:
        """Count an optimizer's gradients; the first optimizer to step also counts the steps of the run.

        Args:
            read: a method of the handler, which the optimizer must not keep alive.
        """
        reader = weakref.WeakMethod(read)

        @_disable_dynamo
        def before_step(*_: Any) -> None:
            self._stepping = self.remote is not None

        @_disable_dynamo
        def after_step(optimizer: Optimizer, *_: Any) -> None:
            if self._stepping and (alive := reader()):  # only once if step() calls that of a base class
                self._stepping, counters = False, alive()
                self._ddp_bytes += counters.ddp_share * sum(
                    to_local(p).nbytes for p in get_trainable(optimizer)
                )
                self._first_optimizer_id = self._first_optimizer_id or id(optimizer)
                if self._first_optimizer_id == id(optimizer):
                    self._add_step(time.perf_counter(), counters)

        return [optimizer.register_step_pre_hook(before_step), optimizer.register_step_post_hook(after_step)]

    def _add_step(self, now: float, counters: Counters) -> None:
        last, self._last = self._last, (now, counters)
        ddp_bytes, self._ddp_bytes, totals = self._ddp_bytes, 0.0, self._totals
        totals.steps += 1
        if last is None:
            return
        seconds, before = now - last[0], last[1]
        totals.seconds += seconds
        totals.sent_bytes += counters.sent_bytes - before.sent_bytes
        totals.averaged_bytes += counters.averaged_bytes - before.averaged_bytes
        totals.ddp_bytes += ddp_bytes
        if counters.waited_seconds is None or before.waited_seconds is None or totals.waited_seconds is None:
            totals.waited_seconds = None
        else:
            waited = counters.waited_seconds - before.waited_seconds
            totals.waited_seconds += waited
            self._computing.append(max(0.0, seconds - waited))

    def totals(self) -> Totals:
        """Return the sums since the last :meth:`restart`."""
        self._totals.compute_seconds = statistics.median(self._computing) if self._computing else 0.0
        return self._totals
