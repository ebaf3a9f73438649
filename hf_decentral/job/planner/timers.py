"""Time the steps of the user's training loop with hooks.

The hooks run at the end of the forward pass, when a gradient is ready, and around the optimizer step. That
step includes the optimizer's own hooks, in which it may gossip.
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

from hf_decentral.sync.replicas.module_hooks import CopySafeModuleHook
from hf_decentral.sync.transport.stopwatch import DEVICES_WITH_STREAMS

Timestamp = Any
"""A reading of the CPU clock, or a device event; see :class:`DeviceTimer`."""


class DeviceTimer:
    """Takes timestamps from the CPU clock, or as events on a GPU stream that are read later."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = torch.get_device_module(device) if device.type in DEVICES_WITH_STREAMS else None

    def record(self) -> Timestamp:
        """Return a timestamp for the current point of execution."""
        if self._module is None:
            return time.perf_counter()
        event = self._module.Event(enable_timing=True)
        event.record(self._module.current_stream(self._device))
        return event

    def elapsed_seconds(self, start: Timestamp, end: Timestamp) -> float:
        """Return the seconds between two timestamps, waiting until the device has reached both."""
        if self._module is None:
            return float(end - start)
        end.synchronize()
        return float(start.elapsed_time(end)) / 1e3

    def has_completed(self, timestamp: Timestamp) -> bool:
        """Return whether the device has reached a timestamp, without waiting."""
        return self._module is None or bool(timestamp.query())


MAX_RECORDS = 1000
"""How many of the latest steps are kept."""


class StepPhaseTimes(NamedTuple):
    """The times at which the phases of one training step ended, in seconds since the previous step's end."""

    compute_seconds: float  # when the optimizer began: data, forward and backward, of all micro-batches
    forward_seconds: float | None  # when the (last) forward pass ended; None: no model was given
    # When each trained parameter had its (last) gradient, `[P]`; NaN: it had none.
    ready_seconds: Sequence[float]
    local_seconds: float  # duration of the optimizer's step


@dataclass(frozen=True)
class StepTimeSummary:
    """One worker's compute and optimizer times over several steps, in a form that can be sent to other
    workers.
    """

    compute_seconds: tuple[float, ...]  # of each step, in their order
    local_seconds: tuple[float, ...]  # of each step
    forward_share: float | None  # the forward pass's share of `compute_seconds`; None if unknown
    # When each parameter had its gradient, as a share of the step's compute time, and its bytes.
    ready: tuple[tuple[float, int], ...]
    parameter_bytes: int  # bytes of all trained parameters
    dtype: torch.dtype = torch.float32  # the dtype that holds most of these bytes


class _PendingStepTimestamps(NamedTuple):
    """The timestamps of a step that has ended on the CPU, but perhaps not yet on the GPU."""

    started: Timestamp
    forward: Timestamp | None
    ready: list[Timestamp | None]
    began: Timestamp
    ended: Timestamp


