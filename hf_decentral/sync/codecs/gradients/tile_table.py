"""Tell a Triton kernel where a chunk's tiles lie in the gradients, so that nothing is packed or unpacked."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import NamedTuple

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.narrow_format import NarrowFormat
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk

DTYPES = torch.float32, torch.bfloat16, torch.float16
ALIGNMENT = 16
_MOST_ELEMENTS = 1 << 30  # of a chunk's part of a gradient, since the offsets inside a tile have 32 bits
# The bits of ``Tiles.form``.
HAS_TABLE = 1
IS_ALIGNED = 2
IS_HALF = 4
IS_BFLOAT16 = 8


class Tiles(NamedTuple):
    """A kernel's arguments for some tiles.

    Attributes:
        tensors: the gradients, or without a table one float32 tensor ``[tiles, height, width]``.
        table: see :class:`TileTable`.
        addresses: those of the gradients, on their device.
        is_aligned: whether 16 divides each address, and each width of a matrix or tile.
    """

    tensors: list[Tensor]
    table: Tensor | None = None
    addresses: Tensor | None = None
    is_aligned: bool = False

    @staticmethod
    def of(tiles: Tensor | Tiles) -> Tiles:
        """Return packed or located tiles as this class."""
        if isinstance(tiles, Tiles):
            return tiles
        packed = tiles.float().contiguous()
        is_aligned = packed.shape[2] % ALIGNMENT == 0 and packed.data_ptr() % ALIGNMENT == 0
        return Tiles([packed], is_aligned=is_aligned)

    @property
    def form(self) -> int:
        """How the elements are stored. It is an ordinary argument, so one compiled kernel reads them all."""
        form = 0
        if self.table is not None:
            form |= HAS_TABLE
        if self.is_aligned:
            form |= IS_ALIGNED
        if self.tensors[0].dtype != torch.float32:
            form |= IS_HALF
        if self.tensors[0].dtype == torch.bfloat16:
            form |= IS_BFLOAT16
        return form


class TileTable:
    """Has a row for each tile: its gradient's index, its offset and row stride there, and its used height
    and width. The addresses are read in each step, since a gradient may get new memory.

    A tile that lies transposed in its gradient has minus its column stride in place of the row stride. Only
    the kernels of an adapter's format read that.
    """

    def __init__(self, chunk: GradientChunk, device: torch.device) -> None:
        count, height, width = chunk.shape
        rows = []
        for index, part in enumerate(chunk.parts):
            oriented = part.orient(chunk.transposes_tall)
            for top, left in product(range(0, oriented.height, height), range(0, oriented.width, width)):
                used = min(height, oriented.height - top), min(width, oriented.width - left)
                if oriented == part:
                    rows.append((index, (part.first + top) * part.width + left, part.width, *used))
                else:
                    rows.append((index, (part.first + left) * part.width + top, -part.width, *used))
        rows += [(0, 0, 0, 0, 0)] * (count - len(rows))
        self._table = torch.tensor(rows, dtype=torch.int64, device=device)
        self._parts = chunk.parts
        self._is_readable = not chunk.transposes_tall or isinstance(chunk.format, NarrowFormat)
        if any(part.height * part.width > _MOST_ELEMENTS for part in chunk.parts):
            self._is_readable = False
        widths = width, *(part.width for part in chunk.parts)
        self._has_aligned_widths = not any(x % ALIGNMENT for x in widths)
        # Each stream has its own copy of the addresses, so none waits for another to make or to free it.
        self._copies: dict[torch.Stream | None, tuple[list[int], Tensor]] = {}

    def locate(self, flat: Mapping[str, Tensor]) -> Tiles | None:
        """Return the tiles in these flat gradients; None unless all are contiguous and of one dtype."""
        tensors = [flat[part.name] for part in self._parts]
        dtype = tensors[0].dtype
        device = self._table.device
        for part, x in zip(self._parts, tensors, strict=True):
            # A kernel checks no address, so a tensor that does not fit is left to torch and its errors.
            is_long_enough = x.numel() >= (part.first + part.height) * part.width
            is_plain = type(x) is Tensor and x.is_contiguous()
            if not (is_plain and is_long_enough and (x.dtype, x.device) == (dtype, device)):
                return None
        if dtype not in DTYPES or not self._is_readable:
            return None
        addresses = [x.data_ptr() for x in tensors]
        is_aligned = self._has_aligned_widths and not any(address % ALIGNMENT for address in addresses)
        return Tiles(tensors, self._table, self._copy_to_device(addresses), is_aligned)

    def _copy_to_device(self, addresses: list[int]) -> Tensor:
        """Return the addresses on the device. They are copied only if they have changed."""
        device = self._table.device
        stream = torch.cuda.current_stream(device) if self._table.is_cuda else None
        if stream not in self._copies or self._copies[stream][0] != addresses:
            # CUDA queues a copy of up to 64 kB without waiting for the device, also from unpinned memory.
            on_host = torch.tensor(addresses, dtype=torch.int64, device="cpu")
            self._copies[stream] = addresses, on_host.to(device, non_blocking=True)
        return self._copies[stream][1]
