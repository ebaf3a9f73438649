"""Split or join the chunks of a small model. The tiles stay the same, and so do the means.

Smaller last chunks leave little to send when the backward pass ends. On a GPU, fewer chunks save kernels.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from hf_decentral.sync.codecs.gradients import tiles as tiling
from hf_decentral.sync.codecs.gradients.low_bit_format import LowBitFormat
from hf_decentral.sync.codecs.gradients.quantizer import IntegerFormat
from hf_decentral.sync.codecs.gradients.split import SplitFormat
from hf_decentral.sync.codecs.gradients.subbit import SubBitFormat
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk

# A GPU joins chunks below so many times the smallest size, since launching their kernels takes longer than
# running them. A chunk has about 70 kernels in 4 bits, and two or three times as many below.
_JOINED_SIZES: dict[type, int] = {IntegerFormat: 4, LowBitFormat: 8, SubBitFormat: 8, SplitFormat: 16}


class ChunkOptions(NamedTuple):
    """What a run allows a reducer to do with its chunks.

    Attributes:
        splits_last_chunks: send a small model's last gradients in smaller chunks.
        may_have_cpu_peers: whether another worker may train on a CPU. Chunks are then joined only as a CPU
            joins them, since all workers must send the same messages.
        room: the bytes that a GPU has for each element of a residual. Wider residuals are offloaded to the
            host, which also gets the copies for checkpoints. Without a limit, nothing goes to the host.
    """

    splits_last_chunks: bool = False
    may_have_cpu_peers: bool = False
    room: float = math.inf


def join_small_chunks(chunks: list[GradientChunk], workers: int) -> list[GradientChunk]:
    """Return the chunks, with small neighbours joined if their tiles have one shape and format.

    It is for two workers. Among more, a tile's place in its chunk decides who quantizes it and has its state.
    """
    joined = chunks[:1]
    for chunk in chunks[1:]:
        last = joined[-1]
        limit = _JOINED_SIZES.get(type(chunk.format), 0) * tiling.SMALLEST_CHUNK
        is_small = max(math.prod(last.shape), math.prod(chunk.shape)) < limit
        if is_small and last.can_join(chunk):
            tiles = _count_used_tiles(last) + _count_used_tiles(chunk)
            joined[-1] = last.join(chunk, tiles + -tiles % workers)
        else:
            joined.append(chunk)
    return joined


def _count_used_tiles(chunk: GradientChunk) -> int:
    return max(int(span.stop) for _, span in chunk.iter_row_ranges_with_tiles())


def split_last_chunks(chunks: list[GradientChunk], workers: int, is_quantized: bool) -> list[GradientChunk]:
    """Return the chunks with the last two split. The first stays whole: gloo sizes its buffer by it."""
    # Among more workers, a tile's place in its chunk decides who quantizes it and keeps its residual.
    if is_quantized and workers > 2:
        return chunks
    # Beside quantized chunks, the unquantized one with the vectors may be anywhere in the list.
    last = [chunk for chunk in chunks if chunk.format or not is_quantized][1:][-2:]
    split = _cut_off_last_quarter if is_quantized else _split_into_quarters
    new_chunks = []
    for chunk in chunks:
        if chunk in last:
            new_chunks += split(chunk, workers)
        else:
            new_chunks.append(chunk)
    return new_chunks


def _split_into_quarters(chunk: GradientChunk, workers: int) -> list[GradientChunk]:
    pieces = []
    step = math.ceil(len(chunk.parts) / 4)
    for first in range(0, len(chunk.parts), step):
        parts = chunk.parts[first : first + step]
        numel = sum(part.height * part.width for part in parts)
        pieces.append(GradientChunk(parts, (numel + -numel % workers, 1, 1), None))
    return pieces


def _cut_off_last_quarter(chunk: GradientChunk, workers: int) -> list[GradientChunk]:
    """Cut a chunk between two matrices, where that adds no padding. It then sends the same bytes.

    There is only one cut, since quantizing has a cost per chunk.
    """
    if not isinstance(chunk.format, IntegerFormat):  # other formats save state by a tile's place in its chunk
        return [chunk]
    tiles, height, width = chunk.shape
    for index, (_, span) in enumerate(chunk.iter_row_ranges_with_tiles()):
        if span.start >= tiles * 3 / 4 and span.start % workers == 0:
            return [
                replace(chunk, parts=chunk.parts[:index], shape=(span.start, height, width)),
                replace(chunk, parts=chunk.parts[index:], shape=(tiles - span.start, height, width)),
            ]
    return [chunk]
