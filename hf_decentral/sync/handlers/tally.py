"""Count the steps, bytes and seconds of one process for the report at the end of a run."""

from __future__ import annotations

import statistics
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from torch._compile import _disable_dynamo
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.parts.messages import SmallMessages
from hf_decentral.sync.replicas.parameters import get_trainable_shards
from hf_decentral.sync.replicas.progress import transfer_totals
from hf_decentral.sync.transport import ProcessTransport
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.sync.transport.stopwatch import Stopwatch, pause_step_timers

if TYPE_CHECKING:
    from hf_decentral.features.report.job_clock import JobClock

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip
    from hf_decentral.sync.gossip.reads.model import OneModel

_RECENT_STEPS = 256


class TrafficCounters(NamedTuple):
    """A process's cumulative bytes sent and seconds waited, read after each optimizer step.

    Attributes:
        sent_bytes: the bytes sent to remote workers so far.
        waited_seconds: the time spent waiting for communication; None if it cannot be measured.
        ring_traffic_factor: the bytes that plain DDP would send to remote workers, per byte of gradients.
        averaged_bytes: the part of ``sent_bytes`` that served to take the mean of all replicas.
    """

    sent_bytes: float
    waited_seconds: float | None
    ring_traffic_factor: float
    averaged_bytes: float = 0.0


@dataclass
class TrainingTotals:
    """A process's step count, time and traffic for the report at the end of a run.

    The sums leave out the first step, which warms up; ``compute_seconds`` is the median of the recent steps.
    """

    steps: int = 0
    seconds: float = 0.0
    waited_seconds: float | None = 0.0
    sent_bytes: float = 0.0
    ddp_bytes: float = 0.0
    compute_seconds: float = 0.0
    averaged_bytes: float = 0.0
    transfer_bytes: int = 0
    transfer_seconds: float = 0.0
    averaged_passes: int = 0


@dataclass
class HostFaultCounts:
    """How often hosts were lost, joined or reconnected in a fault-tolerant run, and how long training paused,
    as one host saw it.
    """

    lost_hosts: int = 0
    joined_hosts: int = 0
    reconnections: int = 0
    paused_seconds: float = 0.0


@dataclass
class TokenTotals:
    """The padded tokens of the script's own micro-batches, and those that the workers have computed."""

    stock: int = 0
    computed: int = 0

    @property
    def saved_share(self) -> float:
        """The part of the script's padded tokens that no worker has computed."""
        return 1 - self.computed / self.stock if self.stock else 0.0


