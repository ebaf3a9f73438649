"""Send the signs of a chunk's residual while a step computes: the second message of the format ``split``.

The signs take the same hops as a gradient (hops.py). Sending only reads the residual, and they are
subtracted when the step's gradient is encoded. So a checkpoint or a new plan need not wait for them, and
loses nothing.
"""

from __future__ import annotations

from functools import partial

from torch import Tensor

from hf_decentral.sync.allreduce import hops
from hf_decentral.sync.allreduce.residuals import OTHER_SHARDS, Residual
from hf_decentral.sync.codecs.gradients.split import SplitQuantizer
from hf_decentral.sync.transport.collectives import Steps, WorkerPosition


class ResidualSigns:
    """One step's exchange of the signs of one chunk.

    Each message is used by the thread or stream that stored it, since the gradient follows through the same
    stages of the pipeline.
    """

    _scattered: Tensor  # of the shards that other hosts sum
    _payload: Tensor  # this worker's shard of the gathered message
    gathered: Tensor

    def __init__(self, quantizer: SplitQuantizer, position: WorkerPosition) -> None:
        self._quantizer = quantizer
        self._position = position
        self._received: tuple[Tensor, ...] = ()  # from each other host, for the shard that this one sums

    def iter_collectives(self, residual: Residual, like: Tensor) -> Steps:
        """Yield the collectives that give all workers the signs."""
        encode = partial(self._encode, residual)
        self.gathered = yield from hops.exchange_residual(encode, self._position, like)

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
        return self._quantizer.encode(tiles, self._add_received_(residual), norms, basis, turn, self._payload)
