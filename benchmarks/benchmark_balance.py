"""Compare balanced Trainers with the stock Trainer under DDP, on hosts of unequal speed.

    torchrun --standalone --nproc-per-node 2 benchmarks/benchmark_balance.py --speeds 3,1
    torchrun --standalone --nproc-per-node 4 benchmarks/benchmark_balance.py --speeds 4,2,1,1 --change 0=2

Each process is a host. It trains a real, small GPT-2 without dropout on the CPU, and sleeps until each
forward and backward pass has taken as long as its rows would at the host's speed. With --fixed, a part
of a full pass's time does not shrink with its rows, as on a GPU that the batch does not fill.

    stock               transformers' Trainer under DDP
    alone               the fastest host computes the whole batch, in a plain loop
    allreduce:speed     a DecentralizedTrainer, as TOPOLOGY[+AVERAGING]:BALANCE; gossip's adamw is AccumAdamW
    hivemind:0.5        hivemind.Optimizer on loopback, as hivemind[+delayed]:MATCHMAKING_SECONDS

In the result, ratio and median_ratio compare the mean and the median step with the first variant's, and
weight_difference is the largest difference from its final weights. idle is the share of time outside forward
and backward. rows are each host's in the last step, and changes counts how often they changed.
"""

from __future__ import annotations

import tempfile
import time
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch
import torch.distributed as dist
from accelerate import PartialState
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    HfArgumentParser,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

from hf_decentral.errors import exit_without_traceback, out_of_range_error
from hf_decentral.job.config.flag_values import parse_per_worker_values
from hf_decentral.job.config.speeds import parse_speeds
from hf_decentral.sync.transport import messages
from hf_decentral.tools.bench.baseline import tune_ddp
from hf_decentral.tools.text import TextData, load_text
from hf_decentral.trainer import (
    DecentralizedTrainer,
    DecentralizedTrainingArguments,
)
from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from hf_decentral.utils.files import write_json

OPTIMIZERS: dict[str, Any] = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}
VALIDATION_ROWS = 256
COLUMNS = {
    "variant": "{}", "seed": "{}", "step_seconds": "{:.3f}", "ratio": "{:.3f}", "median_ratio": "{:.3f}",
    "idle": "{:.1%}", "rows": "{}", "changes": "{}", "weight_difference": "{:.1e}", "loss": "{:.3f}",
    "seconds_to_loss": "{:.1f}",
}  # fmt: skip


@dataclass
class Arguments:
    speeds: str = field(default="3,1", metadata={"help": "relative speed of each process"})
    change: str | None = field(default=None, metadata={"help": "0=2: host 0 has speed 2 from the middle on"})
    row_seconds: float = field(default=0.04, metadata={"help": "time of a row on the fastest host"})
    fixed: float = field(default=0.0, metadata={"help": "part of a full pass's time that any pass takes"})
    accumulation: int = field(default=1, metadata={"help": "passes of a host in a step, with equal shares"})
    sft: bool = field(default=False, metadata={"help": "use TRL's SFTTrainer in place of Trainer"})
    variants: list[str] = field(
        default_factory=lambda: ["stock", "alone", "allreduce:speed", "allreduce+int4:speed"],
        metadata={"help": "see the top of this file; the first is the baseline"},
    )
    seeds: list[int] = field(default_factory=lambda: [0], metadata={"help": "each runs all variants"})
    steps: int = 60
    batch_size: int = field(default=8, metadata={"help": "rows of a full pass"})
    block_size: int = 16
    n_layer: int = 1
    n_embd: int = 32
    vocab_size: int = 2048
    optim: str = field(default="sgd", metadata={"choices": list(OPTIMIZERS)})
    learning_rate: float = 0.1
    decay: bool = field(default=False, metadata={"help": "Trainers warm up, and decay the rate by a cosine"})
    embedding_scale: float | None = field(default=None, metadata={"help": "that of a DecentralizedTrainer"})
    target_loss: float | None = field(default=None, metadata={"help": "also time the way to this loss"})
    dataset: str | None = field(default=None, metadata={"help": "text as pretrain_gpt2.py takes it"})
    json: str | None = field(default=None, metadata={"help": "write the result to this JSON file"})

    def get_row_seconds(self, host: int, step: int) -> float:
        """Return the seconds that a host needs for the forward and backward pass of one row."""
        speeds = parse_speeds("--speeds", self.speeds)
        changed = parse_per_worker_values("--change", self.change, "0=2") if 2 * step >= self.steps else {}
        return self.row_seconds * max(speeds) / changed.get(host, speeds[host])

    def get_pass_seconds(self, host: int, step: int, rows: int) -> float:
        """Return the seconds that a host needs for a forward and backward pass over ``rows`` rows."""
        return (self.fixed * self.batch_size + (1 - self.fixed) * rows) * self.get_row_seconds(host, step)

    def count_step_rows(self) -> int:
        """Return the rows of a step over all hosts."""
        return self.batch_size * self.accumulation * dist.get_world_size()


