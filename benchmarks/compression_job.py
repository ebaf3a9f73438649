"""The jobs that compression_cost.py measures: fixed gradients of real shapes, in a loop or a Trainer."""

from __future__ import annotations

import gc
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from itertools import pairwise
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
import transformers as hf
from accelerate import Accelerator, PartialState
from accelerate.state import AcceleratorState, GradientState
from accelerate.utils import DistributedDataParallelKwargs, DistributedType
from node_job import start_deepspeed_on_cpus
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer, DecentralizedTrainingArguments

STOCK = "stock"
POWER_SGD = "PowerSGD"
POWER_SGD_RANK = 4
INTERFACES = ("loop", "trainer", "fsdp2", "zero2")
GRADIENT_SETS = 3  # that take turns, so that the residuals stay small
TENSORS_PER_LAYER = 9
FSDP2 = {
    "ACCELERATE_USE_FSDP": "true",
    "FSDP_VERSION": "2",
    "FSDP_AUTO_WRAP_POLICY": "TRANSFORMER_BASED_WRAP",
}
ZERO2 = {
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 10**7},
    "train_batch_size": "auto",
    "train_micro_batch_size_per_gpu": "auto",
}


def build_llama(width: int, layers: int, words: int = 1024) -> hf.LlamaForCausalLM:
    config = hf.LlamaConfig(
        vocab_size=words,
        hidden_size=width,
        intermediate_size=width // 3 * 8,
        num_hidden_layers=layers,
        num_attention_heads=4,
    )
    return hf.LlamaForCausalLM(config)


def build_adapter(layers: int) -> nn.Module:
    return get_peft_model(build_llama(1024, layers), LoraConfig(r=16, target_modules="all-linear"))


def build_wide_matrices(count: int) -> nn.Module:
    return nn.Sequential(*(nn.Linear(1024, 2048, bias=False) for _ in range(count)))


