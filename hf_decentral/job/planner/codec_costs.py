"""Time how long a worker takes to encode, decode and average, for gossip and for quantized All-Reduce."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from statistics import median
from typing import Any, cast

import torch
from torch import Tensor

from hf_decentral.job.planner.measured import CompressionCost, Shapes
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED, build_format
from hf_decentral.sync.codecs.gradients.fused import RESIDUAL_DTYPE, fuse
from hf_decentral.sync.codecs.gradients.tiles import (
    GradientChunk,
    TileFormat,
    choose_chunk_size,
    split_gradients_into_chunks,
)
from hf_decentral.sync.gossip import averaging
from hf_decentral.sync.gossip.averaging import ResumeOnMainThread, State
from hf_decentral.sync.transport.combine import WeightedSumCalculator, sum_decoded_messages
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.sync.transport.wire import Send

METHODS = ("bf16", "fp16", "int8", "int4")
"""The averaging methods whose codecs are timed: those that take the same time in every step."""

BUCKET_BYTES = 4 * 2.0**20
"""Default size of a bucket."""

Workload = Callable[[Callable[[], float]], tuple[float, ...]]
"""Runs some work once, and returns the seconds of each of its stages by the given clock."""

_BUCKETS = 8  # used in rotation so that, as in training, none stays in the CPU cache
_WIDTH_FACTOR = 1.55  # width divided by the cube root of the parameter count, as in GPT-2 124M
_MAX_PARAMETERS = 1 << 29  # larger models only have more chunks of the same size
_PAIR = Round(((((0, 0.5), (1, 0.5))), ((0, 0.5), (1, 0.5))))


@dataclass(frozen=True)
class CodecCosts:
    """The time that one worker needs to average, encode and decode all of a model's parameters."""

    combine_seconds: float = 0.0  # the weighted sum with one received copy
    codings: Mapping[str, CompressionCost] = field(default_factory=dict)  # gossip's codecs, by name
    gradient_codings: Mapping[str, CompressionCost] = field(default_factory=dict)  # All-Reduce's quantizers

    def scaled(self, factor: float) -> CodecCosts:
        """Return the costs for ``factor`` times as many parameters."""
        codings = {name: coding.scaled(factor) for name, coding in self.codings.items()}
        gradients = {name: coding.scaled(factor) for name, coding in self.gradient_codings.items()}
        return CodecCosts(factor * self.combine_seconds, codings, gradients)