class EmulatedHost(TrainerCallback):
    """Slows a model to this host's speed, and records what it computes.

    Attributes:
        rows: the rows of each step.
        busy_seconds: the time in their forward and backward passes.
        times: when training began, and when each step ended.
        weights: the weights after each step, if there is a target loss.
    """

    decides_alike = True  # it never changes the control flags, so the workers need not synchronize them

    def __init__(self, model: GPT2LMHeadModel, args: Arguments) -> None:
        self.rows, self.busy_seconds = Counter[int](), 0.0
        self.times: list[float] = []
        self.weights: list[Tensor] = []
        self._model, self._args = model, args
        self._began = self._seconds = 0.0
        self.hooks = [
            model.transformer.drop.register_forward_hook(self._begin_pass),
            model.transformer.ln_f.register_forward_hook(
                lambda *_: self._sleep_until(self._began + self._seconds / 3)
            ),
        ]

    def _begin_pass(self, module: nn.Module, inputs: Any, embedded: Tensor) -> None:
        step = len(self.times) - 1
        self._began = time.perf_counter()
        self._seconds = self._args.get_pass_seconds(dist.get_rank(), step, len(embedded))
        if embedded.requires_grad:
            self.rows[step] += len(embedded)
            embedded.register_hook(self._end_pass)  # just before the last gradients, the embeddings'

    def _end_pass(self, gradient: Tensor) -> None:
        self._sleep_until(self._began + self._seconds)
        self.busy_seconds += time.perf_counter() - self._began

    def _sleep_until(self, deadline: float) -> None:
        # A deadline absorbs the real computation, which takes equally long on all hosts.
        time.sleep(max(0.0, deadline - time.perf_counter()))

    def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
        self.times = self.times or [time.perf_counter()]

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        self.times.append(time.perf_counter())
        if self._args.target_loss:
            self.weights.append(parameters_to_vector(self._model.parameters()).detach())


def train_with_trainer(
    variant: str, model: nn.Module, rows: Tensor, host: EmulatedHost, args: Arguments
) -> None:
    """Train with the stock Trainer, or with ours as ``TOPOLOGY[+AVERAGING]:BALANCE``."""
    with tempfile.TemporaryDirectory() as folder:
        common = {
            "output_dir": folder, "max_steps": args.steps, "per_device_train_batch_size": args.batch_size,
            "optim": args.optim.replace("adamw", "adamw_torch_fused"), "learning_rate": args.learning_rate,
            "lr_scheduler_type": "cosine" if args.decay else "constant", "max_grad_norm": float(args.decay),
            "warmup_steps": args.decay * args.steps // 10, "train_sampling_strategy": "sequential",
            "report_to": "none", "disable_tqdm": True, "save_strategy": "no", "logging_strategy": "no",
            "use_cpu": True, "log_level": "error", "ddp_find_unused_parameters": False,
            "gradient_accumulation_steps": args.accumulation,
        }  # fmt: skip
        method, _, balance = variant.partition(":")
        topology, _, averaging = method.partition("+")
        if topology not in ("stock", "allreduce") and args.optim == "adamw":
            common["optim"] = "accumadamw"
        ours = {} if variant == "stock" else {
            "topology": topology, "averaging": averaging or None, "balance": balance or None,
            "hosts": ",".join("1" * dist.get_world_size()), "embedding_scale": args.embedding_scale,
        }  # fmt: skip
        trainer = (make_sft_trainer if args.sft else make_trainer)(model, rows, common | ours)
        if topology in ("stock", "allreduce"):
            tune_ddp(trainer.accelerator)
        trainer.add_callback(host)
        trainer.train()


def make_trainer(model: nn.Module, rows: Tensor, settings: dict[str, Any]) -> Trainer:
    """Return our Trainer if the settings name a topology, and otherwise the stock one."""
    data = [{"input_ids": row, "labels": row} for row in rows]
    if "topology" in settings:
        return DecentralizedTrainer(model, DecentralizedTrainingArguments(**settings), train_dataset=data)
    return Trainer(model, TrainingArguments(**settings), train_dataset=data)


