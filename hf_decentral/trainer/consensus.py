"""Time a Trainer's steps, and log per-worker metrics."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor

from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.gossip.reads.patches import use_local_weights
from hf_decentral.sync.replicas.parameters import count_ranks_holding_same_shard, get_params, to_local
from hf_decentral.utils.log import warn_once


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


@torch.no_grad()
@use_local_weights()
def estimate_consensus_distance(plugin: DecentralizedPlugin) -> float:
    """Estimate the RMS distance of the workers' weights from their mean by random projection. Collective.

    The exact value would take an All-Reduce of the whole model. The estimate sends only 2 kB, and does not
    disturb gossip in progress. Its standard error is under 5 % if the workers' differences are spread over
    many parameters. The first result that is not finite gives a warning.
    """
    if not plugin.handler.measures_distance:
        return float("nan")
    handles = plugin.handles
    if not handles or plugin.workers == 1:
        return 0.0
    from hf_decentral.sync.gossip.schedule import SKETCH_WIDTH, RandomProjection  # only gossip needs it

    transport = handles[0].transport
    sketcher = RandomProjection()
    sketch = torch.zeros((1, SKETCH_WIDTH), dtype=torch.float64, device=plugin.accelerator.device)
    params = (p for handle in handles for p in handle.slices.list_slices(get_params(handle.optimizer)))
    for number, p in enumerate(dict.fromkeys(params)):
        if p.requires_grad:
            sketcher.add_to_sketch(
                to_local(p).flatten()[None],
                number,
                sketch,
                count_ranks_holding_same_shard(p, len(transport.shard_group)) ** -0.5,
            )
    sketches = torch.cat(transport.gather(sketch.cpu()))  # one message, where two means take many round trips
    squared = float((sketches - sketches.mean(0)).square().sum(1).mean())
    distance = float(sum(transport.gather_in_shard_group(squared)) ** 0.5)
    if not math.isfinite(distance):  # the Trainer's log hides a loss that is not finite
        warn_once(
            "The consensus distance is not finite: a worker's weights are NaN or infinite, and training will "
            "not recover. Stop the run, and resume an earlier checkpoint with a lower learning rate. If this "
            "is the first log line, check the loaded model; ZeRO-3 on CPUs needs DeepSpeed 0.19.8 or newer."
        )
    return distance
