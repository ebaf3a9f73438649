"""Compare the step time of DecentralizedTrainer with that of the stock Trainer, in alternating blocks.

    accelerate launch --config_file accelerate_configs/decentralized_aer.yaml benchmarks/benchmark_trainer.py
    torchrun --nproc-per-node 4 benchmarks/benchmark_trainer.py --variants stock allreduce aer --blocks 9
    python benchmarks/benchmark_trainer.py --link 1gbit --model openai-community/gpt2 --variants alone stock

Each block trains the same model on random tokens, and records the slowest worker's median step time.

    stock               transformers' Trainer under DDP
    alone               transformers' Trainer on each worker, without any communication
    allreduce+int4      a DecentralizedTrainer, as TOPOLOGY[+AVERAGING]; allreduce+bf16 is torch's bf16 hook
    allreduce+auto      chooses again in each block, in five more steps, which no variant then counts

A fast GPU finishes the paper's translation step about as soon as Python has launched it. This times that work
of the host's, on CPUs:

    torchrun --nproc-per-node 2 benchmarks/benchmark_trainer.py --host_work

It trains Transformer base's layers at width 16 on a few short sentences, so that arithmetic is negligible,
with the Trainer and recipe of finetune_translation.py. It reads the training thread's CPU time, so waiting
does not count. A second table has the time from the end of a backward pass, where the stock Trainer waits for
the GPU, to the next forward pass. The variants are topologies, and:

    decent_dp           nn.Transformer under the authors' Decent-DP and its AccumAdam; needs the extra rivals
"""

from __future__ import annotations

import json
import os
import random
import runpy
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import islice
from pathlib import Path
from statistics import mean, median, quantiles
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from accelerate import PartialState
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from tqdm import tqdm
from transformers import (
    AutoModelForCausalLM,
    GPT2Config,
    GPT2LMHeadModel,
    HfArgumentParser,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    get_inverse_sqrt_schedule,
    set_seed,
)

from hf_decentral.errors import LaunchError, exit_without_traceback, out_of_range_error
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.sync.allreduce.choice import TIMED_STEPS
from hf_decentral.sync.codecs.gradients.formats import list_choices
from hf_decentral.sync.transport import messages
from hf_decentral.tools.bench.baseline import tune_ddp
from hf_decentral.tools.bench.launch import exit_on_signals, run_workers
from hf_decentral.tools.experiments.catalog import find_bundled_file
from hf_decentral.tools.experiments.launchers import emulate_hosts
from hf_decentral.tools.text.models import SIZES
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.utils.files import advise_installing_extra, write_json

EMULATED = "BENCHMARK_ON_EMULATED_HOST"  # set in the workers that --link starts
RIVAL = "decent_dp"
NARROW = SIZES["base"]._replace(width=16, feed_forward=64)
BATCH_TOKENS, LONGEST = 16, 8  # under --host_work: of a worker's batch, and of a sentence


