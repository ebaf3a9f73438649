"""The benchmark's workloads: an emulated accelerator or a real model on random data, and a worker's setup."""

from __future__ import annotations

import math
import os
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.profiler import record_function

from hf_decentral.errors import LaunchError
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.tools.bench.launch import RESULT_FILE_VARIABLE
from hf_decentral.tools.bench.settings import MODELS, WorkloadSettings
from hf_decentral.tools.bench.variants import (
    LEARNING_RATE,
    BenchmarkVariant,
    VariantBuilderInputs,
    WrappedModelAndOptimizer,
)

MEMORY_FACTOR = 5
"""Parameters, gradients, Adam's two moments and a receive buffer, in units of the parameters' bytes."""

LAYERS = 16
_COLUMNS = 64  # parameters are matrices, so that low-rank methods can compress them
_WINDOWS = 1 << 16
_CPU = torch.device("cpu")
_BACKWARD_RATIO = 2  # times as long as forward, as in real models

Inputs = dict[str, Tensor]


class _SleepFunction(torch.autograd.Function):
    """An autograd function that sleeps instead of computing, so that the CPU stays free as with a GPU."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, gradient: Tensor, seconds: float) -> Tensor:
        ctx.gradient = gradient
        ctx.seconds = seconds
        if seconds:
            time.sleep(seconds)
        return x + 0

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor, None, None]:
        if ctx.seconds:
            time.sleep(_BACKWARD_RATIO * ctx.seconds)
        return grads[0], ctx.gradient, None, None


class _SleepingLayer(nn.Module):
    """A layer that sleeps instead of computing; a separate module because FSDP2 shards by module."""

    def __init__(self, rows: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(rows, _COLUMNS))

    def forward(self, x: Tensor, gradient: Tensor, seconds: float) -> Tensor:
        slept: Tensor = _SleepFunction.apply(x, self.weight, gradient, seconds)
        return slept


class EmulatedModel(nn.Module):
    """A 16-layer model that sleeps instead of computing: a third of the step in forward, the rest in
    backward.
    """

    def __init__(self, seconds: float, parameters: int) -> None:
        super().__init__()
        rows = max(1, parameters // LAYERS // _COLUMNS)
        self.layers = nn.ModuleList(_SleepingLayer(rows) for _ in range(LAYERS))
        # Not a buffer: DistributedDataParallel would broadcast it in every step.
        self._gradient = torch.full((rows, _COLUMNS), 1e-3)
        self.slowdown = 1.0  # how many times longer the next step takes
        self._seconds = seconds / (1 + _BACKWARD_RATIO) / LAYERS

    def forward(self, x: Tensor) -> SimpleNamespace:
        """Sleep through the layers, and return an object with a ``loss``, like a transformers model."""
        x = x.detach().requires_grad_()
        gradient = self._gradient = self._gradient.to(x.device)
        for layer in self.layers:
            x = layer(x, gradient, self.slowdown * self._seconds)
        return SimpleNamespace(loss=x.sum())


class _MultiParameterSleepingLayer(nn.Module):
    """A layer with parameters of given shapes that sleeps instead of computing; its gradients are ready
    together.
    """

    def __init__(self, *shapes: tuple[int, ...]) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)

    def forward(self, x: Tensor, draw: Callable[[Tensor], Tensor], seconds: float) -> Tensor:
        for k, weight in enumerate(self.weights, 1):
            x = _SleepFunction.apply(x, weight, draw(weight), seconds if k == len(self.weights) else 0.0)
        return x


class EmulatedGPT2(nn.Module):
    """A model with GPT-2's parameter shapes that sleeps instead of computing.

    Its gradients are Gaussian noise that differs by step and worker. As in the real model, backward starts
    with the output layer, but the gradient of its tied weight is ready last.
    """

    def __init__(self, seconds: float, layers: int, width: int, vocabulary: int, positions: int) -> None:
        super().__init__()
        norm = [(width,), (width,)]
        attention = [(width, 3 * width), (3 * width,), (width, width), (width,)]
        mlp = [(width, 4 * width), (4 * width,), (4 * width, width), (width,)]
        blocks = [_MultiParameterSleepingLayer(*norm, *attention, *norm, *mlp) for _ in range(layers)]
        self.layers = nn.ModuleList(
            [
                _MultiParameterSleepingLayer((vocabulary, width), (positions, width)),
                *blocks,
                _MultiParameterSleepingLayer(*norm),
            ]
        )
        work = [0, *[12 * width] * layers, vocabulary]
        self._seconds = [seconds / (1 + _BACKWARD_RATIO) * share / sum(work) for share in work]
        self.slowdown = 1.0
        # Gradients are slices of this noise, since drawing new values would occupy the processor.
        self._noise = 1e-3 * torch.randn(max(p.numel() for p in self.parameters()) + _WINDOWS)
        self._random = random.Random(dist.get_rank() if dist.is_initialized() else 0)

    def forward(self, x: Tensor) -> SimpleNamespace:
        """Sleep through the layers, and return an object with a ``loss``, like a transformers model."""
        x = x.detach().requires_grad_()
        self._noise = self._noise.to(x.device)
        for layer, seconds in zip(self.layers, self._seconds, strict=True):
            x = layer(x, self._sample_random_gradient, self.slowdown * seconds)
        return SimpleNamespace(loss=x.sum())

    def _sample_random_gradient(self, weight: Tensor) -> Tensor:
        return self._noise.narrow(0, self._random.randrange(_WINDOWS), weight.numel()).view(weight.shape)


def _build_emulated_gpt2(settings: WorkloadSettings) -> EmulatedGPT2:
    layers, width, _, vocabulary, positions = MODELS[settings.model]
    positions = max(positions, settings.block_size)
    if settings.shapes == "scaled":
        numel = settings.parameter_bytes / 4
        scale = math.sqrt(numel / (width * (12 * layers * width + vocabulary + positions)))
        unit = 16 if scale * width >= 128 else 1  # real widths are round numbers
        width = max(1, round(scale * width / unit)) * unit
        positions = math.ceil(scale * positions)
        vocabulary = max(1, round(numel / width) - layers * (12 * width + 13) - positions - 2)
    torch.manual_seed(settings.seed)
    return EmulatedGPT2(settings.step_seconds, layers, width, vocabulary, positions)


def build_model(settings: WorkloadSettings) -> nn.Module:
    """Build the model that the settings describe, identical on every worker, on the default device."""
    if settings.step_seconds and settings.shapes != "uniform":
        return _build_emulated_gpt2(settings)
    if settings.step_seconds:
        return EmulatedModel(settings.step_seconds, round(settings.parameter_bytes / 4))
    # Imported here: emulated workers need not wait for it.
    from transformers import GPT2Config, GPT2LMHeadModel, ResNetConfig, ResNetForImageClassification

    torch.manual_seed(settings.seed)
    if not MODELS[settings.model]:  # the default configuration is ResNet-50
        return ResNetForImageClassification(ResNetConfig(id2label={k: str(k) for k in range(1000)}))
    layers, width, heads, vocabulary, positions = MODELS[settings.model]
    config = GPT2Config(
        vocab_size=vocabulary, n_positions=max(positions, settings.block_size), n_embd=width,
        n_layer=layers, n_head=heads, bos_token_id=0, eos_token_id=0, use_cache=False,
    )  # fmt: skip
    return GPT2LMHeadModel(config)


def make_batch(settings: WorkloadSettings, worker: int, device: torch.device) -> Inputs:
    """Return a batch of random data, different for each worker."""
    generator = torch.Generator().manual_seed(settings.seed + 1 + worker)
    if settings.step_seconds:
        return {"x": torch.zeros(1, device=device)}
    if settings.model == "resnet-50":
        pixels = torch.randn(settings.batch_size, 3, 224, 224, generator=generator)
        labels = torch.randint(0, 1000, (settings.batch_size,), generator=generator)
        return {"pixel_values": pixels.to(device), "labels": labels.to(device)}
    ids = torch.randint(0, 2048, (settings.batch_size, settings.block_size), generator=generator).to(device)
    return {"input_ids": ids, "labels": ids}


def count_parameter_bytes(settings: WorkloadSettings) -> int:
    """Return the bytes of the model's parameters, without allocating them."""
    with torch.device("meta"):
        model = build_model(settings)
    return sum(p.numel() * p.element_size() for p in model.parameters())


