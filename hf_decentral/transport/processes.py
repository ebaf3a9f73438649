"""Workers in processes of their own: torch.distributed carries the rounds (gloo, NCCL)."""

from __future__ import annotations

import ctypes
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from itertools import count
from threading import Lock
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.errors import LaunchError, MismatchError, PeerLost, format_by_worker
from hf_decentral.network import COMM_TIMEOUT
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import Shards, find_sharded_rounds
from hf_decentral.transport.background import Background, on_gossip_stream, on_stream
from hf_decentral.transport.combine import HALF, Combiner
from hf_decentral.transport.exchange import Waiter, Waits, mean_from_sum, own_payload, weighted
from hf_decentral.transport.groups import Groups
from hf_decentral.transport.link_test import ring_share
from hf_decentral.transport.lost import Notes, describe_cause
from hf_decentral.transport.messages import gather
from hf_decentral.transport.parts import Parts, destroy_group
from hf_decentral.transport.sharded import Mail, average_shards, shard_length
from hf_decentral.transport.wire import Pending, Send, T, Transport

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

_HOST = "gloo"  # sends what lies in the processor's memory
# Set by torchrun (and so by `accelerate launch`) and by SLURM: the number of the launcher or node. Two of
# them on one machine are two hosts, as somebody meant who started two.
_NODE_VARIABLES = ("GROUP_RANK", "SLURM_NODEID")
_BUCKETS, _PHASES = 256, 4  # buckets and phases share the tag with the number of the step; a tag has 31 bits
_number = count()

Place = tuple[str, str]
"""The name of a machine, and the launcher's number of the node."""


def get_backend(device: torch.device, group: Any = None) -> str:
    """The library that carries the tensors of a device, such as ``"nccl"``; empty where none does.

    A group may have one for each kind of device (``"cpu:gloo,cuda:nccl"``), and ``dist.get_backend()`` only
    says ``"undefined"`` where ``init_process_group()`` has chosen by itself.

    Args:
        group: the process group; None: the default one.
    """
    pairs = (pair.partition(":") for pair in dist.get_backend_config(group).split(","))
    return next((name for kind, _, name in pairs if kind == device.type), "")


def get_comm_device(device: torch.device) -> torch.device:
    """Where a small tensor of a worker that computes on a device must lie to travel in the default group."""
    return torch.device("cpu") if get_backend(device) in ("", _HOST) else device


def locate_process() -> Place:
    """Where this process runs."""
    node = next((os.environ[name] for name in _NODE_VARIABLES if name in os.environ), "")
    return socket.gethostname(), node


def number_hosts(places: Sequence[Place]) -> tuple[int, ...]:
    """The host of each worker as a number, from where each runs.

    Workers belong to one host when both the name of the machine and the launcher's number of the node agree.
    """
    numbers: dict[Place, int] = {}
    return tuple(numbers.setdefault(place, len(numbers)) for place in places)


def find_hosts(transport: Transport) -> tuple[int, ...] | None:
    """The host of each worker as a number, or None where the workers live in one process. Collective."""
    if len(transport.local) == transport.workers:
        return None
    return number_hosts(transport.gather(transport.gather_shards(locate_process())[0]))


