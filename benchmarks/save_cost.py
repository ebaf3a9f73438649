"""Measure for how long a Trainer's save stops training, for ``compression_cost.py``.

Two processes train a Llama of 15M parameters as two machines with one disk. A stop lasts from the end of a
step to the beginning of the next. Its wall time is the slower process's, and its CPU time is the sum of both
processes with all their threads. In each round, every way trains a new model and saves it several times.

Most ways store more bytes than the stock Trainer. So a control writes the same files again from memory, with
``torch.save`` and safetensors alone: it gathers nothing, and computes no checksum. It is timed before and
after it has flushed the files to the disk, which this package does and the stock Trainer does not.
"""

from __future__ import annotations

import gc
import os
import shutil
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from accelerate import PartialState
from safetensors.torch import load, save_file
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.job.checkpoint.folder import parse_writing_rank
from hf_decentral.sync.transport import messages

WAYS: dict[str, dict[str, Any]] = {
    "stock": {},
    "plain": {"topology": "allreduce", "averaging": "plain"},
    "int4": {"topology": "allreduce", "averaging": "int4"},
    "split": {"topology": "allreduce", "averaging": "split"},
    "gossip": {"topology": "complete", "optim": "accumadam"},
    "stream": {"topology": "complete", "averaging": "stream(4, 2)", "optim": "accumadam"},
}
MODEL = {
    "vocab_size": 4096,
    "hidden_size": 512,
    "intermediate_size": 1024,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
}
SAVED_STEPS = (4, 5, 6)  # by which every way has all its state
TOKENS = 16


class SaveCost(NamedTuple):
    """The medians of one way's saves, and of its controls."""

    wall_seconds: float
    cpu_seconds: float
    bytes_written: float
    control_wall_seconds: float
    control_cpu_seconds: float
    flushed_wall_seconds: float


class Stopwatch:
    """Times work that both processes begin together."""

    def __init__(self) -> None:
        dist.barrier()
        self._wall = time.perf_counter()
        self._cpu = time.process_time()

    def stop(self) -> tuple[float, float]:
        """Return the longest wall time and the total CPU time. Collective."""
        times = messages.gather((time.perf_counter() - self._wall, time.process_time() - self._cpu))
        return max(wall for wall, _ in times), sum(cpu for _, cpu in times)


class TimedSaves(TrainerCallback):
    """Asks for the saves, and times each with its control."""

    def __init__(self) -> None:
        self.costs: list[SaveCost] = []

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save = state.global_step in SAVED_STEPS
        self._stopwatch = Stopwatch()

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step not in SAVED_STEPS:
            return
        seconds = self._stopwatch.stop()
        folder = Path(args.output_dir, f"checkpoint-{state.global_step}")
        size = sum(path.stat().st_size for path in folder.iterdir())
        self.costs.append(SaveCost(*seconds, size, *time_control(folder)))
        if args.process_index == 0:
            shutil.rmtree(folder)


def time_control(folder: Path) -> tuple[float, float, float]:
    """Write a checkpoint's tensors again, each file by its process. Return the wall and CPU time of that,
    and the wall time until the files are on the disk.
    """
    paths = [path for path in folder.iterdir() if (parse_writing_rank(path.name) or 0) == dist.get_rank()]
    states = {path: torch.load(path, weights_only=False) for path in paths if path.suffix == ".pt"}
    weights = {path: load(path.read_bytes()) for path in paths if path.suffix == ".safetensors"}
    dist.barrier()  # the other process has listed the files
    for path in paths:
        path.unlink()

    stopwatch = Stopwatch()
    for path, state in states.items():
        torch.save(state, path)
    for path, tensors in weights.items():
        save_file(tensors, path)
    written = stopwatch.stop()
    for path in (*states, *weights):
        with path.open("rb") as file:
            os.fsync(file.fileno())
    return *written, stopwatch.stop()[0]


def build_trainer(way: str, folder: str) -> Trainer:
    steps = max(SAVED_STEPS) + 1
    options: dict[str, Any] = {
        "max_steps": steps,
        "per_device_train_batch_size": 1,
        "save_strategy": "no",
        "use_cpu": True,
        "disable_tqdm": True,
        "ddp_find_unused_parameters": False,
    }
    set_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**MODEL))
    tokens = torch.randint(MODEL["vocab_size"], (2 * steps, TOKENS))
    samples = [{"input_ids": ids, "labels": ids} for ids in tokens]
    if way == "stock":
        trainer = Trainer(model, TrainingArguments(folder, **options), train_dataset=samples)
    else:
        args = DecentralizedTrainingArguments(folder, hosts="1,1", **options, **WAYS[way])
        trainer = DecentralizedTrainer(model, args, train_dataset=samples)
    trainer.remove_callback(PrinterCallback)
    return trainer


def measure_saves(ways: Sequence[str], rounds: int) -> dict[str, SaveCost]:
    """Return the cost of a save for ``"stock"`` and for each of ``ways``, keys of ``WAYS``. Collective."""
    PartialState(cpu=True)
    saves = {way: TimedSaves() for way in ("stock", *ways)}
    with tempfile.TemporaryDirectory() as own_folder:
        folder = messages.gather(own_folder)[0]
        for _ in range(rounds):
            for way, callback in saves.items():
                gc.collect()  # which frees the last way's Trainer
                trainer = build_trainer(way, folder)
                trainer.add_callback(callback)
                trainer.train()
                del trainer
        dist.barrier()
    return {way: SaveCost(*map(median, zip(*saved.costs, strict=True))) for way, saved in saves.items()}