def get_slowdown_factor(settings: WorkloadSettings, worker: int, step: int) -> float:
    """Return how many times longer a worker computes in a step, to emulate stragglers.

    It is the same for every training method and in every run.
    """
    slow = settings.slowdown_by_rank
    if slow and worker not in slow:
        return 1.0
    chance = settings.jitter or float(bool(slow))
    drawn = random.Random(f"{settings.seed}/{worker}/{step}").random()
    return slow.get(worker, settings.slowdown) if drawn < chance else 1.0


@dataclass(frozen=True)
class WorkerContext:
    """A worker's rank, device and place in the process group."""

    worker: int
    workers: int
    workers_per_host: int = 1
    device: torch.device = _CPU
    shaped: bool = False  # whether its host is a network namespace with a shaped link
    machine: int = 1  # workers that share this machine's memory

    def gather(self, value: Any) -> list[Any]:
        """Return ``value`` from every worker, by rank. Collective."""
        return messages.gather(value)

    def barrier(self) -> None:
        """Wait for all workers. Collective."""
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)
            dist.barrier(device_ids=[self.device.index])
        else:
            dist.barrier()


def init_worker_context(settings: WorkloadSettings) -> WorkerContext:
    """Initialize the process group from torchrun's variables, and return this worker's rank and device.
    Collective.
    """
    worker = int(os.environ["RANK"])
    workers = int(os.environ["WORLD_SIZE"])
    local = int(os.environ.get("LOCAL_WORLD_SIZE", workers))
    started = RESULT_FILE_VARIABLE in os.environ
    hosts = settings.hosts or 1
    workers_per_host = settings.workers_per_host or 1
    if not started and (settings.hosts or settings.workers_per_host) and hosts * workers_per_host != workers:
        raise LaunchError(
            f"--hosts {hosts} --workers-per-host {workers_per_host} were given to a run of {workers} workers",
            "under a launcher (RANK is set), the launcher decides the number of workers",
            "leave both out under torchrun or accelerate launch, or start the benchmark without a launcher",
        )
    if not started and settings.latency:
        raise LaunchError(
            f"--latency {settings.latency:g} was given under a launcher",
            "only the links of emulated hosts can be delayed",
            "leave it out, or start the benchmark without a launcher",
        )
    machine = workers if started else local
    device = _CPU
    # Use GPUs only if every worker can have its own.
    if torch.cuda.is_available() and torch.cuda.device_count() >= machine:
        device = torch.device("cuda", worker if started else int(os.environ.get("LOCAL_RANK", "0")))
        torch.cuda.set_device(device)
    else:
        torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    if device.type == "cuda":  # on emulated hosts LOCAL_RANK is not the GPU, so NCCL must be told
        dist.init_process_group("nccl", device_id=device)
    else:
        dist.init_process_group("gloo")
    return WorkerContext(worker, workers, local, device, started and settings.link != "none", machine)