def build_experts() -> nn.Module:
    sizes = {"vocab_size": 1024, "hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 4}
    return hf.MixtralForCausalLM(hf.MixtralConfig(num_attention_heads=8, **sizes))


def build_resnet18() -> nn.Module:
    config = hf.ResNetConfig(layer_type="basic", depths=[2] * 4, hidden_sizes=[64, 128, 256, 512])
    return hf.ResNetModel(config)


MODELS: dict[str, Callable[[], nn.Module]] = {
    "wide": partial(build_wide_matrices, 8),
    "lora": partial(build_adapter, 8),
    "lora224": partial(build_adapter, 16),
    "small": lambda: build_llama(96, 32).model.layers,
    "vocabulary": lambda: hf.GPT2LMHeadModel(hf.GPT2Config(n_embd=256, n_layer=4, n_head=4)),
    "experts": build_experts,
    "vision": build_resnet18,
    "bf16": lambda: build_llama(512, 4).bfloat16(),
}


@cache
def list_trained_parameters(model: str) -> list[tuple[str, Tensor]]:
    """Return a model's trained parameters, without their values."""
    with torch.device("meta"):
        return [(name, p) for name, p in MODELS[model]().named_parameters() if p.requires_grad]


class Layer(nn.Module):
    """Some weights, whose gradients are slices of the given noise."""

    def __init__(self, parameters: list[tuple[str, Tensor]]) -> None:
        super().__init__()
        weights = {name.replace(".", "-"): torch.zeros_like(p, device="cpu") for name, p in parameters}
        self.weights = nn.ParameterDict(weights)

    def forward(self, noise: Tensor) -> Tensor:
        products = [
            weight.flatten().dot(noise[index : index + weight.numel()])
            for index, weight in enumerate(self.weights.values())
        ]
        return torch.stack(products).sum()


class FixedGradients(nn.Module):
    """Has the trained parameters of a real model, and passes that cost next to nothing."""

    _no_split_modules = ("Layer",)

    def __init__(self, model: str) -> None:
        super().__init__()
        parameters = list_trained_parameters(model)
        starts = range(0, len(parameters), TENSORS_PER_LAYER)
        self.layers = nn.ModuleList(Layer(parameters[start : start + TENSORS_PER_LAYER]) for start in starts)
        size = max(p.numel() for _, p in parameters) + len(parameters) * TENSORS_PER_LAYER
        generator = torch.Generator().manual_seed(dist.get_rank())
        noise = torch.randn(GRADIENT_SETS, size, generator=generator)
        self.noise = noise.to("cuda" if torch.cuda.is_available() else "cpu", parameters[0][1].dtype)
        self.passes = 0

    def forward(self, input_ids: Tensor) -> dict[str, Tensor]:
        self.passes += 1
        noise = self.noise[self.passes % GRADIENT_SETS]
        losses = [layer(noise[index * TENSORS_PER_LAYER :]) for index, layer in enumerate(self.layers)]
        return {"loss": torch.stack(losses).sum()}


class Job(NamedTuple):
    """A few steps of training."""

    model: str  # a key of MODELS
    way: str  # STOCK, POWER_SGD or a gradient format
    interface: str = "loop"


def describe_hosts() -> str:
    """Return the setting ``hosts`` that makes two machines of the processes."""
    return ",".join([str(dist.get_world_size() // 2)] * 2)


def register_power_sgd(model: nn.parallel.DistributedDataParallel) -> None:
    def hook(state, bucket):  # DDP compares a hook's annotations, which would be strings here
        future = powerSGD_hook.powerSGD_hook(state, bucket)
        future.wait()  # over gloo, two buckets in flight could be taken in different orders
        return future

    state = powerSGD_hook.PowerSGDState(
        None, POWER_SGD_RANK, start_powerSGD_iter=2, batch_tensors_with_same_shape=True
    )
    model.register_comm_hook(state, hook)


def run_loop(job: Job, steps: int, on_step: Callable[[], None]) -> None:
    ddp_options = DistributedDataParallelKwargs(gradient_as_bucket_view=True)
    accelerator = Accelerator(cpu=not torch.cuda.is_available(), kwargs_handlers=[ddp_options])
    plugin = None
    if job.way not in (STOCK, POWER_SGD):
        plugin = DecentralizedPlugin("allreduce", averaging=job.way, hosts=describe_hosts())
        plugin.attach(accelerator)
    model = FixedGradients(job.model).to(accelerator.device)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    model, optimizer = accelerator.prepare(model, optimizer)
    if job.way == POWER_SGD:
        register_power_sgd(model)
    batch = torch.zeros(1, device=accelerator.device)
    on_step()
    for _ in range(steps):
        accelerator.backward(model(batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        on_step()
    if plugin:
        plugin.handler.close()
    accelerator.free_memory()


class StepListener(hf.TrainerCallback):
    def __init__(self, on_step: Callable[[], None]) -> None:
        self._on_step = on_step

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        self._on_step()

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        self._on_step()


def run_trainer(
    model: nn.Module, settings: dict[str, Any], steps: int, on_step: Callable[[], None], **flags: Any
) -> Any:
    """Train with this package's Trainer, or with the stock one if there are no settings, and return it."""
    flags |= {
        "output_dir": tempfile.gettempdir(),  # nothing is saved
        "max_steps": steps, "per_device_train_batch_size": 1, "use_cpu": not torch.cuda.is_available(),
        "ddp_find_unused_parameters": False, "dataloader_pin_memory": False, "save_strategy": "no",
        "logging_strategy": "no", "log_level": "error", "report_to": "none", "disable_tqdm": True,
    }  # fmt: skip
    sentences = torch.randint(1024, (steps * dist.get_world_size(), 32))
    samples = [{"input_ids": ids, "labels": ids} for ids in sentences]
    if settings:
        arguments = DecentralizedTrainingArguments(**flags, **settings, hosts=describe_hosts())
    else:
        arguments = hf.TrainingArguments(**flags)
    if "FSDP_VERSION" in os.environ and arguments.use_cpu:  # Accelerate offers FSDP only on accelerators
        PartialState._shared_state["distributed_type"] = DistributedType.MULTI_GPU
    trainer = (DecentralizedTrainer if settings else hf.Trainer)(model, arguments, train_dataset=samples)
    trainer.remove_callback(hf.PrinterCallback)
    trainer.add_callback(StepListener(on_step))
    trainer.train()
    return trainer


@contextmanager
def start_afresh(variables: dict[str, str]) -> Iterator[None]:
    """Return a context with these variables, in which nothing of the earlier jobs is left."""
    gc.collect()  # or an earlier job's plugin would still listen to every step
    AcceleratorState._reset_state(True)
    GradientState._reset_state()
    with patch.dict(os.environ, variables):
        yield


def measure_steps(job: Job, steps: int, read_counter: Callable[[], float]) -> list[float]:
    """Run a job, and return how far a counter went in each step. Collective."""
    readings: list[float] = []

    def on_step() -> None:
        readings.append(read_counter())

    with start_afresh(FSDP2 if job.interface == "fsdp2" else {}):
        if job.interface == "loop":
            run_loop(job, steps, on_step)
        else:
            settings = {} if job.way == STOCK else {"topology": "allreduce", "averaging": job.way}
            deepspeed = ZERO2 if job.interface == "zero2" else None
            if deepspeed and not torch.cuda.is_available():
                start_deepspeed_on_cpus()
            trainer = run_trainer(FixedGradients(job.model), settings, steps, on_step, deepspeed=deepspeed)
            is_sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
            if is_sharded != (job.interface != "trainer"):
                raise RuntimeError(f"the Trainer did not use the interface of {job}")
    return [end - start for start, end in pairwise(readings)]
