"""Encode and apply a whole fragment in a few Triton kernels, where its device and tensors allow that.

They decode the bits of their twins in plain torch, so workers with and without Triton hold the same shared
model. They may encode differently.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache, partial
from itertools import accumulate
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hf_decentral.sync.gossip.stream.rule import Chunk, Fragment, split_message
from hf_decentral.utils.kernel_check import has_triton, passes_check

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.stream.kernels import Batch

failures: dict[torch.device, str] = {}
FALLBACK = "Streamed gossip runs without Triton"
_DTYPES = torch.float32, torch.bfloat16, torch.float16
_MOST_ELEMENTS = 1 << 30  # of a chunk, whose offsets have 32 bits
# The limits of a batch. Those of memory count the largest chunk that the model allows.
_MOST_CHUNKS = 512  # a larger table would make the host wait for its copy
_STAGED_CHUNKS = 4  # of temporary copies: about what the twin needs for one chunk
_FACTOR_CHUNKS = 10  # of the longer factors, once they are padded to one shape


class FusedFragment:
    """A fragment with its tensors.

    Args:
        weights: each chunk's rows of one worker's weights, on ``device``; None for an owner's arithmetic.
        values: its rows of the shared model or of the owner's residuals, there or in the host's memory.
        chunk_elements: the size of the largest chunk that the model allows.
    """

    def __init__(
        self,
        fragment: Fragment,
        weights: Sequence[Tensor] | None,
        values: Sequence[Tensor],
        device: torch.device,
        chunk_elements: int,
    ) -> None:
        self._fragment = fragment
        self._weights = weights or ()
        self._values = values
        self._device = device
        self._chunk_elements = chunk_elements
        self._starts = list(accumulate((chunk.payload_bytes for chunk in fragment), initial=0))

    def encode(self) -> Tensor:
        """Return the message for the weights minus the values."""
        message = torch.empty(self._starts[-1], dtype=torch.uint8, device=self._device)
        for places in self._plan_batches():
            values = self._fetch_values(places)
            self._make_batch(places, [self._weights[k] for k in places], values).encode(message)
            del values  # before the next batch needs the memory
        return message

    def apply(
        self, own: Tensor, other: Tensor, shares: Sequence[float] | None, edited: Tensor, progress: Tensor
    ) -> None:
        """Add the mean of two messages to the values, and the mean minus ``own`` to the weights.

        Args:
            shares: those of the two messages in the mean; None if ``other`` is the mean.
            edited: whether each parameter keeps its zeros.
            progress: grows by the mean's squared norm.
        """
        for places in self._plan_batches():
            values = self._fetch_values(places)
            batch = self._make_batch(places, [self._weights[k] for k in places], values)
            progress += batch.apply(own, other, shares, edited)
            self._store_values(places, values)
        torch.autograd.graph.increment_version(self._weights)  # as torch's own addition would

    def encode_reply(self, messages: Tensor, factors: Tensor, feedback: float) -> Tensor:
        """Return the message for the sum of ``messages`` and ``feedback`` times the residuals.

        ``factors`` has those of each message's payloads, ``[machines, chunks]``.
        """
        reply = torch.empty(self._starts[-1], dtype=torch.uint8, device=self._device)
        for places in self._plan_batches(needs_copies=True):
            values = self._fetch_values(places)
            pairs = zip(places, values, strict=True)
            sums = [torch.empty_like(x) if x is self._values[k] else x for k, x in pairs]
            self._make_batch(places, sums, values).add_messages(messages, factors, feedback, None)
            self._make_batch(places, sums, None).encode(reply)
            del values, pairs, sums
        return reply

    def update_residuals(self, messages: Tensor, factors: Tensor, reply: Tensor) -> None:
        """Add the ``messages`` of :meth:`encode_reply` to the residuals, and subtract the ``reply``."""
        for places in self._plan_batches():
            values = self._fetch_values(places)
            self._make_batch(places, values, values).add_messages(messages, factors, 1.0, reply)
            self._store_values(places, values)

    def _plan_batches(self, needs_copies: bool = False) -> Iterator[list[int]]:
        """Yield the indices of chunks that one launch can take."""
        kinds = defaultdict(list)
        for k, chunk in enumerate(self._fragment):
            kinds[(self._weights or self._values)[k].dtype, chunk.rank > 0].append(k)
        for places in kinds.values():
            batch: list[int] = []
            staged = rank = side = 0
            for k in places:
                chunk = self._fragment[k]
                is_copied = needs_copies or self._values[k].device != self._device
                size = chunk.rows * chunk.columns if is_copied else 0
                staged += size
                rank = max(rank, chunk.rank)
                side = max(side, chunk.rows, chunk.columns)
                padded = (len(batch) + 1) * rank * side
                needed = max(staged / _STAGED_CHUNKS, padded / _FACTOR_CHUNKS)
                if batch and (needed > self._chunk_elements or len(batch) == _MOST_CHUNKS):
                    yield batch
                    batch = []
                    staged = size
                    rank = chunk.rank
                    side = max(chunk.rows, chunk.columns)
                batch.append(k)
            yield batch

    def _make_batch(self, places: list[int], weights: list[Tensor], values: list[Tensor] | None) -> Batch:
        from hf_decentral.sync.gossip.stream.kernels import Batch

        chunks = [self._fragment[k] for k in places]
        return Batch(chunks, [(k, self._starts[k]) for k in places], weights, values)

    def _fetch_values(self, places: list[int]) -> list[Tensor]:
        return [self._values[k].to(self._device, non_blocking=True) for k in places]

    def _store_values(self, places: list[int], values: list[Tensor]) -> None:
        """Write back the copies among these results of :meth:`_fetch_values`, and free them."""
        for k, x in zip(places, values, strict=True):
            if x is not self._values[k]:
                self._values[k].copy_(x, non_blocking=True)
        values.clear()


def fuse(
    fragment: Fragment,
    weights: Sequence[Tensor] | None,
    values: Sequence[Tensor],
    device: torch.device,
    chunk_elements: int,
) -> FusedFragment | None:
    """Return a :class:`FusedFragment` whose kernels are checked, or None where the twin must run."""
    if not can_read(weights or (), device):
        return None
    for chunk, x, z in zip(fragment, weights or values, values, strict=True):
        # A kernel checks no address, so a tensor that does not fit is left to torch and its errors.
        has_size = x.numel() == z.numel() == chunk.rows * chunk.columns < _MOST_ELEMENTS
        if not (has_size and z.dtype == torch.float32 and z.is_contiguous()):
            return None
        if not _passes_check(device, x.dtype, chunk.rank > 0, weights is None):
            return None
    return FusedFragment(fragment, weights, values, device, chunk_elements)


def can_read(tensors: Sequence[Tensor], device: torch.device) -> bool:
    """Return whether Triton's kernels can read these tensors on a device."""
    return has_triton(device) and all(
        type(x) in (Tensor, torch.nn.Parameter)
        and x.device == device
        and x.dtype in _DTYPES
        and x.is_contiguous()
        for x in tensors
    )


