"""The transport among workers inside this process, for the simulator and for a single worker."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from statistics import mean
from typing import Any

import torch
from torch import Tensor

from hf_decentral.rounds import Row
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import Shards, find_sharded_rounds
from hf_decentral.topology.traffic import count_sent
from hf_decentral.transport.combine import HALF_DTYPES, Combiner, sum_decoded
from hf_decentral.transport.exchange import Pending
from hf_decentral.transport.wire import Send, T


class Memory:
    """A transport whose payloads hold one row for each of ``workers`` workers."""

    def __init__(self, workers: int = 1) -> None:
        self.workers = workers
        self.local = tuple(range(workers))
        self.shard_group: tuple[int, ...] = (0,)
        self.sent_bytes = 0.0
        self.waited_seconds = 0.0
        self._combine = Combiner()
        self._buffers: dict[tuple[int, torch.Size, torch.dtype], Tensor] = {}
        self._shards: dict[str, dict[int, Shards]] = {}

    def prepare(self, topology: Topology) -> None:
        """Record which rounds would be sent by shards, so that their bytes are counted correctly."""
        self._shards.update(find_sharded_rounds(topology))

    def start(self, request: Send, step: int, bucket: int = 0, *, lane: int | None = None) -> Pending:
        """Begin an exchange whose sums are computed on demand; ``lane`` is the former name of ``bucket``."""
        payload, bucket = request.payload, bucket if lane is None else lane
        shards = self._shards.get(request.round.key) if self._shards else None
        copies = mean(count_sent(request.round, request.codec is not None, shards))
        self.sent_bytes += copies * payload[0].numel() * payload.element_size()
        buffer = None
        if request.codec is None and not request.round.idle:
            kind = bucket, payload.shape[1:], payload.dtype
            buffer = self._buffers.get(kind)
            if buffer is None or buffer.device != payload.device:
                # One row more than there are workers: the scratch row of weighted sums.
                buffer = self._buffers[kind] = payload.new_empty((self.workers + 1, *payload.shape[1:]))
        return Pending(request.round, lambda: None, partial(self._compute_sums, request, buffer))

    def run_in_background(self, work: Callable[[], T]) -> Callable[[], T]:
        """Return a function that runs the work when its result is first needed."""
        return cache(work)

    def average_(self, tensor: Tensor) -> Tensor:
        """Replace every row of ``[W, ...]`` by the mean of all rows."""
        return tensor.copy_(tensor.mean(0, keepdim=True).expand_as(tensor))

    def broadcast_(self, tensor: Tensor) -> Tensor:
        """Return the tensor unchanged, since worker 0 is in this process."""
        return tensor

    def gather(self, value: Any) -> list[Any]:
        """Return ``[value]``, since there is only one process."""
        return [value]

    def gather_shards(self, value: T) -> list[T]:
        """Return ``[value]``, since no worker is sharded."""
        return [value]

    def shorten_deadline(self, seconds: float) -> None:
        """Do nothing, since this transport never waits."""

    def close(self, step: int) -> None:
        """Do nothing, since there is no other process to notify."""

    def release(self) -> None:
        """Do nothing, since there are no threads or process groups to free."""

    def _compute_sums(self, request: Send, buffer: Tensor | None) -> Tensor:
        """Return the weighted sums of a round for all workers, ``[W, P]``."""
        payload, into, rows = request.payload, request.into, request.round.rows
        if request.codec is not None and into is not None:
            decoded: dict[int, int] = {}  # a group that shares row and codec decodes once
            for i, (row, out) in enumerate(zip(rows, into, strict=True)):
                codec = request.codec.against(payload[i], i)
                first = decoded.setdefault(id(row), i) if codec is request.codec else i
                if first == i:
                    sum_decoded([payload[j] for j, _ in row], [w for _, w in row], codec, out)
                else:
                    out.copy_(into[first])
            return into
        if buffer is None:
            return payload if into is None or into is payload else into.copy_(payload)
        sums, scratch = buffer[:-1], buffer[-1]
        done: dict[int, int] = {}  # a row object shared by a group is summed once
        for i, row in enumerate(rows):
            if id(row) in done:
                sums[i].copy_(sums[done[id(row)]])
            else:
                self._sum_row(payload, row, sums[i], scratch)
                done[id(row)] = i
        return sums if into is None else into.copy_(sums)

    def _sum_row(self, payload: Tensor, row: Row, out: Tensor, scratch: Tensor) -> None:
        """Write one worker's weighted sum to ``out``, rounded like :class:`Combiner`, without changing the
        terms."""
        weights = [weight for _, weight in row]
        if out.dtype in HALF_DTYPES:
            self._combine([payload[j] for j, _ in row], weights, out)
            return
        uniform = len(set(weights)) == 1
        for k, (j, weight) in enumerate(row):
            term = payload[j] if uniform else torch.mul(payload[j], weight, out=scratch)
            out.add_(term) if k else out.copy_(term)
        if uniform:
            out.mul_(weights[0])
