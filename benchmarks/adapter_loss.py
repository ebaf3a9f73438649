"""Measure the steps that a gradient format needs for All-Reduce's loss in a LoRA fine-tune (RESULTS.md).

    python benchmarks/adapter_loss.py TEXT --model distilbert/distilgpt2 --rates 1e-3 2e-3 4e-3

A pretrained causal model with a cut vocabulary (see small_tasks.py) gets an adapter on all linear layers, and
trains on TEXT, a file of plain text. DPO prefers a passage's own continuation to that of another. The hosts
are simulated. All runs have the Trainer's betas, clipping and linear schedule, no dropout, and the same
global batch. The rate is the best of --rates for All-Reduce, on the first seed.

The step ratio is estimated as in gossip_loss.py: 2 ** (a format's mean excess loss / the excess loss of
All-Reduce with half the steps, on the first seed).
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import torch
import transformers
from peft import LoraConfig, get_peft_model
from simulated_all_reduce import SimulatedAllReduce
from small_tasks import BLOCK, VOCABULARY, Rows, Task, load_causal_task, select, split
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import AdamW
from transformers.pytorch_utils import Conv1D

from hf_decentral.errors import exit_without_traceback
from hf_decentral.sync.allreduce.look_ahead import LookAhead
from hf_decentral.sync.codecs.gradients.formats import PLAIN, count_messages, resolve_look_ahead_setting

WARMUP, HELD_OUT, DPO_BETA = 10, 64, 0.1
PASSAGE, PROMPT = BLOCK // 2, BLOCK // 4  # tokens; a pair of DPO is as long as a block
Loss = Callable[[Any, Rows], Tensor]


class Run(NamedTuple):
    """The settings of one run.

    Attributes:
        messages: how often a step sends. With 2, each host sends after each half of its rows.
    """

    rate: float
    steps: int
    seed: int
    format: str = PLAIN
    look_ahead: float = 0.0
    messages: int = 1


def compute_sft_loss(model: Any, rows: Rows) -> Tensor:
    return model(**rows, use_cache=False).loss


def compute_margins(model: Any, rows: Rows) -> Tensor:
    """Return the log-probability of each row's own continuation, minus that of the other one."""
    own, other = rows["input_ids"].split(PASSAGE, 1)
    ids = torch.cat([own, torch.cat([own[:, :PROMPT], other[:, PROMPT:]], 1)])
    logits = model(ids, use_cache=False).logits[:, PROMPT - 1 : -1]
    chosen, rejected = functional.cross_entropy(logits.mT, ids[:, PROMPT:], reduction="none").sum(1).chunk(2)
    return rejected - chosen


def compute_dpo_loss(model: Any, rows: Rows) -> Tensor:
    return -functional.logsigmoid(DPO_BETA * (compute_margins(model, rows) - rows["reference"])).mean()


def load_task(args: argparse.Namespace) -> tuple[Task, Loss]:
    """Return the task, with as many training rows as one run reads, and its loss."""
    needed = args.steps * args.batch
    held_out = HELD_OUT * (2 if args.task == "dpo" else 1)
    model, rows, _ = load_causal_task(
        args.model, args.text, held_out + needed, held_out=0, vocabulary=args.vocabulary
    )
    draw = torch.Generator().manual_seed(0)
    order = torch.randperm(len(rows["labels"]), generator=draw)[: held_out + needed]
    rows, loss = select(rows, order), compute_sft_loss
    if args.task == "dpo":
        ids, loss = rows["input_ids"], compute_dpo_loss
        rows["input_ids"] = torch.cat([ids[:, :PASSAGE], ids.roll(1, 0)[:, PASSAGE:]], 1)
        with torch.no_grad():
            rows["reference"] = torch.cat([compute_margins(model.eval(), own) for own in split(rows, 16)])
    test = split(select(rows, slice(held_out)), 16)

    @torch.no_grad()
    def evaluate(trained: Any) -> dict[str, float]:
        return {"loss": mean(float(loss(trained, batch)) for batch in test)}

    return Task(model, select(rows, slice(held_out, None)), evaluate), loss


