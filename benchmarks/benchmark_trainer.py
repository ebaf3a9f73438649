"""Compare the step time of DecentralizedTrainer with that of the stock Trainer, in alternating blocks.

    accelerate launch --config_file accelerate_configs/decentralized_aer.yaml benchmarks/benchmark_trainer.py
    torchrun --nproc-per-node 4 benchmarks/benchmark_trainer.py --variants stock allreduce aer --blocks 9
    python benchmarks/benchmark_trainer.py --link 1gbit --model openai-community/gpt2 --variants alone stock

Each block trains the same model on random tokens, and records the slowest worker's median step time.

    stock               transformers' Trainer under DDP
    alone               transformers' Trainer on each worker, without any communication
    allreduce+int4      a DecentralizedTrainer, as TOPOLOGY[+AVERAGING]; allreduce+bf16 is torch's bf16 hook
    allreduce+auto      chooses again in each block, in five more steps, which no variant then counts
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import torch
import torch.distributed as dist
from accelerate import PartialState
from rich.console import Console
from rich.table import Table
from tqdm import tqdm
from transformers import (
    AutoModelForCausalLM,
    GPT2Config,
    GPT2LMHeadModel,
    HfArgumentParser,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

from hf_decentral.errors import LaunchError, exit_without_traceback, out_of_range_error
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.sync.allreduce.choice import TIMED_STEPS
from hf_decentral.sync.codecs.gradients.formats import list_choices
from hf_decentral.sync.transport import messages
from hf_decentral.tools.bench.baseline import tune_ddp
from hf_decentral.tools.bench.launch import exit_on_signals, run_workers
from hf_decentral.tools.experiments.launchers import emulate_hosts
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.utils.files import write_json

EMULATED = "BENCHMARK_ON_EMULATED_HOST"  # set in the workers that --link starts


@dataclass
class Arguments:
    variants: list[str] = field(
        default_factory=lambda: ["stock", "allreduce", "aer"],
        metadata={"help": "stock, alone, or TOPOLOGY[+AVERAGING]; the first is the baseline"},
    )
    blocks: int = field(default=7, metadata={"help": "blocks of each variant"})
    steps: int = field(default=12, metadata={"help": "steps in a block"})
    warmup: int = field(default=3, metadata={"help": "first steps of a block, which are not counted"})
    model: str | None = field(default=None, metadata={"help": "a pretrained model instead of a small GPT-2"})
    optim: str = "adamw_torch_fused"
    n_layer: int = 4
    n_embd: int = 256
    block_size: int = 64
    batch_size: int = 4
    apart: bool = field(default=False, metadata={"help": "treat every worker as a separate host"})
    link: str | None = field(default=None, metadata={"help": "emulate hosts with this rate, such as 1gbit"})
    hosts: int = field(default=2, metadata={"help": "the number of hosts that --link emulates"})
    json: str | None = field(default=None, metadata={"help": "write the result to this JSON file"})


class StepTimer(TrainerCallback):
    """A callback that records the duration of each step."""

    decides_alike = True  # it never changes the control flags, so the workers need not synchronize them

    def __init__(self) -> None:
        self.seconds: list[float] = []

    def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
        self._began = time.perf_counter()

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        if torch.accelerator.is_available():
            torch.accelerator.synchronize()
        self.seconds.append(time.perf_counter() - self._began)


def build_model(args: Arguments) -> Any:
    """Return the same model in every block."""
    set_seed(0)
    if args.model:
        return AutoModelForCausalLM.from_pretrained(args.model)
    size = {"n_positions": args.block_size, "n_embd": args.n_embd, "n_layer": args.n_layer}
    model = GPT2LMHeadModel(GPT2Config(vocab_size=2048, n_head=max(1, args.n_embd // 64), **size))
    model.loss_type = "ForCausalLM"
    return model


def time_block(variant: str, args: Arguments, data: list[dict[str, Any]], folder: str) -> float:
    """Train one block, and return the median step time of the slowest worker in seconds."""
    model = build_model(args)
    topology, _, averaging = variant.partition("+")
    any_chooses = any(list_choices(name.partition("+")[2]) for name in args.variants)
    choosing = 1 + TIMED_STEPS if any_chooses else 0
    common = {
        "output_dir": folder, "max_steps": choosing + args.steps, "report_to": "none", "disable_tqdm": True,
        "per_device_train_batch_size": args.batch_size, "save_strategy": "no", "logging_strategy": "no",
        "optim": args.optim, "use_cpu": should_use_cpu(), "log_level": "error",
    }  # fmt: skip
    timer = StepTimer()
    if variant in ("stock", "alone"):
        trainer = Trainer(model, TrainingArguments(**common), train_dataset=data, callbacks=[timer])
        if variant == "alone":
            trainer.accelerator.prepare_model = lambda model, **_: model  # not wrapped in DDP
    else:
        hosts = ",".join("1" * PartialState().num_processes) if args.apart else None
        ours = DecentralizedTrainingArguments(
            **common, topology=topology, averaging=averaging or "plain", hosts=hosts
        )
        trainer = DecentralizedTrainer(model, ours, train_dataset=data, callbacks=[timer])
    if topology in ("stock", "allreduce"):
        tune_ddp(trainer.accelerator)
    trainer.train()
    return float(max(messages.gather(median(timer.seconds[choosing + args.warmup :]))))


def compare_steps(args: Arguments, folder: str) -> dict[str, Any]:
    """Time the variants' steps in alternating blocks; print a table, and return its rows."""
    generator = torch.Generator().manual_seed(0)
    ids = torch.randint(0, 2048, (512, args.block_size), generator=generator)
    data = [{"input_ids": row, "labels": row} for row in ids]
    measured: dict[str, list[float]] = {variant: [] for variant in args.variants}
    for _ in tqdm(range(args.blocks), desc="rounds of blocks", disable=dist.get_rank() != 0):
        for variant in args.variants:
            measured[variant].append(time_block(variant, args, data, folder))
    return {"rows": print_table("step, ms", measured)}


