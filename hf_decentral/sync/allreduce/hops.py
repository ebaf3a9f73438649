"""The collectives that a message of the quantized All-Reduce takes, be it a gradient's or a residual's::

    hop             between          sends                          the receiver then
    SCATTER_INSIDE  a host's workers float32, a slice to each       sums its slice exactly
    SCATTER         hosts            quantized shard k to host k    adds them to its own shard, quantizes
    GATHER          hosts            the quantized sum, to all      has its slice of the chunk
    GATHER_INSIDE   a host's workers that slice, still quantized    decodes the mean into the gradients

The two inner hops are skipped if each host has one worker.

Two hosts skip SCATTER: each sends its whole quantized chunk in GATHER, and both decode the mean of the two
messages. That takes the same bytes, but one latency instead of two, and a gradient is quantized only once.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

import torch
from torch import Tensor

from hf_decentral.sync.allreduce.residuals import OTHER_SHARDS, OWN_SHARD, order_by_receiver, remove_own_shard
from hf_decentral.sync.codecs.gradients.formats import count_hops_between_hosts
from hf_decentral.sync.transport.collectives import CollectiveKind, CollectiveRequest, WorkerPosition

Hops = Generator[CollectiveRequest, Tensor, Tensor]


def sum_inside_host(tiles: Tensor, position: WorkerPosition) -> Hops:
    """Yield the first hop, and return this worker's slice of its host's sum."""
    inside = position.workers_per_host
    if inside == 1:
        return tiles
    return sum_over_senders((yield CollectiveRequest(CollectiveKind.SCATTER_INSIDE, tiles)), inside)


def exchange(held: list[Tensor], encode_sum: Callable[..., Tensor], position: WorkerPosition) -> Hops:
    """Yield the hops after :func:`sum_inside_host`, and return the gathered messages.

    Args:
        held: this worker's message, followed by any tensors that wait for the result of SCATTER. The list is
            emptied, so that a GPU frees the message once a runner has copied it to the CPU.
        encode_sum: maps that result and those tensors to the message with this host's shard of the sum.
    """
    if count_hops_between_hosts(position.hosts) > 1:
        received = yield CollectiveRequest(CollectiveKind.SCATTER, held.pop(0), tuple(held))
        held[:] = [encode_sum(received, *held)]
        del received
    message = yield CollectiveRequest(CollectiveKind.GATHER, held.pop())
    if position.workers_per_host > 1:
        message = yield CollectiveRequest(CollectiveKind.GATHER_INSIDE, message)
    return message


def exchange_residual(encode: Callable[..., Tensor], position: WorkerPosition, like: Tensor) -> Hops:
    """Yield all hops of a message that holds residuals alone, and return the gathered messages.

    Args:
        encode: returns the message for a slice of the shards. With ``OWN_SHARD``, it also gets the other
            hosts' messages ``[hosts - 1, tiles, bytes]``, which it must add.
        like: has the residuals' device and dtype.
    """

    def encode_sum(received: Tensor) -> Tensor:
        return encode(OWN_SHARD, remove_own_shard(received, position))

    if position.workers_per_host > 1:  # nothing to sum, but all chunks in flight must take the same hops
        yield CollectiveRequest(CollectiveKind.SCATTER_INSIDE, like.new_zeros(position.workers_per_host))
    if count_hops_between_hosts(position.hosts) == 1:
        held = [encode(slice(None))]
    else:
        held = [order_by_receiver(encode(OTHER_SHARDS), position)]
    return (yield from exchange(held, encode_sum, position))


def sum_over_senders(received: Tensor, senders: int) -> Tensor:
    """Return the sum of the equally long parts of a scatter's result."""
    return torch.unflatten(received, 0, (senders, -1)).sum(0)
