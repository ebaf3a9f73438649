"""Measure a run's training time, traffic and consensus distance."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn

from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.gossip import stopping
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.tools.experiments.core_usage import CoreUsage


class _NetworkTraffic:
    """The bytes between machines. Workers differ in them: in a ring, only one of each machine sends any.

    Attributes:
        count: this process's bytes since its start or resume, as of the last reading.
        total: the mean over the workers since the run began; None if it is outdated or unknown.
    """

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        self._plugin = plugin
        self.restore(0.0)

    def restore(self, total: float | None) -> None:
        self.total = self._restored = total
        self.count = 0.0
        self._offset = self._read_sent_bytes()

    def read_counter(self) -> None:
        self.count = self._read_sent_bytes() - self._offset

    def add_up(self, counts: Sequence[float]) -> None:
        plugin = self._plugin
        # The traffic of a library that shards one model over all processes is not counted.
        is_counted = (
            plugin.handler.tally.remote_workers is not None or not plugin.handler.state.spans_machines
        )
        if self._restored is not None and is_counted:
            self.total = self._restored + sum(counts) / plugin.workers

    def _read_sent_bytes(self) -> float:
        if not self._plugin.handler.state.spans_machines:  # the handler then counts the bytes between workers
            return 0.0
        return self._plugin.handler.traffic.read_counters().sent_bytes


class ThroughputMeter:
    """A stopwatch for training, with the plugin's counts of bytes and waiting.

    It times spans of several steps, because synchronizing a GPU after each step would slow training down.
    Call :meth:`update_totals` before logging, and put validations and checkpoints between :meth:`stop` and
    :meth:`start`. Only :meth:`gather` communicates.
    """

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        self._plugin = plugin
        self._seconds = self._waited_seconds = 0.0
        self._extra_bytes = 0.0  # beyond the plugin's count
        self._spans: list[tuple[float, int]] = []  # seconds and number of steps
        self._network = _NetworkTraffic(plugin)
        self._core = CoreUsage(plugin.accelerator.device.type == "cpu")
        self._machines: int | None = None
        self.start(0)

    def start(self, step: int) -> None:
        """Start the clock; ``step`` is the number of steps taken so far."""
        self._began = read_clock_after_device_sync(self._plugin.accelerator.device)
        self._step = step
        self._waited_at_start = self._plugin.waited_seconds
        self._core.start()

    def update_totals(self, step: int) -> None:
        """Add the time and bytes up to ``step`` to the totals, without pausing the clock or gossip."""
        began = self._began
        steps = step - self._step
        waited = self._waited_at_start
        self._core.update()
        self.start(step)
        self._seconds += self._began - began
        self._waited_seconds += self._waited_at_start - waited
        self._network.read_counter()
        if steps > 0:
            self._spans.append((self._began - began, steps))
            self._network.total = None

    def stop(self, step: int) -> None:
        """Pause the clock, after waiting for pending gossip communication so that it is timed too."""
        if not stopping.is_saving_after_signal():
            for handle in self._plugin.handles:
                handle.wait_for_exchange()
        self.update_totals(step)

    def count_averaging_bytes(self, model: nn.Module) -> None:
        """Add the traffic of averaging ``model`` once over all workers to the count of sent bytes.

        The traffic of this ``plugin.average_parameters()`` call is computed as for a ring All-Reduce.
        """
        size = sum(to_local(p).nbytes for p in model.parameters() if p.requires_grad)
        self._extra_bytes += compute_ring_traffic_factor(self._plugin.workers) * size

    def gather(self, value: Any = None) -> list[Any]:
        """Return ``value`` from every process, and combine their totals in the same message. Collective.

        A loop that gathers its loss for the log thus gets those totals without a further wait.
        """
        handler = self._plugin.handler
        message = value, self._network.count, self._core.disturbed, get_machine()[0]
        values, counts, disturbed, names = zip(*handler.gather(message), strict=True)
        self._network.add_up(counts)
        self._core.take_maximum(disturbed)
        if not handler.state.has_other_launches:  # whose machines the message does not reach
            self._machines = len(set(names))
        return list(values)

    def get_time_and_byte_totals(self) -> dict[str, float]:
        """Return this worker's ``seconds``, ``sent_bytes`` and ``waited_seconds`` since the run began.

        ``network_bytes`` is the mean over the workers of the bytes that left their machines, as the report at
        the end of the run counts them. It is left out unless :meth:`gather` has followed the latest steps,
        and if the run was resumed from totals without it.

        :meth:`gather` also adds ``machines``, the number of host names, in which emulated hosts count as one.
        On CPUs under Linux, ``idle_seconds`` is the time that the training thread slept, and
        ``disturbed_seconds`` the longest that a worker waited for a core because other processes used it.
        """
        return {
            "seconds": self._seconds,
            "sent_bytes": self._extra_bytes + self._plugin.sent_bytes,
            "waited_seconds": self._waited_seconds,
            **({} if self._network.total is None else {"network_bytes": self._network.total}),
            **({} if self._machines is None else {"machines": self._machines}),
            **self._core.get_totals(),
        }

    def restore_totals(self, saved: Mapping[str, Any]) -> None:
        """Continue counting from the :meth:`get_time_and_byte_totals` of a checkpoint."""
        self._seconds = saved.get("seconds", 0.0)
        self._waited_seconds = saved.get("waited_seconds", 0.0)
        self._extra_bytes = saved.get("sent_bytes", 0.0) - self._plugin.sent_bytes
        self._network.restore(saved.get("network_bytes") if saved else 0.0)
        self._core.restore(saved)

    @property
    def step_seconds(self) -> float:
        """The median seconds per step over the timed intervals, except the first, which is warm-up."""
        spans = self._spans[1:] or self._spans
        return statistics.median(seconds / steps for seconds, steps in spans) if spans else 0.0

    @property
    def steps_per_second(self) -> float:
        """The mean number of training steps per second, over all timed intervals."""
        seconds = sum(seconds for seconds, _ in self._spans)
        return sum(steps for _, steps in self._spans) / seconds if seconds else 0.0