@cache
def _passes_check(device: torch.device, dtype: torch.dtype, has_factors: bool, is_owner: bool) -> bool:
    return passes_check(
        partial(_matches_twin, device, dtype, has_factors, is_owner), device, failures, FALLBACK
    )


def _matches_twin(device: torch.device, dtype: torch.dtype, has_factors: bool, is_owner: bool) -> bool:
    """Send a tall matrix, and a wide one whose rows are aligned. Return whether the error is about as small
    as the twin's, and the messages decode to the twin's bits.
    """
    fragment = [Chunk(0, 0, 67, 45, 9 * has_factors), Chunk(0, 0, 37, 80, 5 * has_factors)]
    generator = torch.Generator(device).manual_seed(0)
    draw = partial(torch.randn, generator=generator, dtype=torch.float32, device=device)
    weights = [(draw(chunk.rows, 3) @ draw(3, chunk.columns)).to(dtype) for chunk in fragment]
    values = [0.1 * draw(x.shape) for x in weights]

    def encode(matrices: Sequence[Tensor]) -> Tensor:
        return torch.cat(
            [chunk.encode(x.float()[None])[0] for chunk, x in zip(fragment, matrices, strict=True)]
        )

    def decode(message: Tensor) -> Tensor:
        payloads = zip(fragment, split_message(fragment, message), strict=True)
        return join([chunk.decode(payload, torch.float32) for chunk, payload in payloads])

    def join(matrices: Sequence[Tensor]) -> Tensor:
        return torch.cat([x.flatten() for x in matrices])

    x = join(weights)
    z = join(values)
    other = encode(weights)
    fused = FusedFragment(fragment, None if is_owner else weights, values, device, len(x))
    if is_owner:
        factors = z.new_full((2, len(fragment)), 0.5)
        own = fused.encode_reply(other.expand(2, -1), factors, 1.0)
        fused.update_residuals(other.expand(2, -1), factors, own)
        source = z + decode(other)
        is_right = torch.allclose(join(values), source - decode(own), atol=1e-4)
    else:
        own = fused.encode()
        is_edited = torch.zeros(1, dtype=torch.bool, device=device)
        fused.apply(own, other, (1 / 3, 2 / 3), is_edited, z.new_zeros((), dtype=torch.float64))
        source = x - z
        mean = decode(own) * (1 / 3) + decode(other) * (2 / 3)
        is_right = torch.equal(join(values), z + mean) and torch.equal(
            join(weights), x.add_(mean - decode(own))
        )
    parts = source.split_with_sizes([each.numel() for each in values])
    expected = encode([part.view_as(like) for part, like in zip(parts, values, strict=True)])
    return is_right and bool((source - decode(own)).norm() <= 1.2 * (source - decode(expected)).norm())