class Processes:
    """The transport of a run that a launcher started.

    It talks in process groups of its own, so that its messages cannot be taken for those of the user's
    collectives, and its deadline is its own too.

    Args:
        deadline_seconds: longest wait for an exchange.
        mesh: the axis along which workers stand that have several processes each; None: each has one.
        groups: the process groups to use, in the place of ``mesh``; None: new ones.
        rounds: False opens their group only when a topology is prepared, for a transport of small messages.

    Attributes:
        sent_to: the bytes of ``sent_bytes``, by the worker that received them.
        averaged_to: the same for :meth:`average_`, which ``sent_bytes`` leaves out.

    Raises:
        ParameterError: a mesh that does not divide the processes into workers.
    """

    def __init__(
        self,
        deadline_seconds: float = COMM_TIMEOUT,
        mesh: DeviceMesh | None = None,
        *,
        groups: Groups | None = None,
        rounds: bool = True,
    ) -> None:
        timeout = timedelta(seconds=deadline_seconds)
        groups = groups or Groups.open(Parts.along(mesh), timeout, mesh, rounds=rounds)
        self._given: Groups | None = groups
        self._parts = groups.parts
        same = self._parts.ranks[self._parts.part]
        self.workers = len(same)
        self.local: tuple[int, ...] = (same.index(dist.get_rank()),)
        self.shard_group = self._parts.workers[self.local[0]]
        self._groups: dict[tuple[int, ...], Any] = {}
        self._shards: dict[str, Shards] = {}
        self._nccl = torch.cuda.is_available() and get_backend(torch.device("cuda"), groups.rounds) == "nccl"
        if groups.rounds is not None:
            self._join_rounds(groups.rounds)
        self._notes = Notes(self.local[0], f"{next(_number)}.{self._parts.part}")
        self._waiter = Waiter(self._notes, deadline_seconds, timed=True)
        self._combine = Combiner()
        self._background = Background()
        self._buffers: dict[tuple[int, int, torch.dtype], Tensor] = {}
        self._counting = Lock()
        self.sent_bytes = 0.0
        self.sent_to, self.averaged_to = [0.0] * self.workers, [0.0] * self.workers

    @property
    def waited_seconds(self) -> float:
        """Seconds that this process stood still for exchanges that had not arrived."""
        return self._waiter.seconds

    @property
    def _open(self) -> Groups:
        if self._given is None:
            raise LaunchError(
                "an exchange was asked of a transport that was released",
                "a transport is used until release() destroys its process groups",
                "decentralize a new optimizer to train on",
            )
        return self._given

    def _join_rounds(self, group: Any) -> None:
        self._given = replace(self._open, rounds=group)
        self._groups[tuple(range(self.workers))] = group
        if self._nccl:
            # NCCL joins a group at its first call; were that a message between some pairs, it could hang.
            joined = torch.zeros(1, device=torch.device("cuda", torch.cuda.current_device()))
            dist.all_reduce(joined, group=group)

    def prepare(self, topology: Topology) -> None:
        """Open a process group for every average among three and more workers of a period that does not
        travel by shards. Collective."""
        if self._open.rounds is None:
            self._join_rounds(self._open.among(range(self.workers)))
        for phase in topology.phases:
            self.prepare(phase)
        if topology.period is None:
            return  # other rounds travel as messages between pairs
        shards = find_sharded_rounds(topology)
        self._shards.update({key: who[self.local[0]] for key, who in shards.items() if self.local[0] in who})
        for round in topology.rounds():
            for group in round.groups or ():
                if len(group) > 2 and group not in self._groups and group[0] not in shards.get(round.key, ()):
                    self._groups[group] = self._open.among(group)

    def start(self, request: Send, step: int, bucket: int) -> Pending:
        """See :meth:`Transport.start`."""
        me, round = self.local[0], request.round
        if not round.senders(me) and not round.receivers(me):
            return Pending(round, lambda: None, partial(own_payload, request))
        if self._shards and round.key in self._shards and request.codec is None:
            return self._by_shards(request, self._shards[round.key], step, bucket)
        group = next((g for g in round.groups or () if me in g), ())
        if group in self._groups and request.codec is None:  # codes cannot be summed on the way
            return self._average(request, group, step, bucket)
        return self._pairs(request, step, bucket)

    def _average(self, request: Send, group: tuple[int, ...], step: int, bucket: int) -> Pending:
        """One collective for a mean over three and more workers, in float32 where rounding would show."""
        payload = request.payload
        dtype = torch.float32 if payload.dtype in HALF else payload.dtype
        buffer = self._buffer(bucket, 0, payload, dtype).copy_(payload)
        others = tuple(j for j in group if j != self.local[0])
        with self._waiter.translate_errors(others, step):
            work = dist.all_reduce(buffer, group=self._groups[group], async_op=True)
        self._count(2 * (len(group) - 1) / len(group) * buffer.numel() * buffer.element_size())
        self._count_ring(self.sent_to, group, buffer)
        answer = partial(mean_from_sum, request, buffer, len(group))
        return Pending(request.round, cache(partial(self._wait, [(others, work)], step, payload)), answer)

    def _pairs(self, request: Send, step: int, bucket: int) -> Pending:
        """Messages to and from single workers. Every receive is posted before the sends: posted after
        them, the two directions of a link take turns instead of running at once."""
        me, round, payload = self.local[0], request.round, request.payload
        senders, receivers = round.senders(me), round.receivers(me)
        inbox = [self._buffer(bucket, k, payload, payload.dtype) for k in range(len(senders))]
        self._count(len(receivers) * payload.numel() * payload.element_size())
        outbox = [(j, payload) for j in receivers]
        waits = self._post(step, bucket, 0, list(zip(senders, inbox, strict=True)), outbox)
        received = iter(inbox)
        terms = [  # in the order of their senders
            ((payload if j == me else next(received))[0], weight) for j, weight in round.rows[me]
        ]
        answer = partial(weighted, request, terms, self._combine)
        return Pending(round, cache(partial(self._wait, waits, step, payload)), answer)

    def _by_shards(self, request: Send, shards: Shards, step: int, bucket: int) -> Pending:
        """An average over two hosts of which this worker sends the other host only its shard."""
        payload, count = request.payload, len(shards.inside)
        size, place = shard_length(payload.numel(), count), shards.inside.index(self.local[0])
        mine = min(size, max(0, payload.numel() - place * size))
        sent = payload.numel() - mine + (count - 1 + bool(shards.across)) * mine
        self._count(sent * payload.element_size())
        space = self._buffer(bucket, -1, payload, payload.dtype, (count + 1) * size)[0]

        def swap(phase: int, inbox: Mail, outbox: Mail) -> None:
            self._wait(self._post(step, bucket, phase, inbox, outbox), step, payload)

        work = partial(average_shards, payload[0], shards, place, space, swap, self._combine)
        arrive = self.run_in_background(work, payload)
        average = space[: payload.numel()].unsqueeze(0)
        into = request.into
        return Pending(request.round, arrive, lambda: average if into is None else into.copy_(average))

    def _count(self, sent: float) -> None:
        with self._counting:  # two threads begin exchanges
            self.sent_bytes += sent

    def _count_ring(self, counts: list[float], group: Sequence[int], tensor: Tensor) -> None:
        following = group[(group.index(self.local[0]) + 1) % len(group)]
        with self._counting:
            counts[following] += ring_share(len(group)) * tensor.nbytes

    def _post(self, step: int, bucket: int, phase: int, inbox: Mail, outbox: Mail) -> Waits:
        """Receives, then sends; vectors of no element, which both sides know to be such, do not travel."""
        tag = step % (2**31 // (_BUCKETS * _PHASES)) * (_BUCKETS * _PHASES) + bucket * _PHASES + phase
        calls: list[tuple[Any, Tensor, int]] = [(dist.irecv, box, j) for j, box in inbox if box.numel()]
        calls += [(dist.isend, box, j) for j, box in outbox if box.numel()]
        peers = tuple(dict.fromkeys(j for _, _, j in calls))
        if not calls:
            return ()
        with self._counting:
            for j, box in outbox:
                self.sent_to[j] += box.nbytes
        group, on_gpu = self._open.rounds, calls[0][1].is_cuda
        if on_gpu and get_backend(torch.device("cuda"), group) == _HOST:
            raise LaunchError(
                "the parameters are on a GPU, and the backend is gloo",
                "gloo sends only CPU tensors from one worker to another",
                "use NCCL: leave out --ddp_backend gloo, or call init_process_group('nccl')",
            )
        with self._waiter.translate_errors(peers, step):
            if on_gpu and self._nccl:
                ops = [dist.P2POp(call, box, group=group, group_peer=j) for call, box, j in calls]
                return [(peers, work) for work in dist.batch_isend_irecv(ops)]
            return [((j,), call(box, None, group, tag, j)) for call, box, j in calls]

    def _wait(self, waits: Waits, step: int, like: Tensor) -> None:
        if self._nccl and like.is_cuda:
            self._join_stream(partial(self._waiter.wait, waits, step, nccl=True))
        else:
            self._waiter.wait(waits, step)

    def _join_stream(self, wait: Callable[[], T]) -> T:
        """Only the computing's waits are counted, not the side stream's."""
        return wait() if on_gossip_stream() else self._waiter.join_stream(wait)

    def _buffer(
        self, bucket: int, k: int, like: Tensor, dtype: torch.dtype, length: int | None = None
    ) -> Tensor:
        """The ``k``-th receive buffer of a bucket, made when it is first needed."""
        shape = like.shape if length is None else torch.Size((1, length))
        buffer = self._buffers.get((bucket, k, dtype))
        if buffer is None or buffer.shape != shape or buffer.device != like.device:
            buffer = like.new_empty(shape, dtype=dtype)
            self._buffers[bucket, k, dtype] = buffer
        return buffer

    def run_in_background(self, work: Callable[[], T], like: Tensor | None = None) -> Callable[[], T]:
        """Start work on a side stream if NCCL sends tensors ``like`` this, and otherwise on a thread."""
        if self._nccl and (like is None or like.is_cuda):
            return partial(self._join_stream, on_stream(work))
        return partial(self._waiter.join, self._background.begin(work), self._others())

    def average_(self, tensor: Tensor) -> Tensor:
        """See :meth:`Transport.average_`; half precision is summed in float32."""
        total = tensor.to(torch.float32) if tensor.dtype in HALF else tensor
        self._call(dist.all_reduce, total)
        self._count_ring(self.averaged_to, range(self.workers), total)
        return tensor.copy_(total.div_(self.workers))

    def broadcast_(self, tensor: Tensor) -> Tensor:
        """See :meth:`Transport.broadcast_`."""
        self._call(partial(dist.broadcast, group_src=0), tensor)
        return tensor

    def _call(self, collective: Callable[..., object], tensor: Tensor) -> None:
        group = self._open.calls
        if tensor.is_cpu and not get_backend(tensor.device, group):
            raise LaunchError(
                f"a parameter or buffer is on the CPU, and the backend is {dist.get_backend_config(group)}",
                "CPU tensors need gloo, which could not connect the workers",
                "set GLOO_SOCKET_IFNAME to the network interface on every host, or keep the model on the GPU",
            )
        if tensor.is_cuda and self._open.shared is not None:
            group = self._borrow_group(tensor)
        with self._waiter.translate_errors(self._others(), -1):
            collective(tensor, group=group)
            if tensor.is_cuda:  # NCCL's deadline counts from queueing, so a whole model must not queue up
                torch.cuda.current_stream(tensor.device).synchronize()

    def _borrow_group(self, tensor: Tensor) -> Any:
        """Return the script's group once all workers are here, so that none is in a collective of its own."""
        own = f"{tensor.numel()} numbers of {tensor.dtype}"
        if others := {worker: sent for worker, sent in enumerate(self.gather(own)) if sent != own}:
            shown = format_by_worker({worker: f"{sent!s:.80}" for worker, sent in others.items()})
            raise MismatchError(
                f"this worker averages or broadcasts {own}, and others do not ({shown})",
                "all workers make the same collective calls in the same order",
                "evaluate, save and average on every worker, not only on the main one",
            )
        return self._open.shared

    def gather(self, value: Any) -> list[Any]:
        """See :meth:`Transport.gather`."""
        group = self._open.calls
        with self._waiter.translate_errors(self._others(), -1):
            return gather(value, group)

    def gather_shards(self, value: T) -> list[T]:
        """See :meth:`Transport.gather_shards`."""
        if (group := self._open.inside) is None:
            return [value]
        with self._waiter.translate_errors(self.local, -1):
            return gather(value, group)

    def explain(self, error: Exception) -> PeerLost:
        """Who was lost, where a collective that is not of this package failed."""
        self._notes.waits(-1, self._others())
        return self._notes.explain(self._others(), -1, describe_cause(error))

    def shorten_deadline(self, seconds: float) -> None:
        """See :meth:`Transport.shorten_deadline`. NCCL never makes the host wait."""
        self._waiter.shorten_deadline(seconds)

    def interrupt(self) -> None:
        """Make all exchanges over gloo fail, here and at the neighbours; collective calls keep working.

        Any thread may call it. gloo cannot cancel, but it closes a group's connections when a wait times out.
        """
        self.shorten_deadline(0.0)  # a wait for a message that is half sent does not notice the closing
        for members, group in list(self._groups.items()):
            if self.local[0] in members:
                # Never free it: at exit its destructor would wait for such a message.
                ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))
                other = (members.index(self.local[0]) + 1) % len(members)
                with suppress(RuntimeError):
                    dist.irecv(torch.zeros(1), None, group, 2**31 - 1, other).wait(timedelta(milliseconds=1))  # type: ignore[union-attr]

    def close(self, step: int) -> None:
        """See :meth:`Transport.close`."""
        self._notes.ended(step)

    def release(self) -> None:
        """See :meth:`Transport.release`."""
        groups, self._given = self._given, None
        if groups is not None:
            self._background.close()
            self._waiter.close()
            for group in (*self._groups.values(), groups.calls, groups.inside):
                destroy_group(group)
            self._groups, self._buffers, self._combine = {}, {}, Combiner()

    def _others(self) -> tuple[int, ...]:
        return tuple(j for j in range(self.workers) if j != self.local[0])
