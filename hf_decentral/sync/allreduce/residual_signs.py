"""Send the signs of a chunk's residual while a step computes: the second message of the format ``split``.

The signs take the same hops as a gradient (hops.py). Sending only reads the residual, and they are
subtracted when the step's gradient is encoded. So a checkpoint or a new plan need not wait for them, and
loses nothing.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from hf_decentral.sync.allreduce import hops
from hf_decentral.sync.allreduce.residuals import OTHER_SHARDS, SPIKE, Residual
from hf_decentral.sync.codecs.gradients.low_bit import compute_tile_norms
from hf_decentral.sync.codecs.gradients.split import SplitQuantizer, view_flags
from hf_decentral.sync.transport.collectives import Steps, WorkerPosition


class ResidualSigns:
    """One step's exchange of the signs of one chunk.

    Each message is used by the thread or stream that stored it, since the gradient follows through the same
    stages of the pipeline.
    """

    _scattered: Tensor  # of the shards that other hosts sum
    _payload: Tensor  # this worker's shard of the gathered message
    _gathered: Tensor

    def __init__(self, quantizer: SplitQuantizer, position: WorkerPosition, has_one_hop: bool) -> None:
        self._quantizer = quantizer
        self._position = position
        self._has_one_hop = has_one_hop
        self._received: tuple[Tensor, ...] = ()  # from each other host, for the shard that this one sums

    def iter_collectives(self, residual: Residual, like: Tensor) -> Steps:
        """Yield the collectives that give all workers the signs."""
        encode = partial(self._encode, residual)
        self._gathered = yield from hops.exchange_residual(encode, self._position, like)

    def _encode(self, residual: Residual, shards: slice, received: Tensor | None = None) -> Tensor:
        """Return the signs of some shards plus the ``received`` messages, and keep them for the gradient."""
        tiles = residual.read(shards).flatten(0, 1)
        if received is not None:
            self._received = received.unbind()
            tiles = self._add_received_(tiles.clone())
        message = self._quantizer.encode_signs(tiles)
        if shards == OTHER_SHARDS:
            self._scattered = message
        else:
            self._payload = message
        return message

    def _add_received_(self, tiles: Tensor) -> Tensor:
        for message in self._received:
            self._quantizer.add_signs_(tiles, message)
        return tiles

    def encode_gradient(
        self, shards: slice, tiles: Tensor, residual: Tensor, norms: Tensor, basis: Tensor, turn: int
    ) -> Tensor:
        """Subtract the signs from some shards of the residual, and return the gradient's message for them."""
        if shards == OTHER_SHARDS:
            self._quantizer.add_signs_(residual, self._scattered, -1.0)
            return self._quantizer.encode(tiles, residual, norms, basis, turn)
        # DDP discards the mean of an unused parameter, and the rest of a spike would undo its clipping.
        tile_norms = compute_tile_norms(tiles)
        is_applied = (SPIKE * tile_norms > norms).flatten(1)
        self._quantizer.add_signs_(self._add_received_(residual), self._payload, -is_applied.float())
        message = self._quantizer.encode(tiles, residual, norms, basis, turn, tile_norms)
        view_flags(message).copy_(is_applied)
        return message

    def decode_mean(self, gathered: Tensor) -> Tensor:
        """Return the workers' mean of the gradient's gathered messages and of the signs."""
        _, hosts, _, inside = self._position
        if not self._has_one_hop:
            total = self._quantizer.decode(gathered)
            self._quantizer.add_signs_(total, self._gathered, view_flags(gathered))
            return total.mul_(1 / (hosts * inside))
        messages = _order_by_host(gathered, inside)
        weights = view_flags(messages).float().mul_(0.5)
        mean = self._quantizer.decode_mean(*messages.chunk(2))
        self._quantizer.add_signs_(mean, _order_by_host(self._gathered, inside), weights)
        return mean if inside == 1 else mean.mul_(1 / inside)


def _order_by_host(gathered: Tensor, workers_per_host: int) -> Tensor:
    """Return two hosts' messages, which were gathered by local rank, with the first host's first."""
    return torch.unflatten(gathered, 0, (workers_per_host, 2, -1)).transpose(0, 1).flatten(0, 2)