class StepStatistics:
    """Collects a process's step times and traffic after each optimizer step, for the report at the end of a
    run. It never communicates, and outlives the handler that feeds it.

    Attributes:
        remote_workers: the workers to which sent bytes are counted. Until a report begins it is None, which
            turns counting off.
        ring_successor_is_remote: whether the next worker in DDP's All-Reduce ring is one of those.
        faults: the counts of lost and joined hosts; None outside fault-tolerant training.
        other_hosts_seconds: each other live host's compute time per step, in fault-tolerant training.
        recent_batch_shares: each live worker's samples or tokens in recent steps, if batches are balanced.
        tokens: the padded tokens of the steps, if their samples differ in length.
        clock: the times of the job's parts; None unless this process prints them.
        reads: the seconds that this process has waited for the mean, by the step after which it did.
        passes: how many backward passes were averaged for the optimizer's step in progress.
        on_step: a function to call after each step.
    """

    def __init__(self) -> None:
        self.clock: JobClock | None = None
        self.on_step: Callable[[], None] | None = None
        self.remote_workers: frozenset[int] | None = None
        self.ring_successor_is_remote = False
        self.passes = 1
        self.faults: HostFaultCounts | None = None
        self.other_hosts_seconds: dict[int, float] = {}
        self.reads: dict[int, float] = {}
        self._steps_ever = 0
        self.reset()

    @contextmanager
    def time_part(self, part: str) -> Iterator[None]:
        """Return a context whose time counts as this part of the job, such as "checkpoints"."""
        with (
            nullcontext() if self.clock is None else self.clock.time_part(part),
            nullcontext() if part == "backward" else pause_step_timers(),
        ):
            yield

    def count_read(self, seconds: float) -> None:
        """Count a wait for the mean of all workers, as for an evaluation or a save."""
        self.reads[self._steps_ever] = self.reads.get(self._steps_ever, 0.0) + seconds

    def reset(self) -> None:
        """Reset the step count, times and traffic to zero."""
        self._totals = TrainingTotals()
        self._ddp_bytes = 0.0
        self._is_step_unrecorded = False
        self._has_new_counters = False
        self._first_optimizer_id = 0
        self._trial_totals: TrainingTotals | None = None
        self._last_reading: tuple[float, TrafficCounters] | None = None
        self._recent_compute_seconds: deque[float] = deque(maxlen=_RECENT_STEPS)
        self.tokens = TokenTotals()
        self.recent_batch_shares: deque[dict[int, int]] = deque(maxlen=_RECENT_STEPS)

    def discard_trial_steps(self) -> None:
        """Restart after the trial steps of ``auto``, but keep their totals for a run that ends with them."""
        totals = self.get_totals()
        self.reset()
        self._trial_totals = totals if totals.steps > 1 else None

    def follow_new_counters(self) -> None:
        """Leave out the bytes of the step in progress, since another handler counts them from now on."""
        self._has_new_counters = True

    def register_statistics_hooks(
        self, optimizer: Optimizer, read_counters: Callable[[], TrafficCounters]
    ) -> list[RemovableHandle]:
        """Register step hooks that record an optimizer's traffic and step times, and return their handles.
        With several optimizers, only the first to step counts the steps of the run.

        Args:
            read_counters: a bound method that returns the traffic so far; it is held weakly.
        """
        read_counters_ref = weakref.WeakMethod(read_counters)

        @_disable_dynamo
        def before_step(*_: Any) -> None:
            self._is_step_unrecorded = self.remote_workers is not None

        @_disable_dynamo
        def after_step(optimizer: Optimizer, *_: Any) -> None:
            # The hooks run twice if step() calls that of a base class, but the step must count once.
            if not self._is_step_unrecorded:
                return
            read_live_counters = read_counters_ref()
            if read_live_counters:
                self._is_step_unrecorded = False
                self._record_optimizer_step(optimizer, read_live_counters())

        timing_hooks = self._register_timing_hooks(optimizer)
        return [
            *timing_hooks,
            optimizer.register_step_pre_hook(before_step),
            optimizer.register_step_post_hook(after_step),
        ]

    def _register_timing_hooks(self, optimizer: Any) -> list[RemovableHandle]:
        """Time an optimizer's step apart from the hooks that it has so far, in which gossip averages."""

        def make_lap_hook(part: str) -> Callable[..., None]:
            @_disable_dynamo
            def end_lap(*_: Any) -> None:
                if self.clock:
                    self.clock.end_lap(part)

            return end_lap

        # Each hook adds the time since the previous one to the named part of the job. The first has no name,
        # so its time stays with the part that is running, such as DeepSpeed's last backward call, which
        # steps.
        first_pre_hook = optimizer.register_step_pre_hook(make_lap_hook(""))
        last_pre_hook = optimizer.register_step_pre_hook(make_lap_hook("exchange"))
        first_post_hook = optimizer.register_step_post_hook(make_lap_hook("optimizer"))
        last_post_hook = optimizer.register_step_post_hook(make_lap_hook("exchange"))
        optimizer._optimizer_step_pre_hooks.move_to_end(first_pre_hook.id, last=False)
        optimizer._optimizer_step_post_hooks.move_to_end(first_post_hook.id, last=False)
        return [first_pre_hook, last_pre_hook, first_post_hook, last_post_hook]

    def _record_optimizer_step(self, optimizer: Optimizer, counters: TrafficCounters) -> None:
        """Count the bytes that DDP would send for this optimizer. The first optimizer also ends a step."""
        if counters.waited_seconds is not None:
            waited_seconds = counters.waited_seconds + script_collectives.seconds
            counters = counters._replace(waited_seconds=waited_seconds)
        shard_bytes = [shard.nbytes for shard in get_trainable_shards(optimizer)]
        self._ddp_bytes += self.passes * counters.ring_traffic_factor * sum(shard_bytes)

        if not self._first_optimizer_id:
            self._first_optimizer_id = id(optimizer)
        if self._first_optimizer_id == id(optimizer):
            self._add_step_to_totals(time.perf_counter(), counters)
            if self.on_step:
                self.on_step()

    def _add_step_to_totals(self, now: float, counters: TrafficCounters) -> None:
        previous_reading = self._last_reading
        self._last_reading = (now, counters)
        ddp_bytes = self._ddp_bytes
        self._ddp_bytes = 0.0
        totals = self._totals
        totals.steps += 1
        self._steps_ever += 1
        has_new_counters = self._has_new_counters
        self._has_new_counters = False
        if previous_reading is None:
            return

        previous_time, before = previous_reading
        seconds = now - previous_time
        totals.seconds += seconds
        if not has_new_counters:
            totals.sent_bytes += counters.sent_bytes - before.sent_bytes
            totals.averaged_bytes += counters.averaged_bytes - before.averaged_bytes
        totals.ddp_bytes += ddp_bytes
        totals.averaged_passes += self.passes
        if counters.waited_seconds is None or before.waited_seconds is None or totals.waited_seconds is None:
            totals.waited_seconds = None
        else:
            waited = counters.waited_seconds - before.waited_seconds
            totals.waited_seconds += waited
            self._recent_compute_seconds.append(max(0.0, seconds - waited))

    def get_step_count(self) -> int:
        """Return the number of steps since the last :meth:`reset`."""
        return self._totals.steps

    def get_totals(self) -> TrainingTotals:
        """Return the steps, seconds and bytes accumulated since the last :meth:`reset`."""
        recent_seconds = self._recent_compute_seconds
        self._totals.compute_seconds = statistics.median(recent_seconds) if recent_seconds else 0.0
        totals = self._totals
        if self._trial_totals and totals.steps < 2:
            totals = self._trial_totals
        totals.transfer_bytes, totals.transfer_seconds = astuple(transfer_totals)
        return totals