def make_sft_trainer(model: nn.Module, rows: Tensor, settings: dict[str, Any]) -> Any:
    """Return TRL's SFTTrainer, with our mixin if the settings name a topology."""
    from datasets import Dataset
    from tokenizers import Tokenizer, models
    from trl.trainer.sft_config import SFTConfig
    from trl.trainer.sft_trainer import SFTTrainer

    kind: Any = SFTTrainer
    config: Any = SFTConfig
    if "topology" in settings:
        kind = type("DecentralizedSFTTrainer", (DecentralizedTrainerMixin, kind), {})
        config = dataclass(type("DecentralizedSFTConfig", (DecentralizedTrainingArguments, config), {}))
    words = Tokenizer(models.WordLevel({"end": 0}, "end"))  # the rows are tokens already
    return kind(
        model,
        config(**settings, bf16=False, gradient_checkpointing=False),
        train_dataset=Dataset.from_dict({"input_ids": rows.tolist()}),
        processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end", pad_token="end"),
    )


def train_alone(model: nn.Module, rows: Tensor, host: EmulatedHost, args: Arguments) -> None:
    """Train on whole global batches without communication."""
    optimizer = OPTIMIZERS[args.optim](model.parameters(), lr=args.learning_rate, weight_decay=0.0)
    host.on_step_begin()
    for batch in rows.chunk(args.steps):
        for ids in batch.split(args.batch_size):
            (model(input_ids=ids, labels=ids).loss * len(ids) / len(batch)).backward()
        optimizer.step()
        optimizer.zero_grad()
        host.on_step_end()


def join_hivemind(variant: str, model: nn.Module, args: Arguments) -> Any:
    """Return a ``hivemind.Optimizer`` among this launch's hosts, tuned for short steps. Collective."""
    import hivemind
    from hivemind.optim.grad_averager import GradientAverager

    method, _, text = variant.partition(":")
    seconds, delayed = float(text or 1), method.endswith("+delayed")
    # With a known size, a group averages as soon as it is complete. Delayed rounds then time out, however.
    group = {"target_group_size": None if delayed else dist.get_world_size(), "request_timeout": seconds / 2}
    # By default its daemon also looks for routers and relays outside this machine.
    local = {"host_maddrs": ["/ip4/127.0.0.1/tcp/0"], "nat_port_map": False, "auto_nat": False}
    local |= {"use_relay": False, "start": True}
    dht: Any = None if dist.get_rank() else hivemind.DHT(**local)
    peers = messages.gather([] if dht is None else list(map(str, dht.get_visible_maddrs())))[0]
    return hivemind.Optimizer(
        dht=hivemind.DHT(peers, **local) if dht is None else dht,
        run_id="balance",
        target_batch_size=args.count_step_rows(),
        params=list(model.parameters()),
        optimizer=lambda params: OPTIMIZERS[args.optim](params, lr=args.learning_rate, weight_decay=0.0),
        delay_grad_averaging=delayed,
        average_state_every=16,  # averaged gradients keep the weights equal
        matchmaking_time=seconds,
        averaging_timeout=10.0,
        next_chunk_timeout=10.0,
        averager_opts=group,
        grad_averager_factory=partial(GradientAverager, **group),
        tracker_opts={"min_refresh_period": 0.1, "default_refresh_period": 0.2},
    )


