"""The transport among workers inside this process, for the simulator and for a single worker."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from statistics import mean
from typing import Any, cast

import torch
from torch import Tensor

from hf_decentral.rounds import Row
from hf_decentral.sync.transport.combine import HALF_DTYPES, WeightedSumCalculator, sum_decoded_messages
from hf_decentral.sync.transport.exchange import PendingExchange
from hf_decentral.sync.transport.wire import Send
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import ShardAssignment, find_sharded_rounds
from hf_decentral.topology.traffic import count_model_copies_sent

_cached_mean = lru_cache(maxsize=64)(mean)  # it computes with fractions, which is slow


class InMemoryTransport:
    """A transport for workers inside this process, as in the simulator; each has a payload row."""

    def __init__(self, workers: int = 1) -> None:
        self.workers = workers
        self.local = tuple(range(workers))
        self.shard_group: tuple[int, ...] = (0,)
        self.sent_bytes = 0.0
        self.waited_seconds = 0.0
        self._combine = WeightedSumCalculator()
        self._buffers: dict[tuple[int, torch.Size, torch.dtype], Tensor] = {}
        self._shards: dict[str, dict[int, ShardAssignment]] = {}

    def prepare(self, topology: Topology) -> None:
        """Prepare to count a topology's simulated traffic, by finding its hierarchical rounds. In those, each
        real worker sends only a slice of the payload to the other host.
        """
        self._shards.update(find_sharded_rounds(topology))

    def start(self, request: Send, step: int, bucket: int = 0) -> PendingExchange:
        """Begin a simulated exchange, whose weighted sums are computed when its result is requested."""
        payload = request.payload
        if request.get_range is not None:
            self.sent_bytes += _count_range_bytes(request) / self.workers
            return PendingExchange(request.round, lambda: None, partial(_gather_payloads, request))
        shards = self._shards.get(request.round.fingerprint) if self._shards else None
        copies = _cached_mean(count_model_copies_sent(request.round, request.is_point_to_point, shards))
        self.sent_bytes += copies * payload[0].numel() * payload.element_size()
        if request.gathers:
            return PendingExchange(request.round, lambda: None, partial(_gather_payloads, request))
        buffer = None
        if request.codec is None and not request.round.is_idle:
            kind = bucket, payload.shape[1:], payload.dtype
            buffer = self._buffers.get(kind)
            if buffer is None or buffer.device != payload.device:
                # One row more than there are workers: the scratch row of weighted sums.
                buffer = self._buffers[kind] = payload.new_empty((self.workers + 1, *payload.shape[1:]))
        return PendingExchange(
            request.round, lambda: None, partial(self._compute_weighted_sums, request, buffer)
        )

    def run_in_background[T](self, work: Callable[[], T]) -> Callable[[], T]:
        """Return a function that runs ``work`` when its result is first needed, as there is no thread."""
        return cache(work)

    def average_(self, tensor: Tensor) -> Tensor:
        """Replace every row of a tensor ``[workers, ...]`` by the mean of all rows, in place."""
        return tensor.copy_(tensor.mean(0, keepdim=True).expand_as(tensor))

    def broadcast_(self, tensor: Tensor) -> Tensor:
        """Broadcast worker 0's tensor; all workers are in this process, so return it unchanged."""
        return tensor

    def gather(self, value: Any) -> list[Any]:
        """Gather a value from all processes; this transport has only one, so return ``[value]``."""
        return [value]

    def gather_in_shard_group[T](self, value: T) -> list[T]:
        """Gather a value from a model's shards; simulated workers have only one, so return ``[value]``."""
        return [value]

    def shorten_deadline(self, seconds: float) -> None:
        """Ignore the new timeout, since the in-process transport never waits for another process."""

    def close(self, step: int) -> None:
        """Skip announcing the end of training, since there is no other process to notify."""

    def release(self) -> None:
        """Do nothing, since there are no threads or process groups to free."""

    def _compute_weighted_sums(self, request: Send, buffer: Tensor | None) -> Tensor:
        """Return each worker's weighted sum of its own and neighbours' payloads, ``[workers, elements]``."""
        payload = request.payload
        into = request.into
        rows = request.round.rows
        payloads = payload.unbind()  # once: indexing a small tensor costs as much as adding it
        if request.codec is not None and into is not None:
            decoded: dict[int, int] = {}  # a group that shares row and codec decodes once
            for i, (row, out) in enumerate(zip(rows, into, strict=True)):
                codec = request.codec.against(payloads[i], i)
                first = decoded.setdefault(id(row), i) if codec is request.codec else i
                if first == i:
                    sum_decoded_messages([payloads[j] for j, _ in row], [w for _, w in row], codec, out)
                else:
                    out.copy_(into[first])
            return into
        if buffer is None:
            return payload if into is None or into is payload else into.copy_(payload)
        sums = buffer[:-1]
        (*outs, scratch) = buffer.unbind()
        done: dict[int, int] = {}  # a row object shared by a group is summed once
        for i, row in enumerate(rows):
            if id(row) in done:
                outs[i].copy_(outs[done[id(row)]])
            else:
                self._sum_payloads_for_worker(payloads, row, outs[i], scratch)
                done[id(row)] = i
        return sums if into is None else into.copy_(sums)

    def _sum_payloads_for_worker(
        self, payloads: Sequence[Tensor], row: Row, out: Tensor, scratch: Tensor
    ) -> None:
        """Write one worker's weighted sum of payloads to ``out``; ``row`` lists its ``(sender, weight)``
        pairs. It rounds as the real transport does, and leaves the payloads unchanged.
        """
        weights = [weight for _, weight in row]
        if out.dtype in HALF_DTYPES:
            self._combine([payloads[j] for j, _ in row], weights, out)
            return
        uniform = len(set(weights)) == 1
        for k, (j, weight) in enumerate(row):
            term = payloads[j] if uniform else torch.mul(payloads[j], weight, out=scratch)
            out.add_(term) if k else out.copy_(term)
        if uniform:
            out.mul_(weights[0])


def _count_range_bytes(request: Send) -> int:
    """Return the bytes that all workers send in a gather of ranges."""
    pairs = ((j, i) for i in range(request.round.workers) for j in request.round.get_in_neighbours(i))
    return sum(request.view_sent(sender, sender, receiver).nbytes for sender, receiver in pairs)


def _gather_payloads(request: Send) -> Tensor:
    for receiver in range(request.round.workers):
        for sender, slot in request.view_received(receiver, receiver).items():
            slot.copy_(request.view_sent(sender, sender, receiver))
    return cast(Tensor, request.into)
