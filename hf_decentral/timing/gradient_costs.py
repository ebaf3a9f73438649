"""The bytes and the coding time of a quantized All-Reduce, which depend on the shapes of the gradients."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import cast

import torch

from hf_decentral.codecs.formats import QUANTIZED
from hf_decentral.codecs.low_bit import LowBitQuantizer
from hf_decentral.codecs.quantizer import Quantizer
from hf_decentral.codecs.tiles import Chunk, choose_chunk_size, split_into_chunks
from hf_decentral.timing.codec_costs import Part, timed
from hf_decentral.timing.measured import Coding, Shapes

_WIDTH = 1.55  # over the cube root of the parameters, as in GPT-2 124M
_LARGEST = 1 << 29  # parameters; larger models only have more pieces of the same size


def shapes_of(parameters: Iterable[torch.Tensor]) -> Shapes:
    """Return the shapes of the trained parameters."""
    return tuple(tuple(p.shape) for p in parameters if p.requires_grad)


def transformer_shapes(parameters: float) -> Shapes:
    """Return the shapes that are assumed for a model of which only the size is known."""
    parameters = min(parameters, _LARGEST)
    exact = _WIDTH * math.pow(parameters, 1 / 3)
    unit = 64 if exact >= 64 else 8
    width = unit * max(1, round(exact / unit))
    return ((width, 4 * width), (4 * width,)) * max(1, round(parameters / (4 * width**2)))


@lru_cache(maxsize=256)
def _pieces(shapes: Shapes, code: str, workers: int, on_cpu: bool) -> list[Chunk]:
    named = {str(k): shape for k, shape in enumerate(reversed(shapes))}
    return split_into_chunks(
        named, choose_chunk_size(sum(map(math.prod, shapes)), on_cpu), workers, QUANTIZED[code]
    )


def bytes_per_number(shapes: Shapes, code: str, workers: int, on_cpu: bool) -> float:
    """Return the bytes of a gradient on the wire, with factors, scales, padding and vectors."""
    bits = sum(piece.message_bits for piece in _pieces(shapes, code, workers, on_cpu))
    return bits / 8 / sum(map(math.prod, shapes))


def gradient_costs(
    shapes: Shapes,
    workers: int,
    device: torch.device,
    seconds: float,
    together: Callable[[], object] = lambda: None,
    dtype: torch.dtype = torch.float32,
) -> dict[str, Coding]:
    """Time each quantizer on the model's largest piece, and scale the result to all pieces.

    Args:
        seconds: about how long it may take.
        together: waits for all workers, so that they share processors and memory as in a run. Collective.
    """
    codings, on_cpu = {}, device.type == "cpu"
    for code in QUANTIZED:
        together()
        payload = bytes_per_number(shapes, code, workers, on_cpu) / dtype.itemsize
        sizes = {p: math.prod(p.shape) for p in _pieces(shapes, code, workers, on_cpu) if p.bits}
        codings[code] = Coding(payload)
        if sizes:
            largest = max(sizes, key=sizes.__getitem__)
            times = timed([_round_trip(largest, device)], seconds / len(QUANTIZED), device)
            codings[code] = Coding(payload, *times).times(sum(sizes.values()) / sizes[largest])
    return codings


def _round_trip(piece: Chunk, device: torch.device) -> Part:
    """Return a function that encodes and decodes a piece, with the copies into and out of its tiles."""
    bits = cast(int, piece.bits)
    draw = torch.Generator(device).manual_seed(0)
    gradients = torch.randn(piece.shape, generator=draw, device=device, dtype=torch.float32)
    state = [torch.zeros_like(gradients)]
    quantizer: Quantizer | LowBitQuantizer
    if piece.rank:
        quantizer = LowBitQuantizer(bits, piece.rank, *piece.shape[1:], device)
        state.append(gradients.new_zeros(len(gradients), 1, 1))
    else:
        quantizer = Quantizer(bits, *piece.shape[1:])

    def run(now: Callable[[], float]) -> tuple[float, ...]:
        began = now()
        message = quantizer.encode(gradients.clone(), *state)
        encoded = now()
        gradients.copy_(quantizer.decode(message))
        return encoded - began, now() - encoded

    return run
