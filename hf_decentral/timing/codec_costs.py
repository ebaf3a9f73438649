"""Times the work of a worker on its messages: to encode, decode and average them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from statistics import median
from typing import cast

import torch
from torch import Tensor

from hf_decentral import averaging
from hf_decentral.averaging import Joined, State
from hf_decentral.codecs.formats import QUANTIZED
from hf_decentral.codecs.low_bit import LowBitQuantizer
from hf_decentral.codecs.quantizer import Quantizer
from hf_decentral.codecs.tiles import Chunk, choose_chunk_size, split_into_chunks
from hf_decentral.rounds import Round
from hf_decentral.timing.measured import Coding, Shapes
from hf_decentral.transport.combine import Combiner, decoded_sum
from hf_decentral.transport.stopwatch import read_clock
from hf_decentral.transport.wire import Send

METHODS = ("bf16", "fp16", "int8", "int4")
"""Averaging methods whose codes are timed: those that take the same time in every step."""

BUCKET_BYTES = 4 * 2.0**20
"""Default size of a bucket."""

Part = Callable[[Callable[[], float]], tuple[float, ...]]
"""Does a part of the work of a step, and returns the seconds by the given clock."""

_BUCKETS = 8  # taken in turn, so that none is in the cache, as in a run
_WIDTH = 1.55  # over the cube root of the parameters, as in GPT-2 124M
_LARGEST = 1 << 29  # parameters; larger models only have more pieces of the same size
_PAIR = Round(((((0, 0.5), (1, 0.5))), ((0, 0.5), (1, 0.5))))


@dataclass(frozen=True)
class CodecCosts:
    """Seconds over all parameters."""

    combine_seconds: float = 0.0  # the weighted sum with one copy that arrived
    codings: Mapping[str, Coding] = field(default_factory=dict)  # of averaging methods that encode, by name
    gradient_codings: Mapping[str, Coding] = field(default_factory=dict)  # of the quantized All-Reduce

    def times(self, factor: float) -> CodecCosts:
        """The same for ``factor`` times as many parameters."""
        codings = {name: coding.times(factor) for name, coding in self.codings.items()}
        gradients = {name: coding.times(factor) for name, coding in self.gradient_codings.items()}
        return CodecCosts(factor * self.combine_seconds, codings, gradients)


def codec_costs(
    parameter_bytes: int,
    device: torch.device,
    methods: Sequence[str] = METHODS,
    seconds: float = 2.0,
    together: Callable[[], object] = lambda: None,
    dtype: torch.dtype = torch.float32,
) -> CodecCosts:
    """Time what one of a pair does with its parameters, bucket by bucket, without sending any.

    Args:
        seconds: about how long it may take.
        together: waits for all workers, so that they share processors and memory as in a run. Collective.
    """
    numbers = max(1, int(min(parameter_bytes, BUCKET_BYTES) // dtype.itemsize))
    buckets = parameter_bytes / (dtype.itemsize * numbers)
    rows = torch.randn(min(_BUCKETS, max(1, round(buckets))), 1, numbers, device=device, dtype=dtype)
    share = seconds / (1 + len(methods))
    together()
    with torch.no_grad():
        combine = timed([_combine(row) for row in rows], share, device)[0]
        codings = {}
        for name in methods:
            together()
            coded = [_Coded(name, row) for row in rows]
            before, after = timed(coded, share, device)
            codings[name] = Coding(coded[0].payload, before * buckets, after * buckets)
    return CodecCosts(combine * buckets, codings)


def _combine(x: Tensor) -> Part:
    """Averages one bucket with the copy of a neighbour."""
    arrived, combine = x.clone(), Combiner()

    def run(now: Callable[[], float]) -> tuple[float, ...]:
        began = now()
        combine([x[0], arrived[0]], [0.5, 0.5], x[0])
        return (now() - began,)

    return run


class _Coded:
    """One bucket under an averaging method, whose neighbour sends the same.

    Attributes:
        payload: bytes of a message as a share of the bucket's.
    """

    def __init__(self, name: str, x: Tensor) -> None:
        self._x, self._state, self._method = x, State(), averaging.build(name)
        if self._method.prepare is not None:
            self._method.prepare(x, [_PAIR], [(0, (x.shape[1],))], self._state)
        self.payload = 1.0

    def __call__(self, now: Callable[[], float]) -> tuple[float, ...]:
        began = now()
        exchange = self._method(self._x, _PAIR, self._state)
        request = next(exchange)
        encoded = now()
        while isinstance(request, Send):
            self.payload = request.payload[0].nbytes / self._x[0].nbytes
            request = exchange.send(_answer(request))
        if isinstance(request, Joined):
            for _ in exchange:
                continue
        return encoded - began, now() - encoded


def _answer(request: Send) -> Tensor:
    """The sum with a message that has arrived."""
    if request.codec is None or request.into is None:
        return request.payload
    code = request.payload[0]
    decoded_sum([code, code], [0.5, 0.5], request.codec, request.into[0])
    return request.into


def timed(parts: Sequence[Part], seconds: float, device: torch.device) -> list[float]:
    """The medians of what the parts return, done in turn; the first turn does not count."""
    clock = partial(read_clock, device)
    for part in parts:
        part(clock)
    took: list[tuple[float, ...]] = []
    until = clock() + seconds
    while len(took) < len(parts) or (clock() < until and len(took) < 10 * len(parts)):
        took.append(parts[len(took) % len(parts)](clock))
    return [median(times) for times in zip(*took, strict=True)]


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
