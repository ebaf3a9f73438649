"""Send an adapter's residuals while the link is idle: the first of the two messages of ``subbit-idle``.

They take the same hops as a gradient (hops.py). All are ready when a step begins, so the chunks with
equal tiles share one message and its kernels.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Sequence
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor

from hf_decentral.sync.allreduce import hops
from hf_decentral.sync.allreduce.residuals import SPIKE, Residual
from hf_decentral.sync.codecs.gradients.formats import count_hops_between_hosts
from hf_decentral.sync.codecs.gradients.narrow import NarrowQuantizer
from hf_decentral.sync.codecs.gradients.narrow_format import NarrowFormat
from hf_decentral.sync.codecs.gradients.tiles import LARGEST_ENLARGED, GradientChunk
from hf_decentral.sync.transport.collectives import CollectiveRequest, WorkerPosition


def join_residual_chunks(chunks: Iterable[GradientChunk]) -> list[GradientChunk]:
    """Return a chunk for each message of residuals. Only those of an adapter are joined."""
    joined: list[GradientChunk] = []
    for chunk in chunks:
        is_alike = bool(joined) and isinstance(chunk.format, NarrowFormat) and joined[-1].can_join(chunk)
        if is_alike and math.prod(joined[-1].shape) + math.prod(chunk.shape) <= LARGEST_ENLARGED:
            joined[-1] = joined[-1].join(chunk, joined[-1].shape[0] + chunk.shape[0])
        elif chunk.residual_bits:
            joined.append(chunk)
    return joined


def exchange_residuals(
    quantizer: NarrowQuantizer, residuals: Sequence[Residual], position: WorkerPosition, checksum: Tensor
) -> Generator[CollectiveRequest, Tensor, list[Tensor]]:
    """Yield the collectives that send some chunks' residuals, and return each chunk's gathered message.

    The residuals keep what was not sent, and an overflow shows in ``checksum``.
    """
    message = yield from hops.exchange_residual(partial(_encode, quantizer, residuals), position, checksum)
    checksum.add_(quantizer.view_scales(message).sum(dtype=torch.float32))
    counts = [residual.shape[1] for residual in residuals]
    by_shard = torch.unflatten(message, 0, (-1, sum(counts)))
    return [own.flatten(0, 1) for own in torch.split(by_shard, counts, 1)]


def _encode(
    quantizer: NarrowQuantizer, residuals: Sequence[Residual], shards: slice, received: Tensor | None = None
) -> Tensor:
    """Return the message for some shards of the residuals, plus the other hosts' ``received`` messages."""
    with ExitStack() as stack:
        values = [stack.enter_context(residual.edit(shards)) for residual in residuals]
        joined = torch.cat(values, 1) if len(values) > 1 else values[0]
        if received is not None:
            others = quantizer.decode(received.flatten(0, 1))
            joined.add_(torch.unflatten(others, 0, received.shape[:2]).sum(0))
        message = quantizer.encode_residual(joined.flatten(0, 1))
        if len(values) > 1:
            torch.split_with_sizes_copy(joined, [own.shape[1] for own in values], 1, out=values)
    return message


def list_messages(
    quantizer: NarrowQuantizer, gradients: Tensor, residuals: Tensor, position: WorkerPosition
) -> list[Tensor]:
    """Return a chunk's gathered messages by sender: first those of its gradients, then of its residuals."""
    # A residual far larger than its gradient would undo the clipping of a spike. All workers decide by the
    # same bytes.
    early = quantizer.view_scales(residuals)
    late = quantizer.view_scales(gradients)
    early.masked_fill_(early.amax(1, keepdim=True) > SPIKE * late.amax(1, keepdim=True), 0)

    senders = position.hosts if count_hops_between_hosts(position.hosts) == 1 else 1
    return [
        message.flatten(0, 1)
        for gathered in (gradients, residuals)
        for message in torch.unflatten(gathered, 0, (position.workers_per_host, senders, -1)).unbind(1)
    ]