def measure_codec_costs(
    parameter_bytes: int,
    device: torch.device,
    methods: Sequence[str] = METHODS,
    seconds: float = 2.0,
    barrier: Callable[[], object] = lambda: None,
    dtype: torch.dtype = torch.float32,
) -> CodecCosts:
    """Measure how long one worker takes to encode, decode and average a model's parameters for gossip.

    It times buckets of random data with one simulated neighbour, and sends nothing.

    Args:
        seconds: the approximate time budget.
        barrier: waits for all workers, so that they compete for processors and memory as in training.
    """
    numel = max(1, int(min(parameter_bytes, BUCKET_BYTES) // dtype.itemsize))
    buckets = parameter_bytes / (dtype.itemsize * numel)
    rows = torch.randn(min(_BUCKETS, max(1, round(buckets))), 1, numel, device=device, dtype=dtype)
    share = seconds / (1 + len(methods))
    barrier()
    with torch.no_grad():
        combine = run_microbenchmarks([_make_averaging_microbenchmark(row) for row in rows], share, device)[0]
        codings = {}
        for name in methods:
            barrier()
            workloads = [_CodecMicrobenchmark(name, row) for row in rows]
            before, after = run_microbenchmarks(workloads, share, device)
            codings[name] = CompressionCost(workloads[0].payload, before * buckets, after * buckets)
    return CodecCosts(combine * buckets, codings)


def _make_averaging_microbenchmark(x: Tensor) -> Workload:
    """Return a function that averages the tensor ``x`` with a copy of it, and returns the seconds taken."""
    arrived = x.clone()
    combine = WeightedSumCalculator()

    def run(now: Callable[[], float]) -> tuple[float, ...]:
        began = now()
        combine([x[0], arrived[0]], [0.5, 0.5], x[0])
        return (now() - began,)

    return run


class _CodecMicrobenchmark:
    """Encodes and decodes one bucket with an averaging method, as if a neighbour sent the same data.

    Attributes:
        payload: bytes of a message as a share of the bucket's.
    """

    def __init__(self, name: str, x: Tensor) -> None:
        self._x = x
        self._state = State()
        self._method = averaging.build(name)
        self._state.is_offloaded = x.device.type == "cuda"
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
            request = exchange.send(_simulate_neighbour_reply(request))
        if isinstance(request, ResumeOnMainThread):
            for _ in exchange:
                continue
        return encoded - began, now() - encoded


def _simulate_neighbour_reply(request: Send) -> Tensor:
    """Return a stand-in for a neighbour's message, made from this worker's own outgoing one.

    This lets decoding be timed without a network.
    """
    if request.codec is None or request.into is None:
        return request.payload
    payload = request.payload[0]
    sum_decoded_messages([payload, payload], [0.5, 0.5], request.codec, request.into[0])
    return request.into


def run_microbenchmarks(workloads: Sequence[Workload], seconds: float, device: torch.device) -> list[float]:
    """Run several micro-benchmarks in turn for about ``seconds``, after a warm-up.

    Each workload is a function that returns the durations of its own stages, such as encoding and decoding.
    The result holds the median duration of each stage.
    """
    clock = partial(read_clock_after_device_sync, device)
    for part in workloads:
        part(clock)
    took: list[tuple[float, ...]] = []
    until = clock() + seconds
    while len(took) < len(workloads) or (clock() < until and len(took) < 10 * len(workloads)):
        took.append(workloads[len(took) % len(workloads)](clock))
    return [median(times) for times in zip(*took, strict=True)]


def get_trainable_parameter_shapes(parameters: Iterable[torch.Tensor]) -> Shapes:
    """Return the shapes of the trained parameters."""
    return tuple(tuple(p.shape) for p in parameters if p.requires_grad)


def guess_transformer_shapes(parameters: float) -> Shapes:
    """Return plausible parameter shapes of a transformer, for a model known only by its parameter count."""
    parameters = min(parameters, _MAX_PARAMETERS)
    exact = _WIDTH_FACTOR * math.pow(parameters, 1 / 3)
    unit = 64 if exact >= 64 else 8
    width = unit * max(1, round(exact / unit))
    return ((width, 4 * width), (4 * width,)) * max(1, round(parameters / (4 * width**2)))


def name_gradients(shapes: Shapes, is_adapter: bool = False) -> dict[str, tuple[int, ...]]:
    """Return the shapes by name, in the order of backward. Those of an adapter get names like PEFT's."""
    return {f"lora_A.{k}" if is_adapter else str(k): shape for k, shape in enumerate(reversed(shapes))}


@lru_cache(maxsize=256)
def plan_gradient_chunks(
    shapes: Shapes, fmt: str, workers: int, on_cpu: bool, is_adapter: bool = False
) -> list[GradientChunk]:
    """Return the chunks in which a quantized All-Reduce sends these gradients."""
    named = name_gradients(shapes, is_adapter)
    return split_gradients_into_chunks(
        named, choose_chunk_size(sum(map(math.prod, shapes)), on_cpu), workers, build_format(fmt)
    )


def compute_quantized_bytes_per_element(
    shapes: Shapes, fmt: str, workers: int, on_cpu: bool, is_adapter: bool = False
) -> float:
    """Return the bytes that a quantized All-Reduce sends per gradient element.

    This includes low-rank factors, scales, padding and one-dimensional parameters.
    """
    bits = sum(chunk.message_bits for chunk in plan_gradient_chunks(shapes, fmt, workers, on_cpu, is_adapter))
    return bits / 8 / sum(map(math.prod, shapes))


def measure_quantizer_costs(
    shapes: Shapes,
    workers: int,
    device: torch.device,
    seconds: float,
    barrier: Callable[[], object] = lambda: None,
    dtype: torch.dtype = torch.float32,
) -> dict[str, CompressionCost]:
    """Measure the time to encode and decode all gradients, for each format of the quantized All-Reduce.

    Only the largest chunk of gradients is timed, and the result is scaled to the whole model.

    Args:
        seconds: the approximate time budget.
        barrier: waits for all workers, so that they compete for processors and memory as in training.
    """
    codings = {}
    on_cpu = device.type == "cpu"
    for fmt in QUANTIZED:
        barrier()
        payload = compute_quantized_bytes_per_element(shapes, fmt, workers, on_cpu) / dtype.itemsize
        sizes = {
            p: math.prod(p.shape) for p in plan_gradient_chunks(shapes, fmt, workers, on_cpu) if p.format
        }
        codings[fmt] = CompressionCost(payload)
        if sizes:
            largest = max(sizes, key=sizes.__getitem__)
            times = run_microbenchmarks(
                [_make_quantizer_microbenchmark(largest, device)], seconds / len(QUANTIZED), device
            )
            codings[fmt] = CompressionCost(payload, *times).scaled(sum(sizes.values()) / sizes[largest])
    return codings


def _make_quantizer_microbenchmark(chunk: GradientChunk, device: torch.device) -> Workload:
    """Return a function that quantizes and dequantizes a chunk of gradients, and returns the seconds of each.

    In plain torch, the times include copying the gradients in and out.
    """
    fmt = cast(TileFormat, chunk.format)
    draw = torch.Generator(device).manual_seed(0)
    gradients = torch.randn(chunk.shape, generator=draw, device=device, dtype=torch.float32)
    fused = fuse(fmt, *chunk.shape[1:], device)
    quantizer = fmt.make_quantizer(*chunk.shape[1:], device)
    residual = torch.zeros_like(gradients, dtype=RESIDUAL_DTYPE if fused else torch.float32)
    state: dict[str, Any] = {**fmt.make_state(residual), **({"turn": 0} if fmt.takes_turn else {})}

    def run(now: Callable[[], float]) -> tuple[float, ...]:
        began = now()
        if fused:
            message = fused.encode(gradients, residual, **state)
            encoded = now()
            fused.decode_mean(message, message)
            return encoded - began, (now() - encoded) / 2  # one kernel decodes both hosts' messages
        message = quantizer.encode(gradients.clone(), residual, **state)
        encoded = now()
        gradients.copy_(quantizer.decode(message))
        return encoded - began, now() - encoded

    return run
