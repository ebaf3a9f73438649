"""Times the steps of the user's own training loop, by hooks.

They run at the end of the forward pass, when a gradient is ready, and around the optimizer's step with all of
its own hooks, in which it may gossip.
"""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from hf_decentral.engine.hooks import ModelHook
from hf_decentral.transport.stopwatch import DEVICES_WITH_STREAMS

"""Asynchronous devices whose modules in torch have events with times."""

Mark = Any
"""A moment, for the timer that made it."""


class Timer:
    """Marks moments: of the processor's clock, or events on the stream of a GPU, which are read later."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = torch.get_device_module(device) if device.type in DEVICES_WITH_STREAMS else None

    def mark(self) -> Mark:
        """This moment."""
        if self._module is None:
            return time.perf_counter()
        event = self._module.Event(enable_timing=True)
        event.record(self._module.current_stream(self._device))
        return event

    def seconds(self, first: Mark, second: Mark) -> float:
        """The time between two moments; waits until both have come."""
        if self._module is None:
            return float(second - first)
        second.synchronize()
        return float(first.elapsed_time(second)) / 1e3

    def passed(self, mark: Mark) -> bool:
        """Whether a moment has come; waits for nothing."""
        return self._module is None or bool(mark.query())


MOST_RECORDS = 1000
"""The latest steps, which are kept."""


class Record(NamedTuple):
    """One step, in seconds since the end of the step before."""

    compute_seconds: float  # when the optimizer began: data, forward and backward, of all micro-batches
    forward_seconds: float | None  # when the (last) forward pass ended; None: no model was given
    # When each trained parameter had its (last) gradient, `[P]`; NaN: it had none.
    ready_seconds: Sequence[float]
    local_seconds: float  # duration of the optimizer's step


@dataclass(frozen=True)
class Steps:
    """A summary of the steps of one worker, to be sent to the others."""

    compute_seconds: tuple[float, ...]  # of each step, in their order
    local_seconds: tuple[float, ...]  # of each step
    forward_share: float | None  # share of forward in `compute_seconds`; None: not known
    # When each parameter had its gradient, as a share of the step's compute time, and its bytes.
    ready: tuple[tuple[float, int], ...]
    parameter_bytes: int  # bytes of all trained parameters
    dtype: torch.dtype = torch.float32  # of most of these bytes


class _Marks(NamedTuple):
    """The marks of a step that has ended, perhaps not on the GPU."""

    started: Mark
    forward: Mark | None
    ready: list[Mark | None]
    began: Mark
    ended: Mark


class StepTimer:
    """Times the steps of an optimizer from its next step on, until it is removed.

    A step in which the model was evaluated is not recorded. On a GPU the times are those of its stream, which
    nothing waits for.

    Args:
        optimizer: a torch optimizer, decentralized or not; under a wrapper, the one inside.
        model: the model whose forward pass is timed.
    """

    def __init__(self, optimizer: Optimizer, model: nn.Module | None = None) -> None:
        self._optimizer = optimizer
        params = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
        self._bytes = [p.numel() * p.element_size() for p in params]
        self._held = Counter[torch.dtype]()
        for p, size in zip(params, self._bytes, strict=True):
            self._held[p.dtype] += size
        self._timer = Timer(params[0].device if params else torch.device("cpu"))
        self._records: deque[Record] = deque(maxlen=MOST_RECORDS)
        self._unread: deque[_Marks] = deque()
        self._ready: list[Mark | None] = [None] * len(params)
        self._started: Mark | None = None
        self._forward: Mark | None = None
        self._began: Mark | None = None
        self._depth = 0
        self._spoilt = False
        # A trial makes its timer inside a global pre-hook and removes it inside an optimizer's post-hook.
        # torch is iterating over those two tables then, so the timer uses the other two.
        first = optimizer.register_step_pre_hook(self._before)
        optimizer._optimizer_step_pre_hooks.move_to_end(first.id, last=False)  # type: ignore[attr-defined]
        self._hooks: list[Any] = [
            first,
            register_optimizer_step_post_hook(self._after),  # runs after the optimizer's own
            *(p.register_post_accumulate_grad_hook(partial(self._arrived, k)) for k, p in enumerate(params)),
        ]
        if model is not None:
            self._hooks.append(model.register_forward_hook(ModelHook(self._passed)))

    @property
    def records(self) -> list[Record]:
        """The steps that were timed, oldest first; waits for the GPU."""
        while self._unread:
            self._read(self._unread.popleft())
        return list(self._records)

    def clear(self) -> None:
        """Forget all steps, and begin again with the next one."""
        self._unread.clear()
        self._records.clear()
        self._started = None

    def remove(self) -> None:
        """Take all hooks away. The records stay."""
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def steps(self) -> Steps:
        """The summary of the records."""
        dtype = max(self._held, key=lambda dtype: self._held[dtype], default=torch.float32)
        return replace(summary(self.records, self._bytes), dtype=dtype)

    # A step that raised leaves its depth behind; a forward pass or a gradient resets it.

    def _passed(self, module: nn.Module, args: Any, output: Any) -> None:
        self._depth = 0
        if module.training:
            self._forward = self._timer.mark()
        else:
            self._spoilt = True

    def _arrived(self, k: int, p: Tensor) -> None:
        self._depth = 0
        self._ready[k] = self._timer.mark()

    def _before(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._depth += 1
        if self._depth == 1:  # else the step of a class that calls that of the one above it
            self._began = self._timer.mark()

    def _after(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if optimizer is not self._optimizer:
            return
        self._depth -= 1
        if self._depth > 0 or self._began is None:
            return
        self._depth = 0
        ended = self._timer.mark()
        if self._started is not None and not self._spoilt:
            self._unread.append(_Marks(self._started, self._forward, self._ready, self._began, ended))
            self._ready = [None] * len(self._ready)
        self._started, self._forward, self._began, self._spoilt = ended, None, None, False
        while self._unread and self._timer.passed(self._unread[0].ended):
            self._read(self._unread.popleft())

    def _read(self, marks: _Marks) -> None:
        since = partial(self._timer.seconds, marks.started)
        local = self._timer.seconds(marks.began, marks.ended)  # waits for the last mark, before all others
        self._records.append(
            Record(
                since(marks.began),
                None if marks.forward is None else since(marks.forward),
                [math.nan if mark is None else since(mark) for mark in marks.ready],
                local,
            )
        )


def summary(records: Sequence[Record], sizes: Sequence[int]) -> Steps:
    """The summary of some steps; ``sizes`` are the bytes of each trained parameter, ``[P]``."""
    forward = [
        record.forward_seconds / record.compute_seconds for record in records if record.forward_seconds
    ]
    ready = []
    for k, size in enumerate(sizes):
        shares = [record.ready_seconds[k] / record.compute_seconds for record in records]
        known = [share for share in shares if not math.isnan(share)]
        if known:
            ready.append((min(1.0, median(known)), size))
    return Steps(
        tuple(record.compute_seconds for record in records),
        tuple(record.local_seconds for record in records),
        median(forward) if forward else None,
        tuple(ready),
        sum(sizes),
    )
