"""Exchange tensors between machines through one worker of each, and average the weights inside a machine."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from hf_decentral.rounds import Round
from hf_decentral.sync.gossip.averaging.base import Exchange
from hf_decentral.sync.gossip.bucket import BucketTransfer, group_by_size
from hf_decentral.sync.gossip.stream.rule import Chunk, list_chunks
from hf_decentral.sync.gossip.stream.shared_model import view_chunk_of_weights
from hf_decentral.sync.replicas.parameters import view_with_worker_axis
from hf_decentral.sync.transport import Send, Transport
from hf_decentral.sync.transport.forwarded_ports import is_tunnelled
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.topology.base import Hosts, Topology, group_by_host

# Each kind of message has a bucket number, which keeps it apart from the others of its step.
FRAGMENT_BUCKET, _AVERAGE_BUCKET, _PROBE_BUCKET, REPLY_BUCKET, _PROBE_REPLY_BUCKET = range(5)
_AVERAGE_ELEMENTS = 1 << 22  # at once, so that a GPU needs no flat copy of the model


class MachineGroups:
    """The workers of a run by machine. A machine's first worker communicates for all of them.

    Attributes:
        owners: how many machines, counted from the first, average a part of each fragment.
        shares: each machine's part of the workers.
        topology: the round inside the machines, for which a transport must be prepared.
    """

    def __init__(self, workers: int, hosts: Hosts) -> None:
        self._groups = group_by_host(workers, hosts)
        self._machine_of = {worker: k for k, group in enumerate(self._groups) for worker in group}
        self._inside = Round.from_averaging_groups(self._groups, workers)
        self._across = Round.from_averaging_groups([[group[0] for group in self._groups]], workers)
        first_workers = (self._groups[self._machine_of[worker]][0] for worker in range(workers))
        self._from_first = Round(tuple(((first, 1.0),) for first in first_workers))
        self.owners = _count_owners(len(self._groups))
        self.shares = [len(group) / workers for group in self._groups]
        self.topology = Topology.from_rounds("machines", [self._inside])

    def __len__(self) -> int:
        return len(self._groups)

    def is_first_worker(self, worker: int) -> bool:
        """Return whether a worker is the one that communicates for its machine."""
        return self._groups[self._machine_of[worker]][0] == worker

    def list_local_machines(self, transport: Transport) -> list[int]:
        """Return the machine of each worker of this process."""
        return [self._machine_of[worker] for worker in transport.local]

    def list_local_owners(self, transport: Transport) -> list[tuple[int, int]]:
        """Return the payload row and the machine of each worker of this process that acts as an owner."""
        return [
            (row, self._machine_of[worker])
            for row, worker in enumerate(transport.local)
            if self.is_first_worker(worker) and self._machine_of[worker] < self.owners
        ]

    def send_to_owners(self, message: Tensor, sizes: Sequence[int], received: Tensor) -> Exchange:
        """Cut a message into ``sizes``, and give each machine's first worker its part of all messages."""
        ranges = [range(*ends) for ends in pairwise(accumulate(sizes, initial=0))]

        def get_range(_: int, receiver: int) -> range:
            return ranges[self._machine_of[receiver]] if self.is_first_worker(receiver) else range(0)

        yield Send(self._across, message, into=received, gathers=True, get_range=get_range)
        return received

    def send_from_owners(self, reply: Tensor, sizes: Sequence[int], received: Tensor) -> Exchange:
        """Fill each worker's row of ``received`` with the machines' replies, which have these ``sizes``."""
        return self.gather_messages(reply, received, lambda sender, _: range(sizes[self._machine_of[sender]]))

    def gather_messages(
        self, message: Tensor, received: Tensor, get_range: Callable[[int, int], range] | None = None
    ) -> Exchange:
        """Fill ``received``, ``[local workers, machines, bytes]``, with each machine's ``message``.

        A message crosses each link once. A machine's first worker forwards the messages to its other workers
        when the result is asked for.
        """
        arrived = received if self._inside.is_idle else torch.empty_like(received)
        yield Send(self._across, message, into=arrived, gathers=True, get_range=get_range)
        if arrived is not received:
            yield Send(self._from_first, arrived.flatten(1), into=received.flatten(1)[:, None], gathers=True)
        return received

    def time_exchange(self, nbytes: int, device: torch.device, transport: Transport, step: int) -> float:
        """Time the messages of one step of streamed gossip with fragments of ``nbytes``; return the seconds.

        Collective. With owners, such a step sends one fragment's first hop and another's second.
        """
        owners = max(1, self.owners)
        part = -(-nbytes // owners)
        # Noise, since ssh may compress. Not from torch's generator, whose draws belong to the script.
        noise = torch.frombuffer(bytearray(os.urandom((owners + 1) * part)), dtype=torch.uint8).to(device)
        message, reply = noise[None].split_with_sizes([owners * part, part], 1)
        if self.owners:
            sizes = [part * (machine < owners) for machine in range(len(self))]
            collected = message.new_empty((1, len(self) * part))
            received = torch.empty_like(message)
            hops = {
                _PROBE_REPLY_BUCKET: (self.send_from_owners(reply, sizes, received), received),
                _PROBE_BUCKET: (self.send_to_owners(message, sizes, collected), collected),
            }
        else:
            received = message.new_empty((1, len(self), nbytes))
            hops = {_PROBE_BUCKET: (self.gather_messages(message, received), received)}
        began = read_clock_after_device_sync(device)
        transfers = [BucketTransfer(*hop, transport, step, bucket, False) for bucket, hop in hops.items()]
        for transfer in transfers:
            transfer.result()
        return read_clock_after_device_sync(device) - began

    def average_inside(self, params: Sequence[Tensor], transport: Transport, step: int) -> None:
        """Give the workers of each machine their exact mean. Collective among them."""
        if not any(self._inside.get_in_neighbours(worker) for worker in transport.local):
            return
        shapes = [view_with_worker_axis(p, transport).shape[1:] for p in params]
        for chunks in group_by_size(list_chunks(shapes), lambda x: x.rows * x.columns, _AVERAGE_ELEMENTS):
            self._average_chunks(params, chunks, transport, step)  # which frees its flat copy before the next

    def _average_chunks(
        self, params: Sequence[Tensor], chunks: Sequence[Chunk], transport: Transport, step: int
    ) -> None:
        views = [view_chunk_of_weights(params[chunk.parameter], chunk, transport) for chunk in chunks]
        device = next((view.device for view in views if view.is_cuda), views[0].device)
        flat = torch.cat([view.flatten(1).to(device) for view in views], 1)
        mean = transport.start(Send(self._inside, flat, into=flat), step, _AVERAGE_BUCKET).result()
        parts = torch.split(mean, [chunk.rows * chunk.columns for chunk in chunks], 1)
        torch._foreach_copy_(views, [part.view(view.shape) for part, view in zip(parts, views, strict=True)])


def _count_owners(machines: int) -> int:
    """Return how many machines average a part of each fragment."""
    if machines <= 2:
        return 0  # a direct exchange takes no more bytes, and quantizes only once
    return 1 if is_tunnelled() else machines  # through ssh, all traffic passes the first machine anyway