class BenchmarkTrainingRun:
    """A new model and optimizer that train on random data with one of the benchmarked methods."""

    def __init__(self, variant: BenchmarkVariant, settings: WorkloadSettings, world: WorkerContext) -> None:
        def make_optimizer(params: Any) -> torch.optim.Optimizer:
            if settings.memory:
                return torch.optim.SGD(params, lr=0.0, foreach=True)
            return torch.optim.AdamW(params, lr=LEARNING_RATE, fused=True)

        self._settings = settings
        self._world = world
        self._model = build_model(settings).to(world.device)
        self._inputs = make_batch(settings, world.worker, world.device)
        self.loop: WrappedModelAndOptimizer = variant.entry.make(
            VariantBuilderInputs(
                self._model,
                make_optimizer,
                variant.argument,
                world.workers_per_host,
                world.workers,
                settings.apart,
                settings.accumadam,
            )
        )

    def step(self, number: int) -> None:
        """Take one training step; the step ``number`` selects which workers are emulated as slow."""
        if isinstance(self._model, EmulatedModel | EmulatedGPT2):
            self._model.slowdown = get_slowdown_factor(self._settings, self._world.worker, number)
        with record_function("hf_decentral: compute"):
            self.loop.module(**self._inputs).loss.backward()
        if self.loop.optimizer is not None:
            self.loop.clock.run(self.loop.optimizer.step)
            self.loop.optimizer.zero_grad()

    def time_steps(self, first_step: int, warmup: int, count: int) -> tuple[float, float | None]:
        """Time ``count`` steps after ``warmup`` steps; return the mean step time and waiting time.

        ``loop.clock`` then holds the time of their updates.

        No barrier follows the warm-up, so communication overlaps with the next step as in a long run. The
        timing thus includes the last warm-up step's exchange, and excludes the last timed step's.

        The mean is used instead of the median because occasional retransmissions add to real training time
        too.
        """
        for number in range(first_step, first_step + warmup):
            self.step(number)
        self.loop.clock.seconds = 0.0
        began = read_clock_after_device_sync(self._world.device)
        waited = self._waited_seconds
        for number in range(first_step + warmup, first_step + warmup + count):
            self.step(number)
        seconds = read_clock_after_device_sync(self._world.device) - began
        return seconds / count, compute_counter_delta_per_step(waited, self._waited_seconds, count)

    def close(self) -> None:
        """Finish pending transfers, then free this run's threads and process groups. Collective."""
        self.loop.finish_transfers()
        self._world.barrier()
        self.loop.close()

    @property
    def _waited_seconds(self) -> float | None:
        return None if self.loop.handle is None else self.loop.handle.waited_seconds


def compute_counter_delta_per_step(before: float | None, after: float | None, steps: int) -> float | None:
    """Return a counter's mean increase per step between two readings, or None if a reading is missing.

    A decrease gives 0; the count of sent bytes drops when a socket closes.
    """
    return None if before is None or after is None else max(0.0, after - before) / steps
