"""Split a model's gradients into chunks, and the matrices of a chunk into tiles of one shape.

A tile is inside one parameter, so its scales never mix parameters. All tiles of a chunk form one tensor, so
the number of device operations depends neither on the parameters in it nor on the number of hosts. The layout
follows from the shapes alone, not from DistributedDataParallel's buckets, which change after the first step.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import product
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor

from hf_decentral.sync.codecs.gradients.adapters import WIDE, find_adapter_matrices, list_matrices
from hf_decentral.sync.codecs.gradients.adapters import Shapes as Shapes
from hf_decentral.sync.codecs.gradients.packing import GradientRowRange as GradientRowRange
from hf_decentral.sync.codecs.gradients.packing import TilePacker

SCALE_BITS = 16
_CHUNKS_PER_MODEL = 11  # chunks per model: more would overlap better with backward, and launch more kernels
SMALLEST_CHUNK = 1 << 18  # elements
_LARGEST_CHUNK = 1 << 25  # elements; this bound limits temporary memory
LARGEST_ON_CPU = 1 << 20  # no launches to save there, and large temporaries cause page faults
# An adapter's chunk takes over 150 kernels in plain torch, so there are few. Each has this share of the
# unsent matrices of its shape. They shrink, since the last ones are ready only when backward ends.
_SHARES_OF_REST = 0.3, 0.37, 0.47, 0.6, 1.0
_ADAPTER_CHUNK = 1 << 20  # elements, on average; a small adapter gets only the last shares
LARGEST_ENLARGED = 1 << 22  # elements up to which an adapter's messages grow to save kernels
_SMALLEST_VECTOR_CHUNK = 1 << 13  # elements
_VECTOR_SHARE = 1024  # a chunk of vectors that is smaller than one of matrices by more only costs kernels
_HIDDEN_COST = 0.5  # of a bit that is sent during compute, relative to one that a step waits for
_FOLDED = 16  # columns; so few that every format sends such a matrix in 4 bits


class TileQuantizer(Protocol):
    """The interface for quantizing batches of gradient sub-matrices (tiles) with error feedback."""

    def encode(self, tiles: Tensor, residual: Tensor, *state: Any, **options: Any) -> Tensor:
        """Quantize ``tiles + residual`` into a message of bytes, and store the new quantization error in
        ``residual``.
        """

    def decode(self, message: Tensor, weight: float = 1.0) -> Tensor:
        """Dequantize a message into float32 gradient tiles, multiplied by ``weight``."""

    def decode_mean(self, first: Tensor, second: Tensor) -> Tensor:
        """Return the mean of the tiles in two messages, bitwise equal on every device."""

    def view_scales(self, message: Tensor) -> Tensor:
        """Return the quantization scales in a message. A NaN or infinite scale shows that the gradient held
        such a value.
        """


class TileFormat(ABC):
    """A quantized gradient format. A subclass is a frozen dataclass, named by a row in ``formats.FORMATS``.

    Attributes:
        needs_float64: whether the quantizer computes in float64.
        takes_turn: whether ``encode`` takes ``turn``, the number of means that the hosts have finished.
        vector_chunks: into about how many chunks the vectors are split. A single one is ready only when
            backward ends.
        can_send_residual: whether the quantizer has ``encode_residual``, which sends a residual alone.
        fused_quantizer: the dotted path of its ``FusedQuantizer``, if any. Importing that loads Triton.
        adapter: the format of an adapter's matrices, if it is another.
    """

    needs_float64: ClassVar[bool] = False
    takes_turn: ClassVar[bool] = False
    vector_chunks: ClassVar[int] = 1
    can_send_residual: ClassVar[bool] = False
    fused_quantizer: ClassVar[str] = ""
    adapter: TileFormat | None = None

    @abstractmethod
    def plan_chunk(self, parts: tuple[GradientRowRange, ...], workers: int) -> GradientChunk:
        """Return the chunk that sends these matrices. It may have another format, if that suits them."""

    @abstractmethod
    def count_tile_bits(self, height: int, width: int) -> int:
        """Return the size of one tile's message, which is the same in every step."""

    @abstractmethod
    def make_quantizer(self, height: int, width: int, device: torch.device) -> TileQuantizer:
        """Return a quantizer for tiles of this shape. It is stateless, since chunks and threads share it."""

    def count_residual_bits(self, height: int, width: int) -> int:
        """Return the size of the message with one tile's residual alone, or 0 if there is none."""
        return self.count_tile_bits(height, width) if self.can_send_residual else 0

    def runs_on(self, device: torch.device) -> bool:
        """Return whether a device can compute this format. Apple's GPUs lack float64."""
        return not self.needs_float64 or device.type != "mps"

    def scale_chunk_size(self, size: int) -> int:
        """Return this format's elements per chunk, given the usual number."""
        return size

    def make_state(self, residual: Tensor) -> dict[str, Tensor]:
        """Return the initial tensors ``[N, ...]`` that ``encode`` takes by name and updates, for ``N`` tiles
        with this residual. They are saved in checkpoints, and zeroed after an overflow.
        """
        return {}


