"""The transport between processes, over torch.distributed (gloo or NCCL)."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from itertools import count
from threading import Lock
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.errors import LaunchError, MismatchError, PeerLost, join_worker_messages
from hf_decentral.rounds import Round
from hf_decentral.sync.transport.background import BackgroundThread, is_on_gossip_stream, run_on_side_stream
from hf_decentral.sync.transport.combine import (
    HALF_DTYPES,
    WeightedSumCalculator,
    get_own_decoded_payload,
    sum_received_payloads,
    sum_without_scaling,
)
from hf_decentral.sync.transport.exchange import DeadlineWaiter, PendingExchange, UnscaledSum, Waits
from hf_decentral.sync.transport.groups import (
    TransportGroups,
    create_and_track_process_groups,
    destroy_unused_groups,
)
from hf_decentral.sync.transport.layout import ShardLayout, destroy_group
from hf_decentral.sync.transport.link import rings, tags
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.sync.transport.lost import WorkerStatusStore, summarize_distributed_error
from hf_decentral.sync.transport.messages import gather
from hf_decentral.sync.transport.wire import Send, Transport
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import ShardAssignment, find_sharded_rounds
from hf_decentral.utils.network import COMM_TIMEOUT

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

_CPU_BACKEND = "gloo"
_CONNECTING_BUCKET = -1  # so that no real bucket shares its receive buffers
_transport_numbers = count()
_Messages = Sequence[tuple[int, Tensor]]  # a worker, and the vector to send to it or receive from it


class _RoundPeers(NamedTuple):
    """This worker's peers in one gossip round: whom it receives from and sends to, and the group with which
    it takes an unweighted mean, if any.
    """

    senders: tuple[int, ...]
    receivers: tuple[int, ...]
    group: tuple[int, ...]


def get_backend(device: torch.device, group: Any = None) -> str:
    """Return the backend that sends a device's tensors, such as ``"nccl"``, or an empty string.

    A group may have one for each device type (``"cpu:gloo,cuda:nccl"``), and ``dist.get_backend()`` only
    says ``"undefined"`` where ``init_process_group()`` has chosen by itself.

    Args:
        group: the process group; None: the default one.
    """
    pairs = (pair.partition(":") for pair in dist.get_backend_config(group).split(","))
    return next((name for device_type, _, name in pairs if device_type == device.type), "")


def get_comm_device(device: torch.device) -> torch.device:
    """Return the device for small tensors in collectives of the default group: ``device`` itself under a
    backend such as NCCL, and the CPU under gloo.
    """
    return torch.device("cpu") if get_backend(device) in ("", _CPU_BACKEND) else device


def check_group_can_send_cpu_tensor(tensor: Tensor, group: Any) -> None:
    """Raise a LaunchError if a tensor is on the CPU, as under offloading, and the group lacks gloo."""
    if tensor.is_cpu and not get_backend(tensor.device, group):
        raise LaunchError(
            f"a parameter or buffer is on the CPU, and the backend is {dist.get_backend_config(group)}",
            "CPU tensors need gloo, which could not connect the workers",
            "set GLOO_SOCKET_IFNAME to the network interface on every host, or keep the model on the GPU",
        )


def compute_ring_traffic_factor(group_size: int) -> float:
    """Return the multiple of a tensor's bytes that each member of a ring All-Reduce sends."""
    return 2 * (group_size - 1) / group_size


