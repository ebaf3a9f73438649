"""Measure a checkpoint's size and a node's host memory, for ``peak_memory.py --checkpoints``.

The processes form two nodes with one disk. Host memory is the growth of anonymous and shared memory since
just before ``train()``, sampled every 5 ms, and added up over a node's processes. The page cache, which
holds mapped files and which the system can reclaim, is left out.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import os
import re
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from accelerate.state import AcceleratorState, GradientState
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.sync.transport import messages

METHODS: dict[str, dict[str, Any]] = {
    "stock": {},
    "stream": {"topology": "complete", "averaging": "stream(4, 2)", "optim": "accumadam"},
    "int4": {"topology": "allreduce", "averaging": "int4"},
}
# What a run saves after its first steps: save_only_model and save_workers.
SAVES = {"save_only_model": (True, None), "save_workers false": (False, False), "save": (False, None)}
# What a method resumes besides its own. Leaving gossip averages the workers, as a resume on other nodes does.
OTHER_CHECKPOINTS = {"stream": ["stock"], "int4": ["stream"]}
LIBC, MMAP_THRESHOLD = ctypes.CDLL(None), -3


def read_bytes(file: str, field: str) -> int:
    return 1024 * int(re.findall(rf"\n{field}:\s+(\d+)", Path(file).read_text())[0])


def read_host_bytes() -> float:
    is_virtual = "tests.virtual_gpu" in sys.modules  # such a GPU's memory is the host's
    before = torch.cuda.memory_allocated()
    used = read_bytes("/proc/self/status", "RssAnon")
    used -= is_virtual * max(before, torch.cuda.memory_allocated())
    return used + read_bytes("/proc/meminfo", "Shmem") / dist.get_world_size()


class HostMemory:
    """Measures peaks above the memory at its creation."""

    def __init__(self, parameters: int) -> None:
        gc.collect()
        LIBC.malloc_trim(0)
        dist.barrier()
        self.parameters, self._before = parameters, read_host_bytes()

    def _sample(self) -> tuple[float, int, float]:
        return time.monotonic(), dist.get_rank(), read_host_bytes() - self._before

    @contextmanager
    def measure(self, label: str, folder: Path | None = None) -> Iterator[None]:
        """Print the peak of the fuller node, and the size of a checkpoint."""
        LIBC.malloc_trim(0)
        samples, ended = [self._sample()], threading.Event()

        def sample() -> None:
            while not ended.wait(0.005):
                samples.append(self._sample())

        threading.Thread(target=sample, daemon=True).start()
        yield
        ended.set()
        latest, peak = np.zeros(dist.get_world_size()), 0.0
        for _, rank, used in sorted(chain(*messages.gather(list(samples)))):
            latest[rank] = used
            peak = max(peak, latest.reshape(2, -1).sum(1).max() / self.parameters)
        if dist.get_rank() == 0 and self.parameters > 10**5:
            size = (
                f"{sum(p.stat().st_size for p in folder.rglob('*')) / self.parameters:.2f}" if folder else ""
            )
            print(f"| {label} | {size} | {peak:.1f} |", flush=True)


def build_trainer(flags: argparse.Namespace, folder: Path, method: str, width: int) -> Any:
    AcceleratorState._reset_state(True)
    GradientState._reset_state()
    options: dict[str, Any] = {
        "max_steps": 4, "save_strategy": "no", "per_device_train_batch_size": 1, "bf16": True,
        "per_device_eval_batch_size": 1, "prediction_loss_only": True, "disable_tqdm": True,
    } | METHODS[method]  # fmt: skip
    if flags.checkpoints.startswith("zero"):
        zero = {"stage": int(flags.checkpoints[-1]), "reduce_bucket_size": 10**5}
        zero |= {
            "stage3_gather_16bit_weights_on_model_save": True,
            "stage3_param_persistence_threshold": width,
        }
        options["deepspeed"] = {"zero_optimization": zero, "bf16": {"enabled": True}}
        options["deepspeed"] |= dict.fromkeys(("train_batch_size", "train_micro_batch_size_per_gpu"), "auto")
    if method != "stock":
        options["hosts"] = ",".join([str(dist.get_world_size() // 2)] * 2)
    if method == "stream" and flags.checkpoints == "ddp":
        options["gossip_between"] = "nodes"
    args = (TrainingArguments if method == "stock" else DecentralizedTrainingArguments)(
        str(folder), **options
    )
    torch.manual_seed(0)
    sizes = {"hidden_size": width, "intermediate_size": 3 * width, "vocab_size": 4 * width}
    config = LlamaConfig(
        num_hidden_layers=flags.layers if width == flags.width else 1, num_attention_heads=2, **sizes
    )
    samples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (64, flags.tokens))]
    trainer = (Trainer if method == "stock" else DecentralizedTrainer)(
        LlamaForCausalLM(config).cuda(),
        args,
        train_dataset=samples,
        eval_dataset=samples[: dist.get_world_size()],
    )
    trainer.remove_callback(PrinterCallback)
    return trainer


class Done(Exception):
    """Ends a run once it has been measured."""


def measure_saves(trainer: Any, method: str) -> None:
    class Save(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_save, step = True, state.global_step
            name, (args.save_only_model, args.save_workers) = list(SAVES.items())[step - 1]
            stack.enter_context(
                memory.measure(f"{method}, {name}", Path(args.output_dir, f"checkpoint-{step}"))
            )

        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            stack.close()
            if state.global_step == len(SAVES):
                with memory.measure(f"{method}, evaluation"):
                    trainer.evaluate()
                raise Done

    stack = ExitStack()
    trainer.add_callback(Save)
    memory = HostMemory(trainer.model.num_parameters())
    with suppress(Done):
        trainer.train()


def measure_resume(trainer: Any, label: str, saved: Path) -> None:
    class Stop(TrainerCallback):
        def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
            raise Done

    trainer.add_callback(Stop)
    with HostMemory(trainer.model.num_parameters()).measure(label), suppress(Done):
        trainer.train(str(saved / f"checkpoint-{len(SAVES)}"))


def measure_all_gather(parameters: int = 1 << 25) -> None:
    """Measure a control: ZeRO-2's gather of a node's weights, which takes host memory on virtual GPUs."""
    node, _ = dist.new_subgroups(dist.get_world_size() // 2)
    weights = torch.ones(node.size(), parameters // node.size(), dtype=torch.bfloat16, device="cuda")
    with HostMemory(parameters).measure("an all-gather alone"):
        dist.all_gather_into_tensor(weights.view(-1), weights[node.rank()], node)


def print_table(flags: argparse.Namespace) -> None:
    """Measure one library, in bytes a parameter."""
    LIBC.mallopt(MMAP_THRESHOLD, 1 << 17)  # so freed tensors return to the system, as large ones do
    os.environ["DS_ACCELERATOR"] = "cuda"
    if flags.checkpoints == "fsdp2":
        os.environ.update(
            ACCELERATE_USE_FSDP="true", FSDP_VERSION="2", FSDP_STATE_DICT_TYPE="FULL_STATE_DICT"
        )
        os.environ["FSDP_AUTO_WRAP_POLICY"] = "TRANSFORMER_BASED_WRAP"
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    if dist.get_rank() == 0:
        print(f"| {flags.checkpoints} | disk | host memory |\n|---|---|---|", flush=True)
    measure_all_gather()
    with tempfile.TemporaryDirectory() as own:
        root = Path(dist.distributed_c10d._get_default_store().compare_set("folder", "", own).decode())
        for method in METHODS:
            for width in (32, flags.width) if method != "int4" else [flags.width]:  # the first loads modules
                measure_saves(build_trainer(flags, root / f"{method}{width}", method, width), method)
            for saved in [method, *OTHER_CHECKPOINTS.get(method, ())]:
                trainer = build_trainer(flags, root, method, flags.width)
                measure_resume(trainer, f"{method}, resume from {saved}", root / f"{saved}{flags.width}")
                del trainer