@dataclass(frozen=True)
class GradientChunk:
    """A group of gradients that is quantized and sent as one tensor of equally shaped sub-matrices
    (tiles).

    Attributes:
        parts: the row ranges of gradients that it holds.
        shape: ``(tiles, height, width)``, padded with zeros; the tiles divide evenly among the workers.
        format: how its tiles are quantized; None for a chunk of vectors and small tensors, which is sent
            unquantized in tiles of one element.
        transposes_tall: whether tall matrices are transposed, so that they share the tiles of wide ones.
        members: the chunks that were joined into this one, if any.
    """

    parts: tuple[GradientRowRange, ...]
    shape: tuple[int, int, int]
    format: TileFormat | None
    transposes_tall: bool = False
    members: tuple[GradientChunk, ...] = field(default=(), repr=False, compare=False)
    _packers: dict[bool, TilePacker] = field(default_factory=dict, init=False, repr=False, compare=False)

    @property
    def message_bits(self) -> int:
        """The size in bits of this chunk's quantized message, including scales and low-rank factors."""
        count, height, width = self.shape
        if self.format is None:
            return count * torch.finfo(torch.float32).bits
        return count * self.format.count_tile_bits(height, width)

    @property
    def residual_bits(self) -> int:
        """The size in bits of this chunk's second message, if the format has two in a step."""
        count, height, width = self.shape
        return count * self.format.count_residual_bits(height, width) if self.format else 0

    def iter_row_ranges_with_tiles(self) -> Iterator[tuple[GradientRowRange, slice]]:
        """Yield each gradient row range in this chunk, with the slice of the chunk's tiles that holds it."""
        _, height, width = self.shape
        end = 0
        for part in self.parts:
            begin = end
            oriented = part.orient(self.transposes_tall)
            end = end + _ceil_div(oriented.height, height) * _ceil_div(oriented.width, width)
            yield part, slice(begin, end)

    def can_join(self, other: GradientChunk) -> bool:
        """Return whether another chunk's tiles have this one's shape, orientation and format."""
        is_alike = self.format == other.format and self.transposes_tall == other.transposes_tall
        return is_alike and self.shape[1:] == other.shape[1:]

    def join(self, other: GradientChunk, tiles: int) -> GradientChunk:
        """Return a chunk of so many ``tiles`` with this one's parts, and then those of ``other``."""
        members = (*(self.members or [self]), other)
        return replace(self, parts=self.parts + other.parts, shape=(tiles, *self.shape[1:]), members=members)

    def pack_into_tiles(self, flat: Mapping[str, Tensor], dtype: torch.dtype) -> Tensor:
        """Copy this chunk's gradients from ``flat`` (flattened, by parameter name) into a new zero-padded
        tensor ``[tiles, height, width]``.
        """
        device = flat[self.parts[0].name].device
        return self._get_packer(device).pack(flat, dtype, device)

    def unpack_from_tiles(self, tiles: Tensor, flat: Mapping[str, Tensor]) -> None:
        """Copy this chunk's tensor ``[tiles, height, width]`` back into the flattened gradients; the inverse
        of :meth:`pack_into_tiles`.
        """
        self._get_packer(tiles.device).unpack(tiles, flat)

    def _get_packer(self, device: torch.device) -> TilePacker:
        stacks = device.type != "cpu"
        if stacks not in self._packers:
            parts = self.iter_row_ranges_with_tiles()
            self._packers[stacks] = TilePacker(parts, self.shape, stacks, self.transposes_tall)
        return self._packers[stacks]


