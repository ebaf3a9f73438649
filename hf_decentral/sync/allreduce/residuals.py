"""Keep a chunk's residual on its device, or in the host's memory while a GPU does not work on it.

A residual has as many elements as a gradient, and DDP has none. Offloaded, it crosses the bus to the GPU and
back for each message that changes it, and to the GPU once more for the signs of ``split``. No message waits
for the way back. ``HostMean`` spares a GPU with room all of that. The arithmetic is always the same.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle

import numpy as np
import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.fused import RESIDUAL_DTYPE, failures
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, TileFormat
from hf_decentral.sync.replicas.parameters import find_nonzero_rows
from hf_decentral.sync.transport.background import get_side_stream
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.sync.transport.pinned import PinnedTensor, has_free_host_memory
from hf_decentral.utils.kernel_check import has_triton

# Where shards are scattered, this host's and the last one swap places, so that those to send form one tensor.
OTHER_SHARDS = slice(-1)
OWN_SHARD = slice(-1, None)
# Side streams that copy residuals, apart from the pipeline's and gloo's. Chunks take the pairs in turn, so
# that one is read while the last is written. The second of a pair is for OWN_SHARD, which waits for the link.
_COPY_LANES = (-2, -3), (-4, -5)
_lane_pairs = cycle(_COPY_LANES)


class Residual:
    """A tensor ``[hosts, tiles, height, width]`` on the gradients' device."""

    def __init__(self, values: Tensor) -> None:
        self.shape = tuple(values.shape)
        self._values = values

    def read(self, shards: slice = slice(None)) -> Tensor:
        """Return some hosts' shards on the device, not to be changed."""
        return self._values[shards]

    @contextmanager
    def edit(self, shards: slice = slice(None)) -> Iterator[Tensor]:
        """Yield some hosts' shards on the device, and keep the caller's changes."""
        yield self._values[shards]

    def write(self, values: Tensor) -> None:
        """Replace all shards by values from any device."""
        self._values.copy_(values)


class OffloadedResidual(Residual):
    """A residual in pinned memory. Only the GPU's streams touch it, so no message makes the host wait.

    It is zero at first, and has the dtype and GPU of ``like``.
    """

    def __init__(self, shape: tuple[int, ...], like: Tensor) -> None:
        self.shape = shape
        self.itemsize = like.itemsize
        self._like = like
        self._shards = [PinnedTensor(shape[1:], like) for _ in range(shape[0])]
        self._is_zero = like.new_ones(shape[0], 1, 1, 1, dtype=torch.bool)  # whatever a shard holds
        self._lanes = next(_lane_pairs)

    def read(self, shards: slice = slice(None)) -> Tensor:
        """Copy some hosts' shards to the GPU."""
        wait_for_write_backs(self._like.device)
        return self._copy_in(shards).masked_fill_(self._is_zero[shards], 0.0)

    @contextmanager
    def edit(self, shards: slice = slice(None)) -> Iterator[Tensor]:
        """Yield some hosts' shards on the GPU, and copy them back while the current stream continues."""
        current = torch.cuda.current_stream(self._like.device)
        copier = get_side_stream(self._like.device, self._lanes[shards == OWN_SHARD])
        copier.wait_stream(current)
        # The stream that uses the values last allocates them. With record_stream instead, a host that runs
        # ahead of the GPU would take new memory for every chunk.
        with torch.cuda.stream(copier):
            values = self._copy_in(shards)
        current.wait_stream(copier)
        yield values.masked_fill_(self._is_zero[shards], 0.0)
        self._is_zero[shards].zero_()
        copier.wait_stream(current)
        with torch.cuda.stream(copier):
            self._copy_out(values, shards)

    def write(self, values: Tensor) -> None:
        """Replace all shards, on the current stream."""
        wait_for_write_backs(self._like.device)
        self._copy_out(values.to(self._like), slice(None))
        self._is_zero.zero_()

    def _copy_in(self, shards: slice) -> Tensor:
        values = self._like.new_empty(len(self._shards[shards]), *self.shape[1:])
        for shard, pinned in zip(values, self._shards[shards], strict=True):
            pinned.read_into(shard)
        return values

    def _copy_out(self, values: Tensor, shards: slice) -> None:
        for shard, pinned in zip(values, self._shards[shards], strict=True):
            pinned.write(shard)

    def zero_if(self, condition: Tensor) -> None:
        """Have the residual read as zero if a scalar on the GPU is true."""
        self._is_zero.logical_or_(condition)


def wait_for_write_backs(device: torch.device) -> None:
    """Make the current stream wait for the copies that :meth:`OffloadedResidual.edit` has queued."""
    for pair in _COPY_LANES:
        for lane in pair:
            torch.cuda.current_stream(device).wait_stream(get_side_stream(device, lane))


def order_by_receiver(message: Tensor, position: WorkerPosition) -> Tensor:
    """Return the message of ``OTHER_SHARDS`` with a shard for each host. This host's shard is never read."""
    length = len(message) // (position.hosts - 1)
    last = min(position.host, position.hosts - 2) * length
    return torch.cat([message, message[last : last + length]])


def remove_own_shard(received: Tensor, position: WorkerPosition) -> Tensor:
    """Return the other hosts' shards ``[hosts - 1, tiles, ...]`` of a scatter's result, in its memory."""
    shards = torch.unflatten(received, 0, (position.hosts, -1))
    shards[position.host] = shards[-1]
    return shards[:-1]


def get_residual_itemsize(fmt: TileFormat | None, device: torch.device) -> int:
    """Return the bytes of an element of a format's residuals."""
    is_fused = fmt is not None and fmt.fused_quantizer and has_triton(device) and device not in failures
    return (RESIDUAL_DTYPE if is_fused else torch.float32).itemsize


def fits_host_memory(numel: int, itemsize: int, workers_per_host: int) -> bool:
    """Return whether this machine can hold the residuals of its processes, each with ``numel`` gradient
    elements, and the flat float32 copies that they make for a checkpoint.
    """
    return has_free_host_memory(numel * (itemsize / workers_per_host + torch.float32.itemsize))


def make_zeros(size: int, device: torch.device) -> Tensor:
    """Return a flat float32 tensor, which on the host takes memory only where it is written."""
    if device.type == "cpu":
        return torch.from_numpy(np.zeros(size, np.float32))
    return torch.zeros(size, dtype=torch.float32, device=device)


def unpack_nonzero_rows(chunk: GradientChunk, tiles: Tensor, flat: dict[str, Tensor]) -> None:
    """Copy a chunk to tensors of :func:`make_zeros`. Under DDP, most rows belong to a node's other GPUs."""
    if not tiles.is_cpu:
        chunk.unpack_from_tiles(tiles, flat)
        return

    scratch = {name: torch.empty_like(flat[name]) for name, *_ in chunk.parts}
    chunk.unpack_from_tiles(tiles, scratch)
    for name, first, height, width in chunk.parts:
        source, target = (x[name].view(-1, width)[first : first + height] for x in (scratch, flat))
        is_used = find_nonzero_rows(source)
        target[is_used] = source[is_used]