class ProcessTransport:
    """The transport for workers that a launcher has started as separate processes.

    It has its own process groups, so that its messages cannot be confused with the user's collectives, and
    its own deadline.

    Args:
        deadline_seconds: longest wait for an exchange.
        mesh: the device mesh axis that runs across the workers; by default each process is a worker.
        groups: process groups to use instead of ``mesh``; by default new ones.
        rounds: whether to create the process group for gossip now, rather than in :meth:`prepare`.

    Attributes:
        local: a tuple with the index of this process's worker.
        sent_to: the gossip bytes sent to each worker; they add up to ``sent_bytes``.
        averaged_to: the bytes that :meth:`average_` sent to each worker; not included in ``sent_bytes``.
        name: equal on the processes that share this transport's groups, and on no others.
        uses_nccl: whether NCCL sends the GPU tensors of rounds; False until their group is connected.
        collectives: the number of gathers and averages that this process has entered.

    Raises:
        ParameterError: a mesh that does not divide the processes into workers.
    """

    def __init__(
        self,
        deadline_seconds: float = COMM_TIMEOUT,
        mesh: DeviceMesh | None = None,
        *,
        groups: TransportGroups | None = None,
        rounds: bool = True,
    ) -> None:
        timeout = timedelta(seconds=deadline_seconds)
        groups = groups or TransportGroups.open(ShardLayout.from_mesh(mesh), timeout, mesh, rounds=rounds)
        self._owned_groups: TransportGroups | None = groups
        self._layout = groups.layout
        ranks_by_worker = self._layout.ranks_by_worker
        self.workers = len(ranks_by_worker)
        self.local: tuple[int, ...] = tuple(
            worker for worker, ranks in enumerate(ranks_by_worker) if dist.get_rank() in ranks
        )
        self.shard_group = ranks_by_worker[self.local[0]]
        self._other_workers = tuple(worker for worker in range(self.workers) if worker != self.local[0])

        self._groups: dict[tuple[int, ...], Any] = {}
        self._shard_assignments: dict[str, ShardAssignment] = {}
        # prepare() caches whom this worker sends to and receives from in each round, by the round's hash.
        self._peers_by_round: dict[str, _RoundPeers] = {}
        self.uses_nccl = False
        # A Link sends point-to-point messages over gloo, so a process group with only NCCL has none.
        self._link: Link | None = None
        if groups.rounds is not None:
            self._connect_gossip_process_group(groups.rounds)

        self.name = f"{next(_transport_numbers)}.{self._layout.shard}"
        self.collectives = 0
        self._notes = WorkerStatusStore(self.local[0], self.name)
        self._waiter = DeadlineWaiter(self._notes, deadline_seconds, timed=True)
        self._weighted_sum = WeightedSumCalculator()
        self._background = BackgroundThread()
        self._receive_buffers: dict[tuple[int, int, torch.dtype], Tensor] = {}

        self._counter_lock = Lock()
        self.sent_bytes = 0.0
        self.sent_to = [0.0] * self.workers
        self.averaged_to = [0.0] * self.workers

    @property
    def waited_seconds(self) -> float:
        """Seconds that this process has waited for exchanges."""
        return self._waiter.seconds

    def find_awaited_round_and_peers(self) -> tuple[int, tuple[int, ...]]:
        """Return the round that blocks the training thread, or -1, and the workers that it waits for."""
        return self._waiter.find_awaited_round_and_peers()

    def find_blocking_wait(self) -> object:
        """Return what identifies the wait in which training stands still, or None."""
        return self._waiter.find_blocking_wait()

    def translate_errors(self) -> AbstractContextManager[None]:
        """Return a context that turns a broken connection to any worker into a :class:`PeerLost`."""
        return self._waiter.translate_errors(self._other_workers, -1)

    @property
    def _process_groups(self) -> TransportGroups:
        if self._owned_groups is None:
            raise LaunchError(
                "an exchange was asked of a transport that was released",
                "a transport is used until release() destroys its process groups",
                "decentralize a new optimizer to continue training",
            )
        return self._owned_groups

    def _connect_gossip_process_group(self, group: Any) -> None:
        self._owned_groups = replace(self._process_groups, rounds=group)
        self._groups[tuple(range(self.workers))] = group
        self._link = Link.open(group)
        self.uses_nccl = torch.cuda.is_available() and get_backend(torch.device("cuda"), group) == "nccl"
        if self.uses_nccl:
            # NCCL connects a group in its first call, which could hang if only some pairs took part.
            joined = torch.zeros(1, device=torch.device("cuda", torch.cuda.current_device()))
            dist.all_reduce(joined, group=group)

    def prepare(self, topology: Topology) -> None:
        """Create the process groups that a topology's gossip rounds need. Collective.

        Three or more workers that average among themselves get a group for an All-Reduce. Hierarchical rounds
        need none, since they send point to point.
        """
        if tuple(range(self.workers)) not in self._groups:
            self._connect_gossip_process_group(self._process_groups.new_group(range(self.workers)))
        for phase in topology.phases:
            self.prepare(phase)
        if topology.period is None:
            # This topology never repeats, so its groups cannot be created in advance. Its rounds use
            # point-to-point messages instead.
            return

        worker = self.local[0]
        sharded_rounds = find_sharded_rounds(topology)
        for fingerprint, assignments in sharded_rounds.items():
            if worker in assignments:
                self._shard_assignments[fingerprint] = assignments[worker]

        for round in topology.rounds():
            self._peers_by_round[round.fingerprint] = self._find_round_peers(round)
            for group in round.groups or ():
                is_new = len(group) > 2 and group not in self._groups
                if is_new and group[0] not in sharded_rounds.get(round.fingerprint, ()):
                    self._groups[group] = self._process_groups.new_group(group)

    def connect_neighbours(self, topology: Topology, gpu: torch.device, in_pairs: bool) -> None:
        """Send a small message in each round of a prepared topology that repeats. Collective.

        NCCL connects a pair at its first message, which takes memory that training may have filled by then.

        Args:
            in_pairs: whether the members of a group also send to each other, since no All-Reduce can sum
                their payloads.
        """
        for phase in topology.phases:
            self.connect_neighbours(phase, gpu, in_pairs)
        if topology.period is None:
            return
        sent_bytes = self.sent_bytes
        sent_to = list(self.sent_to)
        payload = torch.zeros(1, self.workers, device=gpu)
        for round in {round.fingerprint: round for round in topology.rounds()}.values():
            request = Send(round, payload)
            self.start(request, 0, _CONNECTING_BUCKET).wait_for_transfer()
            if in_pairs:
                peers = self._find_round_peers(round)
                self._start_point_to_point(request, peers, 0, _CONNECTING_BUCKET).wait_for_transfer()
        self.sent_bytes = sent_bytes
        self.sent_to = sent_to

    def _find_round_peers(self, round: Round) -> _RoundPeers:
        worker = self.local[0]
        return _RoundPeers(
            round.get_in_neighbours(worker),
            round.get_out_neighbours(worker),
            next((group for group in round.groups or () if worker in group), ()),
        )

    def start(self, request: Send, step: int, bucket: int = 0) -> PendingExchange:
        """Start sending a payload to this worker's neighbours, and return a handle to wait for."""
        round = request.round
        # Hashing a round takes time, so the lookup is skipped while the cache is empty.
        peers = self._peers_by_round.get(round.fingerprint) if self._peers_by_round else None
        if peers is None:
            peers = self._find_round_peers(round)
        if self._link is None and (peers.senders or peers.receivers):
            check_group_can_send_cpu_tensor(request.payload, self._process_groups.rounds)

        if request.gathers:
            return self._start_gather(request, peers, step, bucket)
        if not peers.senders and not peers.receivers:
            return PendingExchange(round, lambda: None, partial(get_own_decoded_payload, request))
        if self._shard_assignments and round.fingerprint in self._shard_assignments and request.codec is None:
            return self._start_hierarchical_average(
                request, self._shard_assignments[round.fingerprint], step, bucket
            )
        # An All-Reduce cannot sum payloads that a codec has encoded.
        if peers.group in self._groups and request.codec is None:
            # Our reduce-scatter replaces torch's All-Reduce where that is slower: it uses only one TCP
            # connection, and sends half precision as float32.
            is_striped = self._link is not None and self._link.is_striped
            if not is_striped and request.payload.dtype not in HALF_DTYPES:
                return self._start_all_reduce(request, peers.group, step, bucket)
            # Two workers swap whole payloads, which costs the same bytes in one message instead of two.
            if len(peers.group) != 2:
                one_host = ShardAssignment(peers.group, (), 0.0)
                return self._start_hierarchical_average(request, one_host, step, bucket)
        return self._start_point_to_point(request, peers, step, bucket)

    def _start_gather(self, request: Send, peers: _RoundPeers, step: int, bucket: int) -> PendingExchange:
        """Start point-to-point messages that arrive side by side in ``request.into``."""
        worker = self.local[0]
        payload = request.payload
        into = cast(Tensor, request.into)
        inbox = request.view_received(0, worker)
        if worker in inbox:
            inbox.pop(worker).copy_(request.view_sent(0, worker, worker))
        outbox = [(peer, request.view_sent(0, worker, peer)) for peer in peers.receivers]
        self._add_sent_bytes(sum(message.nbytes for _, message in outbox))
        waits = self._start_sends_and_receives(step, bucket, 0, list(inbox.items()), outbox)
        wait_for_messages = cache(partial(self._wait_for_work, waits, step, payload))
        return PendingExchange(request.round, wait_for_messages, lambda: into)

    def _start_all_reduce(
        self, request: Send, group: tuple[int, ...], step: int, bucket: int
    ) -> PendingExchange:
        """Start averaging a payload over a group of workers with one All-Reduce."""
        payload = request.payload
        buffer = self._get_receive_buffer(bucket, 0, payload)
        if request.copied_to is None or request.copied_to.data_ptr() != buffer.data_ptr():
            buffer.copy_(payload)
        others = tuple(worker for worker in group if worker != self.local[0])
        with self._waiter.translate_errors(others, step):
            work = dist.all_reduce(buffer, group=self._groups[group], async_op=True)
        self._add_sent_bytes(compute_ring_traffic_factor(len(group)) * buffer.nbytes)
        self._add_ring_all_reduce_bytes(self.sent_to, group, buffer)
        mean = buffer if request.into is None else request.into
        compute_result = partial(torch.mul, buffer, 1.0 / len(group), out=mean)
        wait_for_messages = cache(partial(self._wait_for_work, [(others, work)], step, payload))
        get_unscaled_sum = partial(UnscaledSum, buffer, 1.0 / len(group), is_summed_in_place=True)
        return PendingExchange(request.round, wait_for_messages, compute_result, get_unscaled_sum)

    def _start_point_to_point(
        self, request: Send, peers: _RoundPeers, step: int, bucket: int
    ) -> PendingExchange:
        """Start point-to-point messages to and from the neighbours."""
        worker = self.local[0]
        round = request.round
        payload = request.payload
        senders, receivers, _ = peers
        inbox = [self._get_receive_buffer(bucket, index, payload) for index in range(len(senders))]
        self._add_sent_bytes(len(receivers) * payload.numel() * payload.element_size())
        outbox = [(peer, payload) for peer in receivers]
        waits = self._start_sends_and_receives(
            step, bucket, 0, list(zip(senders, inbox, strict=True)), outbox
        )

        # round.rows lists the senders in the same order as the inbox, so each takes the next buffer.
        received = iter(inbox)
        terms = []
        for peer, weight in round.rows[worker]:
            tensor = payload if peer == worker else next(received)
            terms.append((tensor[0], weight))
        compute_result = partial(sum_received_payloads, request, terms, self._weighted_sum)
        wait_for_messages = cache(partial(self._wait_for_work, waits, step, payload))
        get_unscaled_sum = partial(sum_without_scaling, payload, terms, self._weighted_sum)
        return PendingExchange(round, wait_for_messages, compute_result, get_unscaled_sum)

    def _start_hierarchical_average(
        self, request: Send, shards: ShardAssignment, step: int, bucket: int
    ) -> PendingExchange:
        """Start averaging over two hosts: reduce-scatter the payload inside this host, average this worker's
        slice with the other host's, and all-gather the slices inside the host.

        Inside the host, each slice goes point to point to the worker that sums it. That sends as few bytes as
        a collective, takes one step, needs no process group, and identifies a lost worker. Half precision is
        summed in float32, and rounded once for the host and once for both hosts.
        """
        payload = request.payload
        inside = shards.inside
        local_rank = inside.index(self.local[0])
        others = [k for k in range(len(inside)) if k != local_rank]
        size = math.ceil(payload.numel() / len(inside))  # the last slices may be shorter
        own_length = min(size, max(0, payload.numel() - local_rank * size))

        # A worker sends each slice to the worker of its host that sums it. It then sends the sum of its own
        # slice to those workers, and to one on the other host.
        sum_receivers = len(inside) if shards.across else len(others)
        sent_elements = payload.numel() - own_length + sum_receivers * own_length
        self._add_sent_bytes(sent_elements * payload.element_size())

        # The slots of this host's workers finally hold the average. The last receives from the other host.
        buffer = self._get_receive_buffer(bucket, -1, payload, (len(inside) + 1) * size)[0]

        def swap(phase: int, inbox: _Messages, outbox: _Messages) -> None:
            waits = self._start_sends_and_receives(step, bucket, phase, inbox, outbox)
            self._wait_for_work(waits, step, payload)

        def run() -> None:
            flat = payload[0]
            parts = [flat[k * size : (k + 1) * size] for k in range(len(inside))]
            slots = [buffer[k * size : (k + 1) * size] for k in range(len(inside) + 1)]
            received = [slot[:own_length] for slot in slots]
            own = received[local_rank].copy_(parts[local_rank])
            swap(1, [(inside[k], received[k]) for k in others], [(inside[k], parts[k]) for k in others])
            self._weighted_sum(received[:-1], [1 / len(inside)] * len(inside), own)

            if shards.across:
                partner = shards.across[local_rank]
                swap(2, [(partner, received[-1])], [(partner, own)])
                self._weighted_sum([own, received[-1]], [1 - shards.weight, shards.weight], own)

            inbox = [(inside[k], slots[k][: len(parts[k])]) for k in others]
            swap(3, inbox, [(inside[k], own) for k in others])

        wait_for_messages = self.run_in_background(run, payload)
        average = buffer[: payload.numel()].unsqueeze(0)
        into = request.into
        return PendingExchange(
            request.round,
            wait_for_messages,
            lambda: average if into is None else into.copy_(average),
            partial(UnscaledSum, average, 1.0),
        )

    def _add_sent_bytes(self, sent: float) -> None:
        # The lock is needed because both the training thread and a background thread start exchanges.
        with self._counter_lock:
            self.sent_bytes += sent

    def _add_ring_all_reduce_bytes(
        self, byte_counts: list[float], group: Sequence[int], tensor: Tensor
    ) -> None:
        next_worker = group[(group.index(self.local[0]) + 1) % len(group)]
        with self._counter_lock:
            byte_counts[next_worker] += compute_ring_traffic_factor(len(group)) * tensor.nbytes

    def _start_sends_and_receives(
        self, step: int, bucket: int, phase: int, inbox: _Messages, outbox: _Messages
    ) -> Waits:
        """Start the point-to-point receives of ``inbox`` and then the sends of ``outbox``, both ``(worker,
        tensor)`` pairs, and return their work handles. Empty tensors are skipped.
        """
        tag = tags.compute_round_tag(step, bucket, phase)
        # The receives start first. Otherwise two peers would send one after the other, and not at once.
        calls: list[tuple[Any, Tensor, int]] = [
            (dist.irecv, tensor, peer) for peer, tensor in inbox if tensor.numel()
        ]
        calls += [(dist.isend, tensor, peer) for peer, tensor in outbox if tensor.numel()]
        peers = tuple(dict.fromkeys(peer for _, _, peer in calls))
        if not calls:
            return ()
        with self._counter_lock:
            for peer, tensor in outbox:
                self.sent_to[peer] += tensor.nbytes

        group = self._process_groups.rounds
        on_gpu = calls[0][1].is_cuda
        if on_gpu and get_backend(torch.device("cuda"), group) == _CPU_BACKEND:
            raise LaunchError(
                "the parameters are on a GPU, and the backend is gloo",
                "gloo sends only CPU tensors from one worker to another",
                "use NCCL: leave out --ddp_backend gloo, or call init_process_group('nccl')",
            )

        with self._waiter.translate_errors(peers, step):
            if self._link is None or (on_gpu and self.uses_nccl):
                ops = [dist.P2POp(call, tensor, group=group, group_peer=peer) for call, tensor, peer in calls]
                return [(peers, work) for work in dist.batch_isend_irecv(ops)]
            link_methods = {dist.irecv: self._link.receive, dist.isend: self._link.send}
            return [((peer,), link_methods[call](tensor, peer, tag)) for call, tensor, peer in calls]

    def _wait_for_work(self, waits: Waits, step: int, like: Tensor) -> None:
        if like.is_cuda:
            self._run_and_time_cuda_stream_wait(partial(self._waiter.wait, waits, step, nccl=self.uses_nccl))
        else:
            self._waiter.wait(waits, step)

    def _run_and_time_cuda_stream_wait[T](self, wait: Callable[[], T]) -> T:
        """Call ``wait``, which makes the current CUDA stream wait for communication, and count that as
        waiting time unless the current stream is gossip's own side stream.
        """
        return wait() if is_on_gossip_stream() else self._waiter.time_cuda_stream_wait(wait)

    def _get_receive_buffer(
        self, bucket: int, buffer_index: int, like: Tensor, length: int | None = None
    ) -> Tensor:
        """Return a bucket's reusable receive buffer number ``buffer_index``, allocating it on first use."""
        shape = like.shape if length is None else torch.Size((1, length))
        buffer = self._receive_buffers.get((bucket, buffer_index, like.dtype))
        if buffer is None or buffer.shape != shape or buffer.device != like.device:
            buffer = like.new_empty(shape)
            self._receive_buffers[bucket, buffer_index, like.dtype] = buffer
        return buffer

    def run_in_background[T](self, work: Callable[[], T], like: Tensor | None = None) -> Callable[[], T]:
        """Start ``work`` in the background, and return a function that waits for its result. It runs on a
        CUDA side stream if NCCL sends tensors on the device of ``like``, and otherwise on a thread.
        """
        if self.uses_nccl and (like is None or like.is_cuda):
            return partial(self._run_and_time_cuda_stream_wait, run_on_side_stream(work))
        job = self._background.submit_for(like, work)
        wait = partial(self._waiter.wait_for_background_job, job, self._other_workers)
        return (
            partial(self._run_and_time_cuda_stream_wait, wait) if like is not None and like.is_cuda else wait
        )

    def average_(self, tensor: Tensor) -> Tensor:
        """Replace a tensor by its mean over the workers, summing half precision in float32. Collective."""
        total = tensor.to(torch.float32) if tensor.dtype in HALF_DTYPES else tensor
        self.collectives += 1
        self._run_collective(rings.sum_, total)
        self._add_ring_all_reduce_bytes(self.averaged_to, range(self.workers), total)
        return tensor.copy_(total.div_(self.workers))

    def broadcast_(self, tensor: Tensor) -> Tensor:
        """Replace a tensor by worker 0's. Collective."""
        self._run_collective(rings.broadcast_, tensor)
        return tensor

    def _run_collective(self, collective: Callable[..., object], tensor: Tensor) -> None:
        group = self._process_groups.calls
        check_group_can_send_cpu_tensor(tensor, group)
        if tensor.is_cuda and self._process_groups.shared is not None:
            group = self._check_equal_sizes_and_get_script_group(tensor)
        elif tensor.is_cuda and get_backend(tensor.device, group) == _CPU_BACKEND:
            on_host = tensor.cpu()
            with self.translate_errors():
                collective(on_host, group=group)
            tensor.copy_(on_host)
            return
        with self.translate_errors():
            collective(tensor, group=group)
            # NCCL's timeout starts when a collective is queued. Waiting for each one keeps the last tensors
            # of a large model from timing out in the queue.
            if tensor.is_cuda:
                torch.cuda.current_stream(tensor.device).synchronize()

    def _check_equal_sizes_and_get_script_group(self, tensor: Tensor) -> Any:
        """Return the training script's own process group, for a blocking collective on a GPU tensor.

        The script may be using that group too. So this first checks that all workers have arrived here, with
        tensors of the same size and dtype.
        """
        local_description = f"{tensor.numel()} elements of {tensor.dtype}"
        descriptions = self.gather(local_description)
        mismatches = {
            worker: f"{description!s:.80}"
            for worker, description in enumerate(descriptions)
            if description != local_description
        }
        if mismatches:
            shown = join_worker_messages(mismatches)
            raise MismatchError(
                f"this worker averages or broadcasts {local_description}, and others do not ({shown})",
                "all workers make the same collective calls in the same order",
                "evaluate, save and average on every worker, not only on the main one",
            )
        return self._process_groups.shared

    def gather(self, value: Any) -> list[Any]:
        """Gather a Python value from all the workers; with sharded models, among the processes that hold the
        same shard. Collective.
        """
        groups = self._process_groups
        self.collectives += 1
        with self.translate_errors():
            values = [] if groups.calls is None else gather(value, groups.calls, mailbox=groups.gathers)
            # A process that holds no shard of the model takes no part in the gather above, so its worker's
            # first process passes the values on to it.
            return values if groups.relay is None else gather(values, groups.relay)[0]

    def gather_in_shard_group[T](self, value: T) -> list[T]:
        """Gather a Python value from all the processes that share this worker's sharded model. Collective
        among them.
        """
        group = self._process_groups.shards
        if group is None:
            return [value]
        with self._waiter.translate_errors(self.local, -1):
            return gather(value, group)

    def make_peer_lost_error(self, error: Exception) -> PeerLost:
        """Return an error that names the lost worker, for a failed collective of torch or the script."""
        self._notes.post_waiting_status(-1, self._other_workers)
        return self._notes.make_peer_lost_error(self._other_workers, -1, summarize_distributed_error(error))

    def shorten_deadline(self, seconds: float) -> None:
        """Make waits for other workers time out ``seconds`` from now. NCCL waits are unaffected, since they
        never block the CPU.
        """
        self._waiter.shorten_deadline(seconds)

    def abort_gossip_exchanges(self) -> None:
        """Abort all gossip exchanges over gloo, on this worker and its neighbours; blocking collectives such
        as :meth:`gather` keep working.
        Any thread may call it.
        """
        # A wait for a partly sent message does not notice a closed connection, so the deadline is set to now
        # to end such waits.
        self.shorten_deadline(0.0)
        groups = [
            group for members, group in list(self._groups.items()) if group and self.local[0] in members
        ]
        group_links = [Link.open(group, is_striped=False) for group in groups]
        for link in filter(None, [self._link, *group_links]):
            # The groups and backends are leaked on purpose: at exit, their destructors would wait for a
            # partly sent message.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object([groups, link.abort()]))

    def close(self, step: int) -> None:
        """Tell the other workers that this process ends normally after ``step`` steps."""
        self._notes.post_ended_status(step)

    def release(self) -> None:
        """Free threads, process groups and buffers permanently, once nothing is in flight. Collective."""
        groups = self._owned_groups
        self._owned_groups = None
        if groups is not None:
            self._background.close()
            self._waiter.close()
            for group in (*self._groups.values(), groups.calls, groups.shards, groups.relay):
                destroy_group(group)
            self._groups = {}
            self._receive_buffers = {}
            self._weighted_sum = WeightedSumCalculator()
            self._link = None


def open_transport(comm_timeout: float, mesh: DeviceMesh | None) -> ProcessTransport:
    """Open a torch.distributed transport, and destroy the unused process groups of earlier training runs in
    this process. Collective.

    The process group for gossip messages is created later, by the transport's ``prepare(topology)``.
    """
    transport = create_and_track_process_groups(partial(ProcessTransport, comm_timeout, mesh, rounds=False))
    destroy_unused_groups(partial(gather_from_all_processes, transport))
    return transport


def gather_from_all_processes(transport: Transport, value: Any) -> list[Any]:
    """Gather a Python value from every process, including each shard of a sharded worker. Collective."""
    return [item for worker in transport.gather(transport.gather_in_shard_group(value)) for item in worker]