def rerun_on_emulated_hosts(link: str, args: Arguments) -> None:
    """Run this command once on each emulated host."""
    if "RANK" in os.environ:
        raise LaunchError(
            f"--link {link} was given under a launcher",
            "only the links of emulated hosts can be limited",
            "leave it out, or start this script with python",
        )
    build_model(args)  # downloads it, since emulated hosts reach only each other
    with exit_on_signals(), ExitStack() as stack:
        hosts = emulate_hosts(stack, link, args.hosts)
        run_workers(hosts, 1, [sys.executable, *sys.argv], {EMULATED: "1", "HF_HUB_OFFLINE": "1"})


def main() -> None:
    (args,) = HfArgumentParser(Arguments).parse_args_into_dataclasses()
    if args.steps <= args.warmup:
        raise out_of_range_error(
            "steps", args.steps, f"more than the {args.warmup} of --warmup", "raise --steps"
        )
    if args.link and EMULATED not in os.environ:
        rerun_on_emulated_hosts(args.link, args)
        return
    PartialState(cpu=should_use_cpu())
    result = compare_steps(args, tempfile.mkdtemp())
    if args.json and dist.get_rank() == 0:
        write_json(Path(args.json), {"workers": dist.get_world_size(), **result})
    dist.destroy_process_group()


def print_table(heading: str, measured: dict[str, list[float]]) -> dict[str, Any]:
    """Print and return each variant's median time, and its ratio to the first variant in the same round."""
    first, baseline = next(iter(measured.items()))
    table = Table("variant", heading, f"ratio to {first}", "quartiles")
    rows = {}
    for variant, seconds in measured.items():
        ratios = [own / other for own, other in zip(seconds, baseline, strict=True)]
        low, _, high = quantiles(ratios, n=4) if len(ratios) > 1 else (ratios * 3)
        rows[variant] = {"step_seconds": median(seconds), "ratio": median(ratios), "quartiles": [low, high]}
        table.add_row(
            variant, f"{median(seconds) * 1e3:.1f}", f"{median(ratios):.3f}", f"{low:.3f} to {high:.3f}"
        )
    if dist.get_rank() == 0:
        Console(width=100).print(table)
    return rows


if __name__ == "__main__":
    with exit_without_traceback():
        main()
