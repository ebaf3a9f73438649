"""Average over two hosts, with each worker sending only its shard; see
:mod:`hf_decentral.topology.shards`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

from hf_decentral.sync.transport.combine import WeightedSumCalculator
from hf_decentral.topology.shards import ShardAssignment

Messages = Sequence[tuple[int, Tensor]]
"""Pairs of a worker and the vector to send to it or receive from it."""

Swap = Callable[[int, Messages, Messages], None]
"""``swap(phase, inbox, outbox)`` receives and sends messages, and returns when all are complete."""


def compute_shard_length(elements: int, workers: int) -> int:
    """Return the length of each slice when a vector of ``elements`` is split among ``workers``; the last
    slices may be shorter.
    """
    return -(-elements // workers)


def run_sharded_two_host_average(
    payload: Tensor,
    shards: ShardAssignment,
    local_rank: int,
    buffer: Tensor,
    send_and_receive: Swap,
    combine: WeightedSumCalculator,
) -> None:
    """Average a vector over the workers of two hosts: reduce-scatter it inside this host, average this
    worker's shard with the other host's, and all-gather the shards inside the host.

    Inside the host, each shard goes point to point to the worker that sums it. That sends as few bytes as a
    collective, takes one step, needs no process group, and identifies a lost worker. Half precision is summed
    in float32, and rounded once for the host and once for both hosts.

    Args:
        payload: the flat vector to average; only read.
        local_rank: this worker's index in its host.
        buffer: scratch space for ``m + 1`` shards, where ``m`` is the number of workers per host. The first
            ``m`` receive from this host's workers and finally hold the average; the last receives from the
            other host.
    """
    inside = shards.inside
    size = compute_shard_length(len(payload), len(inside))
    parts = [payload[k * size : (k + 1) * size] for k in range(len(inside))]
    slots = [buffer[k * size : (k + 1) * size] for k in range(len(inside) + 1)]
    mine = parts[local_rank]
    others = [k for k in range(len(inside)) if k != local_rank]

    received = [slot[: len(mine)] for slot in slots]
    own = received[local_rank].copy_(mine)
    send_and_receive(1, [(inside[k], received[k]) for k in others], [(inside[k], parts[k]) for k in others])
    combine(received[:-1], [1 / len(inside)] * len(inside), own)
    if shards.across:
        partner = shards.across[local_rank]
        weight = shards.weight
        send_and_receive(2, [(partner, received[-1])], [(partner, own)])
        combine([own, received[-1]], [1 - weight, weight], own)
    send_and_receive(
        3, [(inside[k], slots[k][: len(parts[k])]) for k in others], [(inside[k], own) for k in others]
    )
