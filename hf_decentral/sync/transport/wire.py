"""The interface between averaging methods and transports.

A method yields a :class:`Send`. A :class:`Transport` delivers it, between processes or inside one, without
interpreting the values.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, cast

from torch import Tensor

from hf_decentral.rounds import Round
from hf_decentral.sync.transport.exchange import PendingExchange
from hf_decentral.topology.base import Topology

if TYPE_CHECKING:
    from hf_decentral.sync.codecs.base import Codec


@dataclass(frozen=True)
class Send:
    """An averaging method's request to send a payload to the neighbours in a gossip round. The result is each
    local worker's weighted sum of its own and the received payloads.
    """

    round: Round  # who receives from whom, with which weight
    # `[W, P]`, one row for each worker of this process. It is not copied, so it must not be written
    # before the exchange has arrived.
    payload: Tensor
    # Where the sum may be written, `payload` itself included. Without it the sum is in a receive buffer of
    # the transport and is valid until the next exchange of the same bucket.
    into: Tensor | None = None
    # The codec that encoded `payload`, which is then `[W, size]` bytes. The decoded vectors are summed into
    # `into`, which is required.
    codec: Codec | None = None
    # Whether to keep the payloads apart instead of summing them. `into` is then required, and its row
    # `[senders, P]` gets the payloads of a worker's senders in their order.
    gathers: bool = False
    # A receive buffer of this bucket that already holds the payload, so that an All-Reduce need not copy it.
    copied_to: Tensor | None = None
    # With `gathers`: returns the range of its payload that a sender has for a receiver. A row of `into` is
    # then flat, and begins with these ranges, one after the other.
    get_range: Callable[[int, int], range] | None = None

    @property
    def is_point_to_point(self) -> bool:
        """Whether each receiver gets a message of its own, since no collective can sum them on the way."""
        return self.gathers or self.codec is not None

    def view_sent(self, row: int, sender: int, receiver: int) -> Tensor:
        """Return what a gather sends to a receiver, given the sender's row in the payload."""
        if self.get_range is None:
            return self.payload[row]
        span = self.get_range(sender, receiver)
        return self.payload[row, span.start : span.stop]

    def view_received(self, row: int, receiver: int) -> dict[int, Tensor]:
        """Return where a gather puts each sender's message, given the receiver's row in ``into``."""
        senders = [sender for sender, _ in self.round.rows[receiver]]
        into = cast(Tensor, self.into)[row]
        if self.get_range is None:
            return dict(zip(senders, into, strict=False))
        sizes = [len(self.get_range(sender, receiver)) for sender in senders]
        return dict(zip(senders, into[: sum(sizes)].split_with_sizes(sizes), strict=True))


class Transport(Protocol):
    """The interface that moves tensors between workers, either across processes or inside one.

    Attributes:
        workers: number of workers of the whole run.
        local: the workers of this process; row ``k`` of a payload belongs to worker ``local[k]``.
        shard_group: the ranks over which this worker's model is sharded.
        sent_bytes: the bytes sent so far, averaged over the workers of this process.
    """

    workers: int
    local: tuple[int, ...]
    shard_group: tuple[int, ...]
    sent_bytes: float

    @property
    def waited_seconds(self) -> float:
        """Seconds that this process has waited for exchanges."""

    def prepare(self, topology: Topology) -> None:
        """Create the process groups that a topology's rounds need. Collective."""

    def start(self, request: Send, step: int, bucket: int) -> PendingExchange:
        """Start sending a payload to the neighbours, and return a handle to wait for.

        Args:
            request: the payload, and the gossip round that says who receives it.
            step: the round's number, which separates the messages of different rounds.
            bucket: the bucket's index, which separates the messages of different buckets.
        """

    def run_in_background[T](self, work: Callable[[], T]) -> Callable[[], T]:
        """Start a job in the background, overlapped with compute. Jobs may communicate, and run in the order
        in which they were started.

        Returns:
            A function that waits for the work and returns its result, or raises its error.
        """

    def average_(self, tensor: Tensor) -> Tensor:
        """Replace every row of a tensor ``[local workers, ...]`` by the mean over all workers. Collective,
        blocking.
        """

    def broadcast_(self, tensor: Tensor) -> Tensor:
        """Overwrite a tensor, which has no leading axis of workers, with worker 0's. Collective, blocking."""

    def gather(self, value: Any) -> list[Any]:
        """Gather a Python value from all the workers, in order; with sharded models, among the processes that
        hold the same shard. Collective, blocking.
        """

    def gather_in_shard_group[T](self, value: T) -> list[T]:
        """Gather a Python value from all the processes that share this worker's sharded model. Collective
        among them, blocking.
        """

    def shorten_deadline(self, seconds: float) -> None:
        """Make pending exchanges time out ``seconds`` from now, so that a process that is shutting down does
        not wait for long.
        """

    def close(self, step: int) -> None:
        """Tell the other workers that this process ends normally after ``step`` steps."""

    def release(self) -> None:
        """Free threads, process groups and buffers permanently, once nothing is in flight. Collective."""