def make_backward(model: Any, loss: Loss, run: Run, hosts: int) -> tuple[Callable[[Rows], None], float]:
    """Return the function that leaves a batch's mean gradient in the model, and a step's bits a parameter."""
    if run.format == PLAIN:
        return lambda batch: loss(model, batch).backward(), 32.0
    params = {name: p for name, p in model.named_parameters() if p.requires_grad}
    stacked = {name: p.new_empty(hosts, *p.shape) for name, p in params.items()}
    network = SimulatedAllReduce(run.format, stacked.items())

    def backward(batch: Rows) -> None:
        for part in split(batch, len(batch["labels"]) // run.messages):
            for host, rows in enumerate(split(part, len(part["labels"]) // hosts)):
                own = torch.autograd.grad(loss(model, rows) / run.messages, list(params.values()))
                torch._foreach_copy_([gradients[host] for gradients in stacked.values()], own)
            network.reduce_(stacked)
            for p, gradients in zip(params.values(), stacked.values(), strict=True):
                p.grad = gradients[0].clone() if p.grad is None else p.grad.add_(gradients[0])

    bits = sum(chunk.message_bits for chunk in network.workers[0].chunks)
    return backward, run.messages * count_messages(run.format) * bits / sum(
        p.numel() for p in params.values()
    )


def add_adapter(model: Any, args: argparse.Namespace) -> Any:
    """Return the model with LoRA on its blocks' linear layers, and on the layers of --also."""
    ends = {model.get_input_embeddings(): "embedding", model.get_output_embeddings(): "output"}
    targets = [
        name
        for name, layer in model.named_modules()
        if (ends[layer] in args.also if layer in ends else isinstance(layer, (nn.Linear, Conv1D)))
    ]
    adapter = LoraConfig(r=args.lora, lora_alpha=args.lora, target_modules=targets, use_dora=args.dora)
    model = get_peft_model(model, adapter)
    for p in model.parameters():
        if args.bf16 and p.requires_grad:
            p.data = p.data.bfloat16()
    return model


def train(task: Task, loss: Loss, args: argparse.Namespace, run: Run) -> dict[str, float]:
    """Train one run, and return its validation loss and its bits."""
    torch.manual_seed(run.seed)
    order = torch.randperm(len(task.rows["labels"]))[: run.steps * args.batch]
    model = add_adapter(deepcopy(task.model), args) if args.lora else deepcopy(task.model)
    params = [p for p in model.eval().parameters() if p.requires_grad]
    kind = import_module("bitsandbytes").optim.AdamW8bit if args.eight_bits else partial(AdamW, fused=True)
    optimizer = kind(params, run.rate, weight_decay=0.0)
    if run.look_ahead:
        LookAhead(optimizer, run.look_ahead)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, min(WARMUP, run.steps // 2), run.steps)
    backward, bits = make_backward(model, loss, run, args.hosts)
    for batch in split(select(task.rows, order), args.batch):
        backward(batch)
        torch.nn.utils.clip_grad_norm_(params, 1.0)
        optimizer.step()
        schedule.step()
        model.zero_grad()
    return task.evaluate(model) | {"bits": bits}


def compare(measure: Callable[[Run], dict[str, float]], args: argparse.Namespace) -> None:
    """Tune All-Reduce's rate, then print each format's step ratio."""
    first = min(
        (Run(rate, args.steps, args.seeds[0]) for rate in args.rates), key=lambda r: measure(r)["loss"]
    )
    doubling = measure(first._replace(steps=args.steps // 2))["loss"] - measure(first)["loss"]
    targets = [measure(first._replace(seed=seed))["loss"] for seed in args.seeds]
    print(f"All-Reduce at rate {first.rate:g}: {mean(targets):.4f}; half the steps add {doubling:.4f}")
    for name in args.formats:
        share = resolve_look_ahead_setting(
            PLAIN if args.eight_bits and not args.lora else name, args.look_ahead
        )
        run = first._replace(format=name, look_ahead=share, messages=args.messages)
        results = [measure(run._replace(seed=seed)) for seed in args.seeds]
        excess = [result["loss"] - target for result, target in zip(results, targets, strict=True)]
        ratios = [
            f"{2 ** (x / doubling):.3f}" if doubling > 0 else "unknown" for x in (mean(excess), *excess)
        ]
        print(f"{name}: {results[0]['bits']:.2f} bits, step ratio {ratios[0]} ({', '.join(ratios[1:])})")


def measure_once(
    train_run: Callable[[Run], dict[str, float]], args: argparse.Namespace, known: dict[str, Any], run: Run
) -> dict[str, float]:
    """Return a run's result, and train it only if it is neither known nor in the log."""
    shared = [args.text.name, args.model, args.task, args.lora, args.steps, args.batch, args.hosts]
    shared += [name for name in ("dora", "eight_bits", "bf16") if getattr(args, name)] + args.also
    shared += [args.vocabulary] if args.vocabulary != VOCABULARY else []
    key = " ".join(map(str, [*shared, *run]))
    if key not in known and args.log and args.log.is_file():
        known.update(map(json.loads, args.log.read_text(encoding="utf-8").splitlines()))
    if key not in known:
        known[key] = train_run(run)
        print(f"  {run}: {known[key]['loss']:.4f}", flush=True)
        if args.log:
            with args.log.open("a", encoding="utf-8") as log:
                print(json.dumps([key, known[key]]), file=log)
    return known[key]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path)
    parser.add_argument("--model", default="EleutherAI/pythia-70m")
    parser.add_argument("--task", choices=["sft", "dpo"], default="sft")
    parser.add_argument("--lora", type=int, default=16, help="the adapter's rank; 0 trains all weights")
    parser.add_argument("--dora", action="store_true")
    parser.add_argument("--also", nargs="+", choices=["embedding", "output"], default=[], help="adapt these")
    parser.add_argument("--vocabulary", type=int, default=VOCABULARY, help="the tokens to keep")
    parser.add_argument("--bf16", action="store_true", help="the adapter's weights, as in TRL's QLoRA")
    parser.add_argument("--eight_bits", action="store_true", help="the 8-bit AdamW of bitsandbytes")
    parser.add_argument("--rates", nargs="+", type=float, required=True, help="to try for All-Reduce")
    parser.add_argument("--formats", nargs="*", default=["subbit-idle", "subbit"])
    parser.add_argument("--look_ahead", type=float, help="by default the format's, as in a run")
    parser.add_argument("--messages", type=int, default=1, help="a step; 2 also sends after half the rows")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2], help="of data order and adapter")
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--steps", type=int, default=80)
    parser.add_argument("--batch", type=int, default=4, help=f"blocks of {BLOCK} tokens on all hosts")
    parser.add_argument("--log", type=Path, help="keeps each run's result, so that it is not trained again")
    args = parser.parse_args()
    if args.batch % (args.hosts * args.messages):
        parser.error(f"--batch {args.batch} must be a multiple of --hosts times --messages")
    return args


def main() -> None:
    args = parse_arguments()
    torch.set_flush_denormal(True)  # sharp attention has many, and they are slow
    compare(partial(measure_once, partial(train, *load_task(args), args), args, {}), args)


if __name__ == "__main__":
    with exit_without_traceback():
        main()
