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
from hf_decentral.sync.allreduce.residuals import Residual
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
    """Yield the collectives that send some chunks' residuals, and return each chunk's gathered message,
    as a view ``[senders, tiles, bytes]``.

    The residuals keep what was not sent, and an overflow shows in ``checksum``.
    """
    # Two hosts send all shards to one receiver. Each chunk's tiles then stay adjacent, which saves a copy.
    hosts = position.hosts
    shards_per_message = hosts if count_hops_between_hosts(hosts) == 1 else 1
    counts = [shards_per_message * residual.shape[1] for residual in residuals]
    encode = partial(_encode, quantizer, residuals, counts)
    message = yield from hops.exchange_residual(encode, position, checksum)
    checksum.add_(quantizer.view_scales(message).sum(dtype=torch.float32))
    by_sender = torch.unflatten(message, 0, (-1, sum(counts)))
    return list(torch.split(by_sender, counts, 1))


def _encode(
    quantizer: NarrowQuantizer,
    residuals: Sequence[Residual],
    counts: list[int],
    shards: slice,
    received: Tensor | None = None,
) -> Tensor:
    """Return the message for some shards of the residuals, plus the other hosts' ``received`` messages.

    Args:
        counts: each residual's tiles in the message for one receiver.
    """
    with ExitStack() as stack:
        edited = [stack.enter_context(residual.edit(shards)) for residual in residuals]
        values = [own.view(-1, count, *own.shape[2:]) for own, count in zip(edited, counts, strict=True)]
        joined = torch.cat(values, 1) if len(values) > 1 else values[0]
        if received is not None:
            others = quantizer.decode(received.flatten(0, 1))
            joined.add_(torch.unflatten(others, 0, received.shape[:2]).sum(0))
        message = quantizer.encode_residual(joined.flatten(0, 1))
        if len(values) > 1:
            torch.split_with_sizes_copy(joined, counts, 1, out=values)
    return message
