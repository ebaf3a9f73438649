"""One worker: with whom it trains, and what: an emulated accelerator, or a real model on random data."""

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

from hf_decentral.bench.launch import STARTED
from hf_decentral.bench.settings import MODELS, Settings
from hf_decentral.bench.variants import Loop, Setup, Variant
from hf_decentral.errors import LaunchError
from hf_decentral.transport import messages
from hf_decentral.transport.stopwatch import read_clock

COPIES = 5
"""Parameters, gradients, Adam's two moments and a receive buffer, in units of the parameters' bytes."""

LAYERS = 16
_COLUMNS = 64  # parameters are matrices, so that a method of low rank has something to do
_WINDOWS = 1 << 16
_CPU = torch.device("cpu")
_BACKWARD = 2  # times as long as forward, as in real models

Inputs = dict[str, Tensor]


class _Sleep(torch.autograd.Function):
    """A layer of an emulated accelerator: it sleeps, so that the processor stays free for the network."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, gradient: Tensor, seconds: float) -> Tensor:
        ctx.gradient, ctx.seconds = gradient, seconds
        if seconds:
            time.sleep(seconds)
        return x + 0

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor, None, None]:
        if ctx.seconds:
            time.sleep(_BACKWARD * ctx.seconds)
        return grads[0], ctx.gradient, None, None


class _Layer(nn.Module):
    """A module of its own, since FSDP2 shards by modules."""

    def __init__(self, rows: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(rows, _COLUMNS))

    def forward(self, x: Tensor, gradient: Tensor, seconds: float) -> Tensor:
        slept: Tensor = _Sleep.apply(x, self.weight, gradient, seconds)  # type: ignore[no-untyped-call]
        return slept


class Emulated(nn.Module):
    """A model of 16 layers whose steps take some seconds, a third of them forward, and no processor."""

    def __init__(self, seconds: float, parameters: int) -> None:
        super().__init__()
        rows = max(1, parameters // LAYERS // _COLUMNS)
        self.layers = nn.ModuleList(_Layer(rows) for _ in range(LAYERS))
        # No buffer: DistributedDataParallel would send it to all workers in every step.
        self._gradient = torch.full((rows, _COLUMNS), 1e-3)
        self.slowdown = 1.0  # how many times longer the next step takes
        self._seconds = seconds / (1 + _BACKWARD) / LAYERS

    def forward(self, x: Tensor) -> SimpleNamespace:
        """``x`` is one number; what comes has a ``loss``, as of a model of transformers."""
        x = x.detach().requires_grad_()
        gradient = self._gradient = self._gradient.to(x.device)
        for layer in self.layers:
            x = layer(x, gradient, self.slowdown * self._seconds)
        return SimpleNamespace(loss=x.sum())


class _Shaped(nn.Module):
    """Parameters of given shapes; backward hands over their gradients after one sleep."""

    def __init__(self, *shapes: tuple[int, ...]) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)

    def forward(self, x: Tensor, draw: Callable[[Tensor], Tensor], seconds: float) -> Tensor:
        for k, weight in enumerate(self.weights, 1):
            x = _Sleep.apply(x, weight, draw(weight), seconds if k == len(self.weights) else 0.0)  # type: ignore[no-untyped-call]
        return x


class EmulatedGPT2(nn.Module):
    """GPT-2's parameters in layers that sleep. Gradients are Gaussian, and differ by step and worker.

    As in the real model, the output layer computes first in backward, and its tied gradient is ready last.
    """

    def __init__(self, seconds: float, layers: int, width: int, vocabulary: int, positions: int) -> None:
        super().__init__()
        norm = [(width,), (width,)]
        attention = [(width, 3 * width), (3 * width,), (width, width), (width,)]
        mlp = [(width, 4 * width), (4 * width,), (4 * width, width), (width,)]
        blocks = [_Shaped(*norm, *attention, *norm, *mlp) for _ in range(layers)]
        self.layers = nn.ModuleList(
            [_Shaped((vocabulary, width), (positions, width)), *blocks, _Shaped(*norm)]
        )
        work = [0, *[12 * width] * layers, vocabulary]
        self._seconds = [seconds / (1 + _BACKWARD) * share / sum(work) for share in work]
        self.slowdown = 1.0
        # Gradients are windows of this noise, since drawing them anew would occupy the processor.
        self._noise = 1e-3 * torch.randn(max(p.numel() for p in self.parameters()) + _WINDOWS)
        self._random = random.Random(dist.get_rank() if dist.is_initialized() else 0)

    def forward(self, x: Tensor) -> SimpleNamespace:
        """See :meth:`Emulated.forward`."""
        x, self._noise = x.detach().requires_grad_(), self._noise.to(x.device)
        for layer, seconds in zip(self.layers, self._seconds, strict=True):
            x = layer(x, self._draw, self.slowdown * seconds)
        return SimpleNamespace(loss=x.sum())

    def _draw(self, weight: Tensor) -> Tensor:
        return self._noise.narrow(0, self._random.randrange(_WINDOWS), weight.numel()).view(weight.shape)


def _emulated_gpt2(settings: Settings) -> EmulatedGPT2:
    layers, width, _, vocabulary, positions = MODELS[settings.model]
    positions = max(positions, settings.block_size)
    if settings.shapes == "scaled":
        numbers = settings.parameter_bytes / 4
        scale = math.sqrt(numbers / (width * (12 * layers * width + vocabulary + positions)))
        unit = 16 if scale * width >= 128 else 1  # real widths are round numbers
        width, positions = max(1, round(scale * width / unit)) * unit, math.ceil(scale * positions)
        vocabulary = max(1, round(numbers / width) - layers * (12 * width + 13) - positions - 2)
    torch.manual_seed(settings.seed)
    return EmulatedGPT2(settings.step_seconds, layers, width, vocabulary, positions)


def build(settings: Settings) -> nn.Module:
    """The model of the settings, the same on every worker, on the default device."""
    if settings.step_seconds and settings.shapes != "uniform":
        return _emulated_gpt2(settings)
    if settings.step_seconds:
        return Emulated(settings.step_seconds, round(settings.parameter_bytes / 4))
    # Imported here: emulated workers need not wait for it.
    from transformers import GPT2Config, GPT2LMHeadModel, ResNetConfig, ResNetForImageClassification

    torch.manual_seed(settings.seed)
    if not MODELS[settings.model]:  # the defaults of its configuration are the 50 layers
        return ResNetForImageClassification(ResNetConfig(id2label={k: str(k) for k in range(1000)}))
    layers, width, heads, vocabulary, positions = MODELS[settings.model]
    config = GPT2Config(
        vocab_size=vocabulary, n_positions=max(positions, settings.block_size), n_embd=width,
        n_layer=layers, n_head=heads, bos_token_id=0, eos_token_id=0, use_cache=False,
    )  # fmt: skip
    return GPT2LMHeadModel(config)


def batch(settings: Settings, worker: int, device: torch.device) -> Inputs:
    """A batch of random data, another one for each worker."""
    numbers = torch.Generator().manual_seed(settings.seed + 1 + worker)
    if settings.step_seconds:
        return {"x": torch.zeros(1, device=device)}
    if settings.model == "resnet-50":
        pixels = torch.randn(settings.batch_size, 3, 224, 224, generator=numbers)
        labels = torch.randint(0, 1000, (settings.batch_size,), generator=numbers)
        return {"pixel_values": pixels.to(device), "labels": labels.to(device)}
    ids = torch.randint(0, 2048, (settings.batch_size, settings.block_size), generator=numbers).to(device)
    return {"input_ids": ids, "labels": ids}


def parameter_bytes(settings: Settings) -> int:
    """Bytes of the model's parameters, without making them."""
    with torch.device("meta"):
        model = build(settings)
    return sum(p.numel() * p.element_size() for p in model.parameters())


