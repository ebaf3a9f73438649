"""Add up the bytes that a handler's optimizers and reducers have sent, and the time that they have waited."""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterable, Sequence

from hf_decentral.sync.transport import ProcessTransport


class TrafficTotal:
    """The sum of one attribute, such as ``sent_bytes``, over a changing set of senders."""

    def __init__(self, counter: str) -> None:
        self._counter, self._kept = counter, 0.0
        self._included: weakref.WeakKeyDictionary[object, float] = weakref.WeakKeyDictionary()

    def get_total(self, senders: Sequence[object]) -> float:
        """Return the total of these senders and of all removed ones."""
        return self._kept + float(sum(getattr(s, self._counter) - self._included.get(s, 0) for s in senders))

    def keep_totals_of_removed_senders(self, senders: Sequence[object]) -> None:
        """Keep what these senders have counted, before any of them is dropped."""
        self._kept = self.get_total(senders)
        self._included.update({sender: getattr(sender, self._counter) for sender in senders})


def count_remote_bytes(
    transports: Iterable[object], remote: Collection[int], workers: int
) -> tuple[float, float]:
    """Return the bytes sent to ``remote`` workers, and how many of them served to average all replicas."""
    sent = averaged = 0.0
    for transport in transports:
        if isinstance(transport, ProcessTransport):
            # On a transport between nodes, every peer is remote.
            peers = remote if transport.workers == workers else range(transport.workers)
            sent += sum(transport.sent_to[peer] for peer in peers)
            averaged += sum(transport.averaged_to[peer] for peer in peers)
    return sent + averaged, averaged