class _Handler(Protocol):
    config: SyncConfig
    messages: SmallMessages
    one_model: OneModel | None
    replicas_differ: bool
    tally: StepStatistics

    @property
    def handles(self) -> list[Gossip]: ...


class Traffic:
    """The traffic and waits of one process.

    Attributes:
        stopwatch: times the collectives that torch and the Trainer run.
    """

    def __init__(self, handler: _Handler) -> None:
        self.handler = handler
        self.stopwatch = Stopwatch()
        self._total_sent = _RunningTotal("sent_bytes")
        self._total_waited = _RunningTotal("waited_seconds")

    def continue_from(self, earlier: Traffic) -> None:
        """Count on from the totals of the method that the run has left."""
        self.stopwatch = earlier.stopwatch
        self._total_sent.add(earlier.sent_bytes - self.sent_bytes)
        self._total_waited.add(earlier.waited_seconds - self.waited_seconds)

    @property
    def sent_bytes(self) -> float:
        """Bytes that this process has sent."""
        return self._total_sent.get_total(self._list_objects_that_count_traffic())

    @property
    def waited_seconds(self) -> float:
        """Seconds that this process has waited for the exchanges of its synchronization method."""
        return self._total_waited.get_total(self._list_objects_that_count_traffic())

    def read_counters(self) -> TrafficCounters:
        """Return the bytes that this process has sent to remote workers, and the seconds it has waited."""
        tally = self.handler.tally
        workers = self.handler.config.workers
        gossip_transports = [handle.transport for handle in self.handler.handles]
        read_transports = set() if self.handler.one_model is None else self.handler.one_model.transports

        direct_bytes = 0.0
        averaging_bytes = 0.0
        for transport in (self.handler.messages.transport_if_open, *gossip_transports, *read_transports):
            if not isinstance(transport, ProcessTransport):
                continue
            remote_peers: Iterable[int] = tally.remote_workers or ()
            if transport.workers != workers:
                # This transport connects whole nodes, so every peer is remote.
                remote_peers = range(transport.workers)
            sent = sum(transport.sent_to[peer] for peer in remote_peers)
            if transport in read_transports:
                averaging_bytes += sent
            else:
                direct_bytes += sent
            averaging_bytes += sum(transport.averaged_to[peer] for peer in remote_peers)

        ring_factor = compute_ring_traffic_factor(workers) if tally.ring_successor_is_remote else 0.0
        sent_bytes = direct_bytes + averaging_bytes
        return TrafficCounters(sent_bytes, self.read_waited_seconds(), ring_factor, averaging_bytes)

    def read_waited_seconds(self) -> float | None:
        """Return the seconds that this process has waited for communication; None if that is unknown."""
        seconds = self.waited_seconds + self.stopwatch.seconds
        message_transport = self.handler.messages.transport_if_open
        if message_transport is not None:
            seconds += message_transport.waited_seconds
        return seconds

    def read_waited_seconds_including_script(self) -> float:
        """Return this process's waits in exchanges, and in the Trainer's or script's collectives."""
        return (self.read_waited_seconds() or 0.0) + script_collectives.seconds

    @contextmanager
    def time_wait(self) -> Iterator[None]:
        """Return a context whose duration counts as a wait for communication."""
        script_seconds = script_collectives.seconds
        with nullcontext() if self.handler.tally.remote_workers is None else self.stopwatch.time_block():
            yield
        # Collectives inside the block were also added to script_collectives, and must not count twice.
        script_collectives.seconds = script_seconds

    def store_sent_bytes_and_waited_seconds(self) -> None:
        """Keep what the current optimizers and reducers have counted, before they are dropped."""
        self._total_sent.add_counts_to_stored_total(self._list_objects_that_count_traffic())
        self._total_waited.add_counts_to_stored_total(self._list_objects_that_count_traffic())

    def _list_objects_that_count_traffic(self) -> Sequence[object]:
        """Return the objects that count their own ``sent_bytes`` and ``waited_seconds``."""
        return self.handler.handles


class _RunningTotal:
    """The sum of one attribute, such as ``sent_bytes``, over a changing set of senders."""

    def __init__(self, attribute: str) -> None:
        self._attribute = attribute
        self._stored_total = 0.0
        self._stored_by_sender: weakref.WeakKeyDictionary[object, float] = weakref.WeakKeyDictionary()

    def add(self, amount: float) -> None:
        """Add an amount that none of the senders has counted."""
        self._stored_total += amount

    def get_total(self, senders: Sequence[object]) -> float:
        """Return the total of these senders and of all removed ones."""
        total = self._stored_total
        for sender in senders:
            total += getattr(sender, self._attribute) - self._stored_by_sender.get(sender, 0)
        return total

    def add_counts_to_stored_total(self, senders: Sequence[object]) -> None:
        """Store what these senders have counted, before any of them is dropped."""
        self._stored_total = self.get_total(senders)
        for sender in senders:
            self._stored_by_sender[sender] = getattr(sender, self._attribute)
