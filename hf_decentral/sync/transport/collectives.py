"""Run reductions that are written as generators of collectives: on process groups, or in one process.

A reduction yields an :class:`CollectiveRequest` and is sent what arrived, so it reads from top to bottom
although many are in flight. The code between two exchanges is a stage, and each stage has a lane: a thread
for CPU tensors, a stream for CUDA tensors. While one chunk is in flight, the next is encoded and the one
before is decoded. CUDA tensors in staged groups need threads too, since waiting for them blocks. A worker
that trains on a single CPU core may run the first stage in the calling thread.

Only the calling thread calls NCCL, since threads would launch its kernels in different orders on different
GPUs, and could hang. So after a staged hop, it runs the last hop inside a host when it waits for that chunk.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from datetime import timedelta
from enum import Enum
from functools import partial
from itertools import count
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.transport.background import (
    BackgroundThread,
    get_side_stream,
    has_one_core,
    run_in_this_thread,
    run_on_side_stream,
)
from hf_decentral.sync.transport.exchange import DeadlineWaiter, Waiter
from hf_decentral.sync.transport.groups import choose_staged_backend
from hf_decentral.sync.transport.layout import ShardLayout, create_groups_and_get_own, destroy_group
from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.sync.transport.link.tags import get_first_channel_tag
from hf_decentral.sync.transport.lost import WorkerStatusStore
from hf_decentral.sync.transport.routes import count_messages_that_repay_gloo
from hf_decentral.sync.transport.stopwatch import wait_wrappers
from hf_decentral.topology.base import Hosts, group_by_host
from hf_decentral.utils.launched import read_launch_info

# Eight round trips of 50 ms at 1 Gbit/s, and all of an adapter with 12 M parameters in float32.
_MAX_BYTES_IN_FLIGHT = 48 << 20
_MIN_CHUNKS_IN_FLIGHT = 3  # however large: one on each hop between hosts, and one that is being encoded
_LAST_HOP_LANE = 2  # the stream for NCCL's hop after a staged one; the threads use lane 1
_serial = count()


class CollectiveKind(Enum):
    """The kinds of collective that make up a quantized All-Reduce: scatters and gathers, between hosts or
    inside one. Each has its own process group, so all workers call it in the same order.

    A scatter sends the ``k``-th part of a tensor to member ``k``; a gather sends all of it to everybody. Both
    return what arrived, joined along the first axis in the order of the senders.
    """

    SCATTER_INSIDE, SCATTER, GATHER, GATHER_INSIDE = range(4)
    GATHER_SHARDS = 4  # among the processes of one worker

    @property
    def is_gather(self) -> bool:
        """Whether this collective is an all-gather rather than a scatter."""
        return self not in (CollectiveKind.SCATTER_INSIDE, CollectiveKind.SCATTER)


class CollectiveRequest(NamedTuple):
    """A request to run one scatter or gather on a tensor, as a step of a quantized All-Reduce.

    ``hop`` is the kind of collective. ``kept`` holds temporary tensors that must stay allocated until the
    code after the collective has used them.
    """

    hop: CollectiveKind
    tensor: Tensor
    kept: tuple[Tensor, ...] = ()


class UncountedRequest(CollectiveRequest):
    """A request for something other than gradients, which ``sent_bytes`` leaves out."""


Steps = Generator[CollectiveRequest, Tensor]


class WorkerPosition(NamedTuple):
    """A worker's place in the cluster: its host's index, the number of hosts, its index within the host, and
    the workers per host.
    """

    host: int
    hosts: int
    local: int = 0
    workers_per_host: int = 1


class _PendingCollective(NamedTuple):
    exchange: CollectiveRequest
    received: Tensor
    work: Any


class CollectivePipeline:
    """Runs the collectives of many gradient chunks on background threads or CUDA streams, overlapped with
    each other and with the backward pass.

    Args:
        groups: one process group for each kind of collective that the reductions use; :meth:`close` destroys
            them. None are needed if each host has one worker and there are ``channels``.
        waiter: the helper that waits with a timeout, and reports which worker did not answer.
        peers: the other workers.
        channels: for the scatters and gathers between hosts, unless NCCL sends them.
        encodes_in_caller: run the first stage of CPU tensors in the calling thread. On a single core, another
            thread would compete with the backward pass, and send later.

    Attributes:
        position: this worker's host, and its place in that host.
        partners: the workers on other hosts that this one sends to; each gets an equal share of
            ``sent_bytes``.
    """

    def __init__(
        self,
        groups: Mapping[CollectiveKind, Any],
        waiter: Waiter,
        peers: tuple[int, ...],
        channels: Mapping[CollectiveKind, Channel],
        encodes_in_caller: bool = False,
    ) -> None:
        self._groups = dict(groups)
        self._waiter = waiter
        self._peers = peers
        self._channels = channels
        self._staged = not groups  # whether gloo sends the next chunks' CUDA tensors between hosts
        self._fewest_staged = math.inf if groups else 0  # chunks in flight, from which it does so
        self.partners = peers
        # Each member's place and their number, by hop.
        self._places = {hop: (group.rank(), group.size()) for hop, group in groups.items()}
        self._places |= {hop: (channel.link.rank, channel.link.size) for hop, channel in channels.items()}
        axes = [hop for hop in (CollectiveKind.SCATTER, CollectiveKind.SCATTER_INSIDE) if hop in self._places]
        self.position = WorkerPosition(*(number for hop in axes for number in self._places[hop]))
        self._threads = [BackgroundThread() for _ in range(2 * len(axes) + 1)]
        self._encodes_in_caller = encodes_in_caller
        self._pending: list[Callable[[], object]] = []
        self._in_flight: deque[tuple[int, Callable[[], object]]] = deque()  # bytes, and the host's wait
        self._sent = dict.fromkeys(CollectiveKind, 0)  # by hop, since each is started by another thread
        self._lost: Exception | None = None
        self._stop: BaseException | None = None

    @classmethod
    def open(cls, layout: ShardLayout, hosts: Hosts, timeout: timedelta | None) -> CollectivePipeline:
        """Create the process groups within and between hosts, and return a pipeline that uses them.
        Collective.
        """
        workers = len(layout.ranks_by_worker)
        me = layout.ranks[layout.shard].index(dist.get_rank())
        machines = group_by_host(workers, hosts)
        if len(set(map(len, machines))) > 1:
            machines = group_by_host(workers, None)
        across_hosts = list(zip(*machines, strict=True))
        staged = choose_staged_backend()
        fewest_staged = count_messages_that_repay_gloo(
            [shard[worker] for worker in members] for members in across_hosts for shard in layout.ranks
        )
        if fewest_staged == math.inf:
            backend = None
        elif fewest_staged == 0:
            backend = staged
        else:
            backend = "cpu:gloo,cuda:nccl"  # wait() chooses between them
        connect = partial(layout.new_group, across_hosts, timeout, backend)
        groups = {CollectiveKind.GATHER: connect()}
        # Two hosts only gather, and each group takes about seven round trips to connect.
        groups[CollectiveKind.SCATTER] = groups[CollectiveKind.GATHER] if len(machines) == 2 else connect()
        if len(machines) < workers:
            groups[CollectiveKind.SCATTER_INSIDE] = layout.new_group(machines, timeout)
            groups[CollectiveKind.GATHER_INSIDE] = layout.new_group(machines, timeout, backend)
        if len(layout.ranks) > 1:
            groups[CollectiveKind.GATHER_SHARDS] = create_groups_and_get_own(layout.ranks_by_worker, timeout)
        notes = WorkerStatusStore(me, f"gradients{next(_serial)}.{layout.shard}")
        seconds = (timeout or dist.constants.default_pg_timeout).total_seconds()
        waiter = DeadlineWaiter(notes, seconds, timed=False)  # the groups have the deadline
        link = Link.open(groups[CollectiveKind.GATHER])
        hops = (CollectiveKind.SCATTER, CollectiveKind.GATHER)
        compresses = read_launch_info().compresses
        channels = {hop: Channel(link, get_first_channel_tag(hop.value), compresses) for hop in hops if link}
        peers = tuple(worker for worker in range(workers) if worker != me)
        # Only over a channel: in the calling thread, a group's collective would pass for the script's.
        encodes_in_caller = has_one_core() and bool(channels) and len(machines) == workers
        pipeline = cls(groups, waiter, peers, channels, encodes_in_caller)
        pipeline._staged = backend is not None
        pipeline._fewest_staged = fewest_staged
        across = next(group for group in across_hosts if me in group)
        pipeline.partners = tuple(worker for worker in across if worker != me)
        return pipeline

    @property
    def sent_bytes(self) -> int:
        """Bytes that this process has sent to other hosts."""
        return self._sent[CollectiveKind.SCATTER] + self._sent[CollectiveKind.GATHER]

    @property
    def waited_seconds(self) -> float:
        """Seconds that training has waited for gradient reductions to finish."""
        return self._waiter.seconds

    def init_nccl_communicators(self, like: Tensor) -> None:
        """Make NCCL create its communicators now. It would otherwise do so on first use, during backward,
        while other collectives are running. Collective.
        """
        if like.is_cuda:
            with self._waiter.translate_errors(self._peers, -1):
                for group in dict.fromkeys(self._groups.values()):
                    # The hops' own collective: NCCL allocates the buffers for a peer at the first send to it.
                    received, sent = (like.new_zeros(group.size()) for _ in range(2))
                    dist.all_to_all_single(received, sent, group=group)

    def submit(self, collectives: Steps, like: Tensor, nbytes: int = 0) -> None:
        """Start averaging one gradient chunk in the background; all workers must submit in the same order.

        ``collectives`` is a generator that yields the collectives to run, on tensors on the device of
        ``like``. All that are in flight must yield the same hops, so that one thread starts each hop.
        If ``nbytes`` more would be too many in flight, the call first waits for the oldest chunks.
        """
        self._make_room(nbytes)
        previous: Callable[..., _PendingCollective | None] | None = None
        last_hop: list[CollectiveRequest] = []  # if the threads leave it to this one
        blocks = self._staged or not like.is_cuda
        for lane, thread in enumerate(self._threads):
            stage = partial(self._start_next_collective, collectives, previous, last_hop)
            if like.is_cuda and (lane == 0 or not blocks):  # the first stage waits for nothing
                previous = done = run_on_side_stream(stage, lane)
            elif lane == 0 and like.is_cpu and self._encodes_in_caller:
                previous = done = run_in_this_thread(stage)
            else:
                previous = done = thread.submit_for(like, stage, lane=1)
        if blocks:
            done = partial(self._waiter.wait_for_background_job, done, self._peers)
        if blocks and like.is_cuda and self.position.workers_per_host > 1:
            done = partial(self._run_last_hop, collectives, done, last_hop, like.device)
        self._pending.append(partial(self._waiter.time_cuda_stream_wait, done) if like.is_cuda else done)
        if blocks:
            self._in_flight.append((nbytes, self._pending[-1]))
        else:  # the host must wait, not only a stream, since memory is taken when a kernel is queued
            ended = get_side_stream(like.device, lane).record_event()
            self._in_flight.append((nbytes, partial(self._waiter.time_cuda_stream_wait, ended.synchronize)))

    def _make_room(self, nbytes: int) -> None:
        """Wait for the oldest chunks. This runs inside backward, so it leaves all errors to :meth:`wait`."""
        flights = self._in_flight
        room = _MAX_BYTES_IN_FLIGHT - nbytes
        if not nbytes or self._stop is not None:
            return
        while len(flights) >= _MIN_CHUNKS_IN_FLIGHT and sum(size for size, _ in flights) > room:
            _, wait = flights.popleft()
            for wrap in wait_wrappers:
                wait = wrap(wait)
            try:
                with suppress(self._waiter.loss_error):  # the host's GPUs must first all make the same calls
                    wait()
            except self._waiter.stop_errors as stop:
                self._stop = stop
                return

    def wait(self, recurs: bool = True) -> None:
        """Wait for all reductions; under NCCL only the current stream waits.

        Args:
            recurs: whether the next step has the same ones, whose receives are then posted now.

        Raises:
            PeerLost: a worker did not answer.
        """
        pending = self._pending
        self._pending = []
        self._in_flight.clear()
        if self._stop is not None:
            raise self._stop
        for done in pending:
            done()
        # The next wait will have about as many chunks: a step's under DDP, and only a module's under FSDP2,
        # which NCCL overlaps with backward. All workers count the same, and so need not agree.
        if pending:
            self._staged = len(pending) >= self._fewest_staged
        if recurs:
            for channel in self._channels.values():
                channel.post_receives_for_next_step()

    def gather_in_shard_group(self, tensor: Tensor) -> Tensor:
        """Gather a small tensor from all processes that share this worker's sharded model, and return the
        concatenation. Collective.
        """
        if CollectiveKind.GATHER_SHARDS not in self._groups:
            return tensor
        return self._wait_for_collective(
            self._start_collective(CollectiveRequest(CollectiveKind.GATHER_SHARDS, tensor))
        )

    def close(self) -> None:
        """Stop the pipeline's background threads and destroy its process groups. Collective."""
        for thread in self._threads:
            thread.close()
        self._waiter.close()
        self._channels = {}
        while self._groups:
            destroy_group(self._groups.popitem()[1])

    @torch.no_grad()
    def _start_next_collective(
        self,
        collectives: Steps,
        previous: Callable[[], _PendingCollective | None] | None,
        last_hop: list[CollectiveRequest],
    ) -> _PendingCollective | None:
        """Advance a reduction's generator by one collective: wait for the previous one, pass its result in,
        and start the one that is yielded next. Return None when the generator ends, or when that collective
        is left in ``last_hop`` for NCCL.
        """
        try:
            flight = previous() if previous else None
            if last_hop:
                return None
            # Or each queued chunk would wait for a deadline of its own. With staged groups the first hop
            # starts anyway, since the host's other GPUs may be waiting for it in NCCL.
            if self._lost is not None and (previous or not self._staged):
                raise self._lost
            request = collectives.send(self._wait_for_collective(flight)) if flight else next(collectives)
            if self._staged and request.hop is CollectiveKind.GATHER_INSIDE and request.tensor.is_cuda:
                # A barrier over gloo, since NCCL would wait forever for a GPU that has lost its peer.
                arrived = torch.zeros(1, dtype=torch.uint8, device="cpu")
                self._wait_for_collective(self._start_collective(CollectiveRequest(request.hop, arrived)))
                last_hop.append(request)
                return None
            return self._start_collective(request)
        except StopIteration:
            return None
        except self._waiter.loss_error as error:
            self._lost = error
            raise

    @torch.no_grad()
    def _run_last_hop(
        self,
        collectives: Steps,
        wait_for_threads: Callable[[], object],
        last_hop: list[CollectiveRequest],
        device: torch.device,
    ) -> None:
        """Queue the hop that the threads have left and its stage, and make the current stream wait."""
        wait_for_threads()
        stream = get_side_stream(device, _LAST_HOP_LANE)
        if last_hop:  # unless an earlier wait has made room
            request = last_hop.pop()
            request.tensor.record_stream(stream)
            with torch.cuda.stream(stream), suppress(StopIteration):
                collectives.send(self._wait_for_collective(self._start_collective(request)))
        torch.cuda.current_stream(device).wait_stream(stream)

    def _start_collective(self, exchange: CollectiveRequest) -> _PendingCollective:
        hop, tensor, _ = exchange
        _, members = self._places[hop]
        if hop.is_gather:  # all_gather runs on a ring, and would pay the latency once for each member
            tensor = tensor.expand(members, *tensor.shape).contiguous().flatten(0, 1)
        received = tensor.new_empty(tensor.shape)
        with self._waiter.translate_errors(self._peers, -1):
            work = self._start_all_to_all(hop, received, tensor)
        if not isinstance(exchange, UncountedRequest):
            self._sent[hop] += received.nbytes // members * (members - 1)
        # The link has queued its copy of the expanded tensor on this stream.
        is_copied = self._staged and hop.is_gather and hop in self._channels
        return _PendingCollective(exchange if is_copied else exchange._replace(tensor=tensor), received, work)

    def _start_all_to_all(self, hop: CollectiveKind, received: Tensor, sent: Tensor) -> Any:
        if hop in self._channels and (self._staged or sent.is_cpu):
            return self._channels[hop].start_all_to_all(received, sent)
        if hop is CollectiveKind.GATHER_INSIDE and self._staged and sent.is_cuda:
            hop = CollectiveKind.SCATTER_INSIDE  # the host's group with NCCL, which no thread uses
        return dist.all_to_all_single(received, sent, group=self._groups[hop], async_op=True)

    def _wait_for_collective(self, pending: _PendingCollective) -> Tensor:
        self._waiter.wait([(self._peers, pending.work)], -1)
        # The tensors were allocated on the stream before, which must not reuse them yet.
        if pending.received.is_cuda:
            for tensor in (pending.received, pending.exchange.tensor, *pending.exchange.kept):
                tensor.record_stream(torch.cuda.current_stream())
        return pending.received