def train_with_hivemind(
    variant: str, model: nn.Module, rows: Tensor, host: EmulatedHost, args: Arguments
) -> None:
    """Let each host accumulate gradients at its own pace until all together have a global batch."""
    optimizer, rank = join_hivemind(variant, model, args), dist.get_rank()
    # Short passes of equal duration, so that no host waits long for another's last one.
    size = max(1, round(args.batch_size / 2 * args.row_seconds / args.get_row_seconds(rank, 0)))
    batches, passes = rows.roll(rank * len(rows) // dist.get_world_size(), 0).split(size), 0
    dist.barrier()
    host.on_step_begin()
    while optimizer.local_epoch < args.steps:
        ids, passes = batches[passes % len(batches)], passes + 1
        model(input_ids=ids, labels=ids).loss.backward()
        optimizer.step(batch_size=len(ids))
        optimizer.zero_grad()
        while len(host.times) <= min(optimizer.local_epoch, args.steps):
            host.on_step_end()
    dist.barrier()
    optimizer.shutdown()
    optimizer.dht.shutdown()


def measure_variant(variant: str, seed: int, data: TextData, args: Arguments) -> dict[str, Any]:
    """Train one variant, and return its times, rows, weights and loss on the fastest host. Collective."""
    set_seed(seed)
    config = GPT2Config(
        vocab_size=args.vocab_size, n_positions=args.block_size, n_embd=args.n_embd, n_layer=args.n_layer,
        n_head=max(1, args.n_embd // 32), resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0,
        bos_token_id=0, eos_token_id=0, use_cache=False,
    )  # fmt: skip
    model = GPT2LMHeadModel(config)
    model.loss_type = "ForCausalLM"
    batches = data.make_train_batches(args.block_size, args.count_step_rows(), seed=seed)
    rows, host = torch.cat(list(islice(batches, args.steps))), EmulatedHost(model, args)
    if variant.startswith("hivemind"):
        train_with_hivemind(variant, model, rows, host, args)
    elif variant != "alone":
        train_with_trainer(variant, model, rows, host, args)
    elif is_fastest_host(args):
        train_alone(model, rows, host, args)
    for hook in host.hooks:
        hook.remove()
    own = [host.rows[step] for step in range(args.steps)], host.busy_seconds, host.times
    counts, busy, times = zip(*(each for each in messages.gather(own) if each[2]), strict=True)
    if not is_fastest_host(args):
        return {}
    seconds, shares = max(each[-1] - each[0] for each in times), list(zip(*counts, strict=True))
    return {
        "variant": variant,
        "seed": seed,
        "step_seconds": seconds / args.steps,
        "median_step_seconds": median(end - begin for begin, end in pairwise(host.times)),
        "idle": 1 - fmean(busy) / seconds,
        "rows": list(shares[-1]),
        "mean_rows": fmean(map(sum, shares)),
        "changes": sum(before != after for before, after in pairwise(shares)),
        "weights": parameters_to_vector(model.parameters()).detach(),
        **evaluate_run(model, host, data, args),
    }


def is_fastest_host(args: Arguments) -> bool:
    """Return whether this is the first of the hosts that start at the highest speed."""
    speeds = parse_speeds("--speeds", args.speeds)
    return dist.get_rank() == speeds.index(max(speeds))


@torch.no_grad()
def evaluate_run(model: nn.Module, host: EmulatedHost, data: TextData, args: Arguments) -> dict[str, Any]:
    """Return the final validation loss, and the training time after which the loss was at the target."""
    ids = torch.cat(data.make_validation_batches(args.block_size, 64, limit=VALIDATION_ROWS))

    def reaches_target(weights: Tensor) -> bool:
        vector_to_parameters(weights, model.parameters())
        return bool(model(input_ids=ids, labels=ids).loss <= args.target_loss)

    loss = float(model(input_ids=ids, labels=ids).loss)
    step = bisect_left(host.weights, True, key=reaches_target)  # the loss of a short run only falls
    seconds = host.times[step + 1] - host.times[0] if step < len(host.weights) else None
    return {"loss": loss, "seconds_to_loss": seconds}


def compare_variants(args: Arguments) -> list[dict[str, Any]]:
    """Run all variants, and return on the fastest host how each compares with the first. Collective."""
    hosts, changed = dist.get_world_size(), parse_per_worker_values("--change", args.change, "0=2")
    if len(parse_speeds("--speeds", args.speeds)) != hosts:
        raise out_of_range_error("--speeds", args.speeds, f"{hosts} numbers", "give one for each process")
    if not all(0 <= host < hosts and speed > 0 for host, speed in changed.items()):
        raise out_of_range_error(
            "--change", args.change, f"a host below {hosts} and a speed above 0", "write 0=2"
        )
    if not 0 <= args.fixed <= 1:
        raise out_of_range_error("--fixed", args.fixed, "a part from 0 to 1", "write 0.5 for half")
    if args.accumulation < 1:
        raise out_of_range_error("--accumulation", args.accumulation, "1 or more", "leave it out for none")
    if (args.decay or args.embedding_scale) and any(
        v.startswith(("alone", "hivemind")) for v in args.variants
    ):
        raise out_of_range_error(
            "--variants", args.variants, "only Trainers", "drop --decay and --embedding_scale"
        )
    with PartialState().main_process_first():
        data = load_text(args.dataset, f"bpe:{args.vocab_size}")
    results = []
    for seed in args.seeds:
        runs = [measure_variant(variant, seed, data, args) for variant in args.variants]
        first = dict(runs[0])
        for run in filter(None, runs):
            run["ratio"] = run["step_seconds"] / first["step_seconds"]
            run["median_ratio"] = run["median_step_seconds"] / first["median_step_seconds"]
            run["weight_difference"] = float((run.pop("weights") - first["weights"]).abs().max())
            results.append(run)
    return results


def main() -> None:
    (args,) = HfArgumentParser(Arguments).parse_args_into_dataclasses()
    PartialState(cpu=True)
    if results := compare_variants(args):
        table = Table(*(name.replace("_", " ") for name in COLUMNS))
        for run in results:
            table.add_row(
                *("" if run[key] is None else form.format(run[key]) for key, form in COLUMNS.items())
            )
        Console(width=160).print(table)
        if args.json:
            write_json(Path(args.json), results)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    with exit_without_traceback():
        main()
