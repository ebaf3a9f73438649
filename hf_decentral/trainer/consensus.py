"""Time a Trainer's steps, and log per-worker metrics."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any

from torch import Tensor
from transformers import TrainerCallback

from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.tools.experiments.meter import ThroughputMeter, estimate_consensus_distance


class StepTimer(TrainerCallback):
    """Times a Trainer's steps, without evaluations and checkpoints."""

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        self.meter = ThroughputMeter(plugin)
        self._is_running = False

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start timing training steps, unless the timer is already running."""
        if not self._is_running:
            self.meter.start(state.global_step)
            self._is_running = True

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Pause the timer before an evaluation or checkpoint; before a log entry, only update its totals."""
        pauses = control.should_evaluate or control.should_save or control.should_training_stop
        if self._is_running and pauses:
            self.meter.stop(state.global_step)
            self._is_running = False
        elif self._is_running and control.should_log:
            self.meter.update_totals(state.global_step)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Pause the timer before the evaluation or checkpoint at the end of an epoch."""
        self.on_step_end(args, state, control)


class WorkerMetrics:
    """Collects the workers' loss range, bytes sent and waiting time for the Trainer's next log entry.

    Attributes:
        entry: the metrics, from the end of a step until that entry is logged.
        dropped_updates: the updates that all workers have dropped so far, since a gradient was not finite.
    """

    def __init__(self) -> None:
        self.entry: dict[str, Any] = {}
        self.dropped_updates = 0
        self._losses_since_log = 0
        self._loss_weights_since_log: Tensor | float = 0  # It stays on the device until an entry is due.
        # Each worker's share of a step's tokens is summed here, over the steps since the last log entry.
        self._token_shares: list[float] = []
        self._steps_since_log = 0
        self._logged_bytes = 0.0
        self._logged_seconds = 0.0
        self._logged_method: object = None  # The log names each choice of auto once.

    def reset_counters(self, plugin: DecentralizedPlugin) -> None:
        """Start counting sent bytes and waiting time."""
        self._logged_bytes = plugin.sent_bytes
        self._logged_seconds = plugin.waited_seconds
        self._token_shares = []
        self._steps_since_log = 0
        self.pop_loss_weight()

    def record_loss_weight(self, weight: Tensor | float) -> None:
        """Record how much a micro-batch's loss counts in the log. It does not wait for the device."""
        self._losses_since_log += 1
        self._loss_weights_since_log = self._loss_weights_since_log + weight

    def pop_loss_weight(self) -> float:
        """Return the mean weight of this process's losses since the last call."""
        losses = self._losses_since_log
        weight = float(self._loss_weights_since_log) / losses if losses else 1.0
        self._losses_since_log = 0
        self._loss_weights_since_log = 0
        return weight

    def record_token_shares(self, token_counts: Sequence[float]) -> None:
        """Record each worker's token count in one step.

        The Trainer scales a worker's loss by its share of all tokens. The counts undo that in the log.
        """
        shares = [len(token_counts) * count / (sum(token_counts) or 1) for count in token_counts]
        self._token_shares = [
            total + share for total, share in zip_longest(self._token_shares, shares, fillvalue=0.0)
        ]
        self._steps_since_log += 1

    def prepare_log_entry(
        self, plugin: DecentralizedPlugin, losses: list[float], with_consensus_distance: bool
    ) -> None:
        """Set :attr:`entry`, given each worker's mean loss since the last one.

        ``with_consensus_distance`` makes the call collective, and adds how far the workers' weights are from
        their mean. Once ``auto`` has chosen a method, the next entry also names it.
        """
        if any(self._token_shares):
            shares = [total / self._steps_since_log for total in self._token_shares]
            # A worker without tokens has no loss, and is left out.
            losses = [loss / share for loss, share in zip(losses, shares, strict=True) if share]
        metrics: dict[str, Any] = {
            "loss_worker_min": min(losses, default=math.nan),
            "loss_worker_max": max(losses, default=math.nan),
        }
        if self.dropped_updates:
            metrics["dropped_updates"] = self.dropped_updates
        self._token_shares = []
        self._steps_since_log = 0

        if with_consensus_distance:
            metrics["consensus_distance"] = estimate_consensus_distance(plugin)
        sent_bytes = plugin.sent_bytes
        waited_seconds = plugin.waited_seconds
        metrics["sent_bytes"] = sent_bytes - self._logged_bytes
        metrics["waited_seconds"] = waited_seconds - self._logged_seconds
        self._logged_bytes = sent_bytes
        self._logged_seconds = waited_seconds
        choice = plugin.handler.state.choice
        method = plugin.auto.chosen if plugin.auto else choice and (choice.topology, choice.averaging)
        if method and method != self._logged_method and (choice is None or choice.is_final):
            if plugin.auto or self._logged_method:
                metrics["topology"] = method[0]
            metrics["averaging"] = method[1]
            self._logged_method = method
        self.entry = metrics

    def pop_log_entry(self) -> dict[str, Any]:
        """Return the collected metrics, and clear them so that they are logged once."""
        entry = self.entry
        self.entry = {}
        return entry