@dataclass
class Arguments:
    variants: list[str] = field(
        default_factory=list,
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
    host_work: bool = field(default=False, metadata={"help": "time the host in the paper's translation step"})

    def __post_init__(self) -> None:
        # Like the rival, `complete` exchanges in every step. On two workers, `aer` skips every second.
        defaults = [RIVAL, "allreduce", "complete"] if self.host_work else ["stock", "allreduce", "aer"]
        self.variants = self.variants or defaults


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
    for _ in count_rounds(args):
        for variant in args.variants:
            measured[variant].append(time_block(variant, args, data, folder))
    return {"rows": print_table("step, ms", measured)}


def count_rounds(args: Arguments) -> Iterable[int]:
    """Return the numbers of the rounds of blocks, with a progress bar on worker 0."""
    return tqdm(range(args.blocks), desc="rounds of blocks", disable=dist.get_rank() != 0)


class HostSeconds(NamedTuple):
    """The CPU time of a median step."""

    step: float
    after_backward: float


class PassClock:
    """Records this thread's CPU time where a forward pass begins, and where a backward pass ends."""

    def __init__(self, model: nn.Module) -> None:
        self._begins: list[float] = []
        self._ends: list[float] = []
        model.register_forward_pre_hook(lambda *_: self._begins.append(time.thread_time()))

    def run_backward(self, backward: Callable[..., object], *args: Any, **kwargs: Any) -> None:
        """Call ``backward``, and record when it ends."""
        backward(*args, **kwargs)
        self._ends.append(time.thread_time())

    def compute_medians(self, warmup: int) -> HostSeconds:
        """Return the medians of the steps that follow the first ``warmup``."""
        steps = list(zip(self._begins, self._ends, self._begins[1:], strict=False))[warmup:]
        return HostSeconds(
            median(following - begin for begin, _, following in steps),
            median(following - end for _, end, following in steps),
        )


class TorchTransformer(nn.Module):
    """The same translation model, made of ``nn.Transformer`` as the paper's authors' is."""

    def __init__(self, vocabulary: int) -> None:
        super().__init__()
        layers, width, heads, feed_forward, dropout = NARROW
        self.embedding, self.dropout = nn.Embedding(vocabulary, width), nn.Dropout(dropout)
        self.positions = nn.Buffer(torch.randn(LONGEST, width))  # their values cost no time
        self.layers = nn.Transformer(width, heads, layers, layers, feed_forward, dropout, batch_first=True)

    def _embed(self, ids: Tensor) -> Tensor:
        return self.dropout(self.embedding(ids) * NARROW.width**0.5 + self.positions[: ids.size(1)])

    def forward(self, source: Tensor, target: Tensor, is_padding: Tensor) -> Tensor:
        hidden = self.layers(
            self._embed(source),
            self._embed(target),
            tgt_mask=nn.Transformer.generate_square_subsequent_mask(target.size(1)),
            src_key_padding_mask=is_padding,
            memory_key_padding_mask=is_padding,
            tgt_is_causal=True,
        )
        return nn.functional.linear(hidden, self.embedding.weight)


@cache
def write_pairs(folder: str, count: int) -> Path:
    """Write pairs of a few letters, whose lengths differ so that batches need padding."""
    draw, path = random.Random(0), Path(folder, "train.jsonl")
    with path.open("w", encoding="utf-8") as file:
        for _ in range(count):
            source, target = (" ".join(draw.choices("abcdef", k=draw.randint(1, LONGEST - 1))) for _ in "st")
            file.write(json.dumps({"en": source, "de": target}) + "\n")
    return path


@cache
def load_script() -> dict[str, Any]:
    """Return the names that the translation script defines, which then knows the size ``narrow``."""
    SIZES["narrow"] = NARROW
    return runpy.run_path(str(find_bundled_file("scripts", "finetune_translation.py")))


def build_translation_trainer(topology: str, steps: int, folder: str) -> Any:
    """Return the script's Trainer for the paper's recipe, with each worker on a host of its own."""
    script, workers = load_script(), dist.get_world_size()
    flags = {
        "recipe": find_bundled_file("scripts", "recipes/transformer_base_times.yaml"),
        "time_only": False, "size": "narrow",
        "train_file": write_pairs(folder, 4 * workers * steps), "vocabulary_size": 300, "cache_dir": folder,
        "max_source_length": LONGEST, "max_target_length": LONGEST, "max_tokens": workers * BATCH_TOKENS,
        "topology": topology, "hosts": ",".join("1" * workers), "max_steps": steps, "output_dir": folder,
        "use_cpu": True, "tf32": False, "save_strategy": "no", "logging_strategy": "no", "disable_tqdm": True,
    }  # fmt: skip
    arguments = [f"--{name}={value}" for name, value in flags.items()]
    trainer, *_ = script["build_trainer"](script["parse_flags_and_recipe"](script["Settings"], arguments))
    trainer.remove_callback(PrinterCallback)
    return trainer


def train_rival(trainer: Any) -> PassClock:
    """Train ``nn.Transformer`` under Decent-DP, on a Trainer's batches and with its settings."""
    try:
        from decent_dp.ddp import DecentralizedDataParallel
        from decent_dp.optim import AccumAdam
        from loguru import logger
    except ImportError as error:
        raise LaunchError(
            "decent_dp is not installed",
            f"the variant {RIVAL} measures the package of the paper's authors",
            f"{advise_installing_extra('rivals')}, or give --variants allreduce complete",
        ) from error
    logger.disable("decent_dp")
    s, model = trainer.args, TorchTransformer(len(trainer.processing_class))
    wrapped = DecentralizedDataParallel(
        model,
        lambda named: AccumAdam([p for _, p in named], s.learning_rate, accum_iter=s.accum),
        lambda optimizer: get_inverse_sqrt_schedule(optimizer, s.get_warmup_steps(s.max_steps)),
        _local_world_size=1,
    )
    clock = PassClock(model)
    for batch in islice(trainer.get_train_dataloader(), s.max_steps):
        logits = wrapped(batch["input_ids"], batch["decoder_input_ids"], batch["attention_mask"] == 0)
        loss = nn.functional.cross_entropy(
            logits.flatten(0, 1), batch["labels"].flatten(), label_smoothing=s.label_smoothing_factor
        )
        clock.run_backward(loss.backward)  # which also updates and sends
    wrapped.global_avg(will_revert=False)  # waits for the last exchange
    return clock


def time_host_block(variant: str, args: Arguments, folder: str) -> HostSeconds:
    """Train one block of the translation step, and return the mean of the workers' times."""
    # A step ends where the next begins, so one more is needed.
    trainer = build_translation_trainer("complete" if variant == RIVAL else variant, args.steps + 1, folder)
    if variant == RIVAL:
        clock = train_rival(trainer)
    else:
        clock = PassClock(trainer.model)
        trainer.accelerator.backward = partial(clock.run_backward, trainer.accelerator.backward)
        trainer.train()
    gathered = messages.gather(list(clock.compute_medians(args.warmup)))
    return HostSeconds(*map(mean, zip(*gathered, strict=True)))


def compare_host_work(args: Arguments, folder: str) -> dict[str, Any]:
    """Time the host's work in alternating blocks; print two tables, and return their rows."""
    blocks: dict[str, list[HostSeconds]] = {variant: [] for variant in args.variants}
    for _ in count_rounds(args):
        for variant in args.variants:
            blocks[variant].append(time_host_block(variant, args, folder))
    steps = {name: [block.step for block in own] for name, own in blocks.items()}
    # The rival updates inside its backward pass.
    rests = {name: [block.after_backward for block in own] for name, own in blocks.items() if name != RIVAL}
    return {
        "rows": print_table("step, CPU ms", steps),
        "after_backward": print_table("after backward, CPU ms", rests) if rests else {},
    }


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
    PartialState(cpu=args.host_work or should_use_cpu())
    result = (compare_host_work if args.host_work else compare_steps)(args, tempfile.mkdtemp())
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
