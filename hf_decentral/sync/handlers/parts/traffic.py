"""Count the bytes that one process has sent, and the seconds that it has waited for others."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Protocol

from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.parts.messages import SmallMessages
from hf_decentral.sync.handlers.tally import StepStatistics, TrafficCounters
from hf_decentral.sync.transport import ProcessTransport
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.sync.transport.stopwatch import Stopwatch

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip
    from hf_decentral.sync.gossip.reads.model import OneModel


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
