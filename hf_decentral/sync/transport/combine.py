"""Compute the weighted sum of a worker's parameters and those that it has received.

Terms are summed in the order of their senders, so that a run inside one process and a run on several agree
bitwise wherever workers exchange in pairs (a mean over three or more is one collective, with its own order).
Products and sums are rounded separately: a kernel's use of fused multiply-add may depend on an element's
position.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hf_decentral.sync.transport.exchange import UnscaledSum
from hf_decentral.sync.transport.wire import Send

if TYPE_CHECKING:
    from hf_decentral.sync.codecs.base import Codec

HALF_DTYPES = (torch.float16, torch.bfloat16)
_CHUNK = 1 << 18  # elements; two float32 chunks of this size stay in a processor's second-level cache


class WeightedSumCalculator:
    """Computes weighted sums of equally long vectors; on a CPU it allocates only in the first call."""

    def __init__(self) -> None:
        # Each thread has its own scratch tensors, since two threads may compute sums at the same time.
        self._scratch: dict[tuple[int, torch.device], tuple[Tensor, Tensor]] = {}

    def __call__(self, terms: Sequence[Tensor], weights: Sequence[float], out: Tensor) -> Tensor:
        """Write ``sum_k weights[k] * terms[k]`` to ``out``.

        Args:
            terms: flat vectors in ascending order of their senders. Those that are not ``out`` serve as
                scratch space, and are overwritten.
            out: the result vector, of the same length; it may be one of ``terms``.
        """
        if out.dtype in HALF_DTYPES:
            return (self._sum_in_float32_chunks if out.is_cpu else self._sum_in_float32)(terms, weights, out)
        if out.device.type != "cpu" or out.numel() <= _CHUNK:
            return _sum_weighted(terms, weights, out)
        # Chunks keep the sum in the cache for the product: a quarter less time than two whole passes
        # (a lerp takes a third less, but rounds differently on the two sides of a pair).
        whole = next((k for k, term in enumerate(terms) if term is out), None)
        for spans in zip(*(torch.split(vector, _CHUNK) for vector in (*terms, out)), strict=True):
            _sum_weighted(spans[:-1], weights, spans[-1] if whole is None else spans[whole])
        return out

    def _sum_in_float32_chunks(
        self, terms: Sequence[Tensor], weights: Sequence[float], out: Tensor
    ) -> Tensor:
        # In bfloat16 x + x + x is rounded, so three equal workers would drift away from their own value.
        key = (threading.get_ident(), out.device)
        if key not in self._scratch:
            pair = torch.empty(2, _CHUNK, dtype=torch.float32, device=out.device)
            self._scratch[key] = (pair[0], pair[1])
        total, term32 = self._scratch[key]
        for begin in range(0, out.numel(), _CHUNK):
            span = slice(begin, min(begin + _CHUNK, out.numel()))
            size = span.stop - span.start
            for k, (term, weight) in enumerate(zip(terms, weights, strict=True)):
                target = term32 if k else total
                target[:size].copy_(term[span]).mul_(weight)
                if k:
                    total[:size].add_(term32[:size])
            out[span].copy_(total[:size])
        return out

    @staticmethod
    def _sum_in_float32(terms: Sequence[Tensor], weights: Sequence[float], out: Tensor) -> Tensor:
        """Write the weighted sum of half-precision ``terms`` to ``out``, accumulating in float32. One
        accelerator kernel adds each whole term, so that all elements are rounded the same way.
        """
        total = _get_zero_tensor(out.device)
        for k, (term, weight) in enumerate(zip(terms[:-1], weights, strict=False)):
            total = torch.add(total, term, alpha=weight, out=total if k else None)
        return torch.add(total, terms[-1], alpha=weights[-1], out=out)


@cache
def _get_zero_tensor(device: torch.device) -> Tensor:
    return torch.zeros(1, dtype=torch.float32, device="cpu").to(device)  # blocks, so any stream may read it


def _sum_weighted(terms: Sequence[Tensor], weights: Sequence[float], out: Tensor) -> Tensor:
    if len(set(weights)) == 1:
        return _sum_in_order(terms, out).mul_(weights[0])
    for term, weight in zip(terms, weights, strict=True):
        term.mul_(weight)
    return _sum_in_order(terms, out)


def sum_decoded_messages(
    messages: Sequence[Tensor], weights: Sequence[float], codec: Codec, out: Tensor
) -> Tensor:
    """Decode compressed messages, and write their weighted sum to the flat tensor ``out``."""
    out.zero_()
    for message, weight in zip(messages, weights, strict=True):
        codec.add_(out, message, weight)
    return out


def _sum_in_order(terms: Sequence[Tensor], out: Tensor) -> Tensor:
    """Add up ``terms`` from first to last, and write the sum to ``out``. ``out`` may be any of the terms
    without changing the rounding.
    """
    out_index = next((k for k, term in enumerate(terms) if term is out), None)
    if out_index is None:
        out.copy_(terms[0])
        out_index = 0
    elif out_index:
        for term in terms[1:out_index]:
            terms[0].add_(term)
        out.add_(terms[0])
    for term in terms[out_index + 1 :]:
        out.add_(term)
    return out


def get_own_decoded_payload(request: Send) -> Tensor:
    """Return the result of a :class:`Send` for a worker without neighbours in this round: its own payload,
    decoded if it was compressed.
    """
    payload = request.payload
    into = request.into
    codec = request.codec
    if codec is not None and into is not None:
        sum_decoded_messages([payload[0]], [1.0], codec.against(payload[0], 0), into[0])
        return into
    return payload if into is None or into is payload else into.copy_(payload)


def sum_without_scaling(
    payload: Tensor, terms: Sequence[tuple[Tensor, float]], combine: WeightedSumCalculator
) -> UnscaledSum | None:
    """Return the weighted sum of ``terms`` in parts, and leave the payload among them as it is.
    Return None if their weights differ.
    """
    vectors = [vector for vector, _ in terms]
    weights = [weight for _, weight in terms]
    received = [vector for vector in vectors if vector.data_ptr() != payload.data_ptr()]
    if not received or len(set(weights)) > 1:
        return None
    if len(vectors) == 2 and len(received) == 1 and payload.dtype not in HALF_DTYPES:
        return UnscaledSum(received[0], weights[0], adds_payload=True)
    return UnscaledSum(combine(vectors, weights, received[0]), 1.0)


def sum_received_payloads(
    request: Send, terms: Sequence[tuple[Tensor, float]], combine: WeightedSumCalculator
) -> Tensor:
    """Return the result of a :class:`Send`: the weighted sum of ``terms``, the ``(vector, weight)`` pairs of
    this worker and its neighbours.
    """
    payload = request.payload
    into = request.into
    codec = request.codec
    vectors = [vector for vector, _ in terms]
    weights = [weight for _, weight in terms]
    if codec is not None and into is not None:
        sum_decoded_messages(vectors, weights, codec.against(payload[0], 0), into[0])
        return into
    if into is payload:
        local_vector = next((v for v in vectors if v.data_ptr() == payload.data_ptr()), payload[0])
        combine(vectors, weights, local_vector)
        return payload
    # The payload must survive: its part of the sum is taken from a copy.
    copies = [v.clone() if v.data_ptr() == payload.data_ptr() else v for v in vectors]
    out = torch.empty_like(payload) if into is None else into
    combine(copies, weights, out[0])
    return out
