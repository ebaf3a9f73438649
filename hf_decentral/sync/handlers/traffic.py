"""Count the bytes that a handler has sent, and the time that it has waited, for the report."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING

from hf_decentral.sync.handlers.tally import TrafficCounters
from hf_decentral.sync.transport.processes import ProcessTransport, compute_ring_traffic_factor
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.sync.transport.stopwatch import Stopwatch

if TYPE_CHECKING:
    from hf_decentral.sync.handlers.base import SyncHandler


class Traffic:
    """The traffic and waits of one process.

    Attributes:
        stopwatch: the time waited in torch's and the Trainer's own collectives.
    """

    def __init__(self, handler: SyncHandler) -> None:
        self.handler, self.stopwatch = handler, Stopwatch()
        self._sent, self._waited = _Total("sent_bytes"), _Total("waited_seconds")

    @property
    def sent_bytes(self) -> float:
        """Bytes that this process has sent."""
        return self._sent.get_total(self._list_senders())

    @property
    def waited_seconds(self) -> float:
        """Seconds that this process has waited for others."""
        return self._waited.get_total(self._list_senders())

    def read_counters(self) -> TrafficCounters:
        """Return the bytes that this process has sent to remote workers, and the seconds it has waited."""
        tally, workers, small = self.handler.tally, self.handler.config.workers, self.handler.messages.opened
        sent = averaged = 0.0
        for transport in (small, *(handle.transport for handle in self.handler.handles)):
            if isinstance(transport, ProcessTransport):
                # On a transport between nodes, every peer is remote.
                peers = (tally.remote or ()) if transport.workers == workers else range(transport.workers)
                sent += sum(transport.sent_to[peer] for peer in peers)
                averaged += sum(transport.averaged_to[peer] for peer in peers)
        waited = self.waited_seconds + self.stopwatch.seconds
        waited += 0.0 if small is None else small.waited_seconds
        share = compute_ring_traffic_factor(workers) if tally.ring_leaves else 0.0
        return TrafficCounters(sent + averaged, waited, share, averaged)

    def read_all_waited_seconds(self) -> float:
        """Return this process's waits in exchanges, and in the Trainer's or script's collectives."""
        return (self.read_counters().waited_seconds or 0.0) + script_collectives.seconds

    @contextmanager
    def time_wait(self) -> Iterator[None]:
        """Return a context whose duration counts as a wait for communication."""
        before = script_collectives.seconds
        with nullcontext() if self.handler.tally.remote is None else self.stopwatch.time_block():
            yield
        script_collectives.seconds = before  # or this wait would count twice

    def time_backward(self, sync_gradients: bool) -> AbstractContextManager[None]:
        """Return a context that times a backward pass. Gossip may overlap any pass of a step."""
        communicates = sync_gradients or self.handler.replicas_differ
        return self.handler.tally.time_part("backward" if communicates else "local backward")

    def keep_totals(self) -> None:
        """Keep what the current optimizers and reducers have counted, before they are dropped."""
        self._sent.keep(self._list_senders())
        self._waited.keep(self._list_senders())

    def _list_senders(self) -> Sequence[object]:
        return self.handler.handles


class _Total:
    """The sum of one attribute, such as ``sent_bytes``, over a changing set of senders."""

    def __init__(self, counter: str) -> None:
        self._counter, self._kept = counter, 0.0
        self._included: weakref.WeakKeyDictionary[object, float] = weakref.WeakKeyDictionary()

    def get_total(self, senders: Sequence[object]) -> float:
        """Return the total of these senders and of all removed ones."""
        return self._kept + float(sum(getattr(s, self._counter) - self._included.get(s, 0) for s in senders))

    def keep(self, senders: Sequence[object]) -> None:
        """Keep what these senders have counted, before any of them is dropped."""
        self._kept = self.get_total(senders)
        self._included.update({sender: getattr(sender, self._counter) for sender in senders})