def choose_chunk_size(numel: int, on_cpu: bool = False) -> int:
    """Return how many gradient elements to quantize and send at a time, for a model with ``numel``
    of them.
    """
    return min(max(SMALLEST_CHUNK, numel // _CHUNKS_PER_MODEL), LARGEST_ON_CPU if on_cpu else _LARGEST_CHUNK)


def split_gradients_into_chunks(
    shapes: Shapes, size: int, workers: int, fmt: TileFormat | None
) -> list[GradientChunk]:
    """Group a model's gradients into chunks of about ``size`` elements that are sent together. Each is cut
    into sub-matrices (tiles) of the shape that sends the fewest bytes.

    Args:
        shapes: the gradients' shapes.
        size: the target number of elements per chunk; see :func:`choose_chunk_size`.
        workers: the number of workers among which a chunk's tiles are divided.
        fmt: the format of the matrices, or None for no quantization.
    """
    if fmt is None or fmt.adapter is None or not (narrow := find_adapter_matrices(shapes)):
        return _split_by_kind(shapes, size, workers, fmt)
    by_sides: dict[tuple[int, int], list[GradientRowRange]] = defaultdict(list)
    for name, matrix in narrow.items():
        by_sides[min(matrix), max(matrix)].append(GradientRowRange(name, 0, *matrix))
    # An adapter's element takes up to twice the temporary memory of a dense one.
    largest = min(4 * size, max(size, LARGEST_ENLARGED), _LARGEST_CHUNK // 2)
    chunks = [
        _build_adapter_chunk(parts, workers, fmt.adapter)
        for matrices in by_sides.values()
        for parts in _group_equal_matrices(matrices, largest, workers)
    ]
    rest = {name: _fold_long_vector(shape) for name, shape in shapes.items() if name not in narrow}
    return chunks + _split_by_kind(rest, size, workers, fmt)


def _fold_long_vector(shape: Sequence[int]) -> Sequence[int]:
    """Return a shape in which a vector is quantized. In float32, DoRA's would outweigh its matrices."""
    numel = math.prod(shape)  # a shard of FSDP2 may be a single row
    return (numel // _FOLDED, _FOLDED) if numel in shape and numel % _FOLDED == 0 else shape


def _group_equal_matrices(
    matrices: Sequence[GradientRowRange], largest: int, workers: int
) -> Iterator[Sequence[GradientRowRange]]:
    """Yield shrinking groups of whole matrices, with about ``largest`` elements at most. The workers divide
    all but the last evenly.
    """
    numel = matrices[0].height * matrices[0].width
    shares = _SHARES_OF_REST[-_ceil_div(len(matrices) * numel, _ADAPTER_CHUNK) :]
    while matrices:
        count = round(shares[0] * len(matrices))
        if count * numel > largest:
            count = largest // numel
        else:
            shares = shares[1:]
        if workers < count < len(matrices):
            count -= count % workers
        count = max(1, count)
        yield matrices[:count]
        matrices = matrices[count:]


def _build_adapter_chunk(parts: Sequence[GradientRowRange], workers: int, fmt: TileFormat) -> GradientChunk:
    """Return one chunk for matrices of one shape and of its transpose, such as LoRA's A and B."""
    if len({part.height for part in parts}) == 1:
        return _build_chunk(tuple(parts), workers, fmt)
    parts = tuple(sorted(parts, key=lambda part: part.height))  # adjacent tiles are copied together
    chunk = _build_chunk(tuple(part.orient(transposes_tall=True) for part in parts), workers, fmt)
    return replace(chunk, parts=parts, transposes_tall=True)


def _split_by_kind(shapes: Shapes, size: int, workers: int, fmt: TileFormat | None) -> list[GradientChunk]:
    """Return chunks of vectors, and chunks of matrices that are about equally narrow."""
    size, matrices = (fmt.scale_chunk_size(size), list_matrices(shapes)) if fmt else (size, {})
    kinds: dict[tuple[int, ...], list[GradientRowRange]] = defaultdict(list)
    for name, shape in shapes.items():
        if matrix := matrices.get(name):
            kinds[tuple(min(side, WIDE).bit_length() for side in matrix)].append(
                GradientRowRange(name, 0, *matrix)
            )
        elif numel := math.prod(shape):
            kinds[()].append(GradientRowRange(name, 0, numel, 1))
    share = sum(part.height for part in kinds.get((), ())) // (fmt.vector_chunks if fmt else 1)
    vector_size = min(size, max(share, _SMALLEST_VECTOR_CHUNK, size // _VECTOR_SHARE))
    return [
        _build_chunk(parts, workers, fmt if kind else None)
        for kind, ranges in kinds.items()
        for parts in _group_row_ranges_by_size(ranges, size if kind else vector_size)
    ]


def compute_bits_per_element(shapes: Shapes, workers: int, fmt: TileFormat, on_cpu: bool = False) -> float:
    """Return the average bits that quantized All-Reduce sends per gradient element, including scales,
    low-rank factors, padding and unquantized vectors.
    """
    numel = sum(map(math.prod, shapes.values()))
    chunks = split_gradients_into_chunks(shapes, choose_chunk_size(numel, on_cpu), workers, fmt)
    return sum(chunk.message_bits for chunk in chunks) / numel


def _group_row_ranges_by_size(
    matrices: Sequence[GradientRowRange], group_numel: int
) -> Iterator[tuple[GradientRowRange, ...]]:
    """Yield groups of gradient row ranges with about ``group_numel`` elements each, by splitting large
    matrices and joining small ones.
    """
    group: list[GradientRowRange] = []
    filled = 0
    for name, _, height, width in matrices:
        splits = max(1, round(height * width / group_numel))
        step = _ceil_div(height, splits * WIDE) * WIDE
        for first in range(0, height, step):
            part = GradientRowRange(name, first, min(step, height - first), width)
            if group and filled + part.height * width / 2 > group_numel:
                yield tuple(group)
                group = []
                filled = 0
            group.append(part)
            filled += part.height * width
    yield tuple(group)


@lru_cache(maxsize=1024)
def _build_chunk(parts: tuple[GradientRowRange, ...], workers: int, fmt: TileFormat | None) -> GradientChunk:
    if fmt is not None:
        return fmt.plan_chunk(parts, workers)
    numel = sum(part.height * part.width for part in parts)
    return GradientChunk(parts, (_ceil_div(numel, workers) * workers, 1, 1), None)


def find_best_tiling(
    row_ranges: tuple[GradientRowRange, ...], workers: int, fmt: TileFormat, unit: int, largest: int
) -> GradientChunk:
    """Return a chunk of these row ranges, in tiles of the shape that sends the fewest bytes.

    Args:
        unit: a tile's sides are multiples of it, so that a message is a whole number of bf16 values.
        largest: the most elements in a tile.
    """
    matrices = Counter((part.height, part.width) for part in row_ranges)

    def make_chunk(height: int, width: int) -> GradientChunk:
        tiles = sum(times * _ceil_div(m, height) * _ceil_div(n, width) for (m, n), times in matrices.items())
        return GradientChunk(row_ranges, (_ceil_div(tiles, workers) * workers, height, width), fmt)

    heights, widths = (_list_candidate_tile_lengths(lengths, unit) for lengths in zip(*matrices, strict=True))
    chunks = (make_chunk(h, w) for h, w in product(heights, widths) if h * w <= largest)
    return min(chunks, key=lambda candidate: candidate.message_bits + _HIDDEN_COST * candidate.residual_bits)


def _list_candidate_tile_lengths(matrix_dims: Sequence[int], multiple_of: int) -> list[int]:
    """Return candidate tile heights or widths: multiples of ``multiple_of`` that split the given matrix
    dimensions with little padding.
    """
    counts = [odd << power for odd in (1, 3) for power in range(12)]
    return sorted(
        {
            multiple_of * _ceil_div(length, multiple_of * count)
            for length in {*matrix_dims, 256}
            for count in counts
        }
    )


def _ceil_div(number: int, divisor: int) -> int:
    return -(-number // divisor)