class StepPhaseTimer:
    """Records the forward, backward and optimizer times of training steps through hooks, until
    :meth:`remove_hooks`.

    Steps that include an evaluation are not recorded. On a GPU it uses stream events, so it does not
    synchronize.

    Args:
        optimizer: a torch optimizer, decentralized or not; under a wrapper, the one inside.
        model: the model whose forward pass is timed.
    """

    def __init__(self, optimizer: Optimizer, model: nn.Module | None = None) -> None:
        self._optimizer = optimizer
        params = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
        self._bytes = [p.numel() * p.element_size() for p in params]
        self._bytes_by_dtype = Counter[torch.dtype]()
        for p, size in zip(params, self._bytes, strict=True):
            self._bytes_by_dtype[p.dtype] += size
        self._timer = DeviceTimer(params[0].device if params else torch.device("cpu"))
        self._records: deque[StepPhaseTimes] = deque(maxlen=MAX_RECORDS)
        self._unread: deque[_PendingStepTimestamps] = deque()
        self._ready: list[Timestamp | None] = [None] * len(params)
        self._started: Timestamp | None = None
        self._forward: Timestamp | None = None
        self._began: Timestamp | None = None
        self._depth = 0
        self._evaluated = False
        # A trial makes its timer inside a global pre-hook and removes it inside an optimizer's post-hook.
        # torch is iterating over those two tables then, so the timer uses the other two.
        first = optimizer.register_step_pre_hook(self._record_optimizer_start)
        optimizer._optimizer_step_pre_hooks.move_to_end(first.id, last=False)  # type: ignore[attr-defined]
        self._hooks: list[Any] = [
            first,
            register_optimizer_step_post_hook(self._record_optimizer_end),  # runs after the optimizer's own
            *(
                p.register_post_accumulate_grad_hook(partial(self._record_gradient_ready, k))
                for k, p in enumerate(params)
            ),
        ]
        if model is not None:
            self._hooks.append(model.register_forward_hook(CopySafeModuleHook(self._record_forward_end)))

    @property
    def recorded_steps(self) -> list[StepPhaseTimes]:
        """The recorded steps, oldest first. Reading this waits for the GPU."""
        while self._unread:
            self._store_step_record(self._unread.popleft())
        return list(self._records)

    def clear(self) -> None:
        """Discard the recorded step times, and start timing again with the next step."""
        self._unread.clear()
        self._records.clear()
        self._started = None

    def remove_hooks(self) -> None:
        """Stop timing by removing all hooks; the recorded step times are kept."""
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def summarize(self) -> StepTimeSummary:
        """Return the compute, optimizer and gradient-ready times of the recorded steps as a
        :class:`StepTimeSummary`.
        """
        dtype = max(
            self._bytes_by_dtype, key=lambda dtype: self._bytes_by_dtype[dtype], default=torch.float32
        )
        return replace(summarize_step_records(self.recorded_steps, self._bytes), dtype=dtype)

    # A step that raised leaves `_depth` above 0; the next forward pass or gradient resets it.

    def _record_forward_end(self, module: nn.Module, args: Any, output: Any) -> None:
        self._depth = 0
        if module.training:
            self._forward = self._timer.record()
        else:
            self._evaluated = True

    def _record_gradient_ready(self, index: int, parameter: Tensor) -> None:
        self._depth = 0
        self._ready[index] = self._timer.record()

    def _record_optimizer_start(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._depth += 1
        if self._depth == 1:  # otherwise this is a nested super().step()
            self._began = self._timer.record()

    def _record_optimizer_end(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if optimizer is not self._optimizer:
            return
        self._depth -= 1
        if self._depth > 0 or self._began is None:
            return
        self._depth = 0
        ended = self._timer.record()
        if self._started is not None and not self._evaluated:
            self._unread.append(
                _PendingStepTimestamps(self._started, self._forward, self._ready, self._began, ended)
            )
            self._ready = [None] * len(self._ready)
        self._started = ended
        self._forward = None
        self._began = None
        self._evaluated = False
        while self._unread and self._timer.has_completed(self._unread[0].ended):
            self._store_step_record(self._unread.popleft())

    def _store_step_record(self, timestamps: _PendingStepTimestamps) -> None:
        since = partial(self._timer.elapsed_seconds, timestamps.started)
        # Read this first, since it waits for the last event.
        local = self._timer.elapsed_seconds(timestamps.began, timestamps.ended)
        self._records.append(
            StepPhaseTimes(
                since(timestamps.began),
                None if timestamps.forward is None else since(timestamps.forward),
                [math.nan if mark is None else since(mark) for mark in timestamps.ready],
                local,
            )
        )


def summarize_step_records(
    records: Sequence[StepPhaseTimes], parameter_bytes: Sequence[int]
) -> StepTimeSummary:
    """Combine per-step timestamps into a summary of compute, optimizer and gradient-ready times.

    ``parameter_bytes`` holds the bytes of each trainable parameter.
    """
    forward = [
        record.forward_seconds / record.compute_seconds for record in records if record.forward_seconds
    ]
    ready = []
    for k, size in enumerate(parameter_bytes):
        shares = [record.ready_seconds[k] / record.compute_seconds for record in records]
        known = [share for share in shares if not math.isnan(share)]
        if known:
            ready.append((min(1.0, median(known)), size))
    return StepTimeSummary(
        tuple(record.compute_seconds for record in records),
        tuple(record.local_seconds for record in records),
        median(forward) if forward else None,
        tuple(ready),
        sum(parameter_bytes),
    )