def slowdown(settings: Settings, worker: int, step: int) -> float:
    """How many times longer a worker computes in a step: the same in every variant and every run."""
    slow = settings.slow
    if slow and worker not in slow:
        return 1.0
    chance = settings.jitter or float(bool(slow))
    drawn = random.Random(f"{settings.seed}/{worker}/{step}").random()
    return slow.get(worker, settings.slowdown) if drawn < chance else 1.0


@dataclass(frozen=True)
class World:
    """Where a worker stands."""

    worker: int
    workers: int
    workers_per_host: int = 1
    device: torch.device = _CPU
    shaped: bool = False  # whether its host is a network namespace with a shaped link
    machine: int = 1  # workers that share this machine's memory

    def gather(self, value: Any) -> list[Any]:
        """The value of every worker. Collective."""
        return messages.gather(value)

    def together(self) -> None:
        """Wait for all workers. Collective."""
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)
            dist.barrier(device_ids=[self.device.index])
        else:
            dist.barrier()


def join(settings: Settings) -> World:
    """Join the workers that torchrun's variables describe. Collective."""
    worker, workers = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    local = int(os.environ.get("LOCAL_WORLD_SIZE", workers))
    started = STARTED in os.environ
    hosts, workers_per_host = settings.hosts or 1, settings.workers_per_host or 1
    if not started and (settings.hosts or settings.workers_per_host) and hosts * workers_per_host != workers:
        raise LaunchError(
            f"--hosts {hosts} --workers-per-host {workers_per_host} were given to a run of {workers} workers",
            "where a launcher has started the workers (RANK is set), it says how many there are",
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
    if torch.cuda.is_available() and torch.cuda.device_count() >= machine:  # one for each
        device = torch.device("cuda", worker if started else int(os.environ.get("LOCAL_RANK", "0")))
        torch.cuda.set_device(device)
    else:
        torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    if device.type == "cuda":  # on emulated hosts LOCAL_RANK is not the GPU, so NCCL must be told
        dist.init_process_group("nccl", device_id=device)
    else:
        dist.init_process_group("gloo")
    return World(worker, workers, local, device, started and settings.link != "none", machine)


class Trainee:
    """A fresh model that trains under a variant."""

    def __init__(self, variant: Variant, settings: Settings, world: World) -> None:
        def optimizer(params: Any) -> torch.optim.Optimizer:
            if settings.memory:
                return torch.optim.SGD(params, lr=0.0, foreach=True)
            return torch.optim.AdamW(params, lr=1e-4)

        self._settings, self._world = settings, world
        self._model = build(settings).to(world.device)
        self._inputs = batch(settings, world.worker, world.device)
        self.loop: Loop = variant.entry.make(
            Setup(
                self._model,
                optimizer,
                variant.argument,
                world.workers_per_host,
                world.workers,
                settings.apart,
            )
        )

    def step(self, number: int) -> None:
        """Take a training step; the number says who is slow in it."""
        if isinstance(self._model, Emulated | EmulatedGPT2):
            self._model.slowdown = slowdown(self._settings, self._world.worker, number)
        with record_function("hf_decentral: compute"):
            self.loop.called(**self._inputs).loss.backward()
        if self.loop.optimizer is not None:
            self.loop.optimizer.step()
            self.loop.optimizer.zero_grad()

    def steps(self, first: int, warmup: int, count: int) -> tuple[float, float | None]:
        """Seconds of a step, and those in which it waited for others; the mean over ``count`` steps.

        There is no barrier before them: as in steady state, they wait for the exchange that the step before
        them began, and not for their own last one. The mean and not the median: on a crowded wire a message
        is lost now and then and sent again, and training takes the sum of all steps.
        """
        for number in range(first, first + warmup):
            self.step(number)
        began, waited = read_clock(self._world.device), self._waited
        for number in range(first + warmup, first + warmup + count):
            self.step(number)
        seconds = read_clock(self._world.device) - began
        return seconds / count, growth(waited, self._waited, count)

    def close(self) -> None:
        """Let everything arrive, then free the variant's threads and process groups. Collective."""
        self.loop.settle()
        self._world.together()
        self.loop.close()

    @property
    def _waited(self) -> float | None:
        return None if self.loop.handle is None else self.loop.handle.waited_seconds


def growth(before: float | None, after: float | None, steps: int) -> float | None:
    """How much a count grew in a step; None where nobody counts. A connection that closed takes its count."""
    return None if before is None or after is None else max(0.0, after - before) / steps
