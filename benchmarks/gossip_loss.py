"""Compare AccumAdam's horizons with All-Reduce in a fine-tune, on simulated workers.

    python benchmarks/gossip_loss.py TEXT --lora 16 --rates 2e-3 4e-3 8e-3

A pretrained causal model with a cut vocabulary (see small_tasks.py) is fine-tuned on TEXT, a file of plain
text. All runs have the Trainer's betas, clipping and linear schedule, no dropout, and the same global batch.
The rate is the best of --rates for All-Reduce with AdamW, on the first seed.

The step ratio estimates the steps that a run needs for All-Reduce's loss, as a multiple of All-Reduce's. A
loss curve cannot tell that, since it flattens as the rate decays. So All-Reduce also runs with half the
steps, and the ratio is 2 ** (the run's excess loss / the excess loss of that shorter run).
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from copy import deepcopy
from functools import cache
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import torch
import transformers
from peft import LoraConfig, get_peft_model
from small_tasks import BLOCK, Rows, Task, load_causal_task, select, split
from torch import nn

from hf_decentral.errors import exit_without_traceback
from hf_decentral.optimizers import HORIZONS
from hf_decentral.optimizers.accum_adam import AccumAdamW
from hf_decentral.sync.gossip import averaged, decentralize
from hf_decentral.sync.transport import InMemoryTransport

WARMUP = 10
HELD_OUT = 256  # blocks


class Run(NamedTuple):
    """The settings of one run. All-Reduce has no horizon, and one worker stands for all."""

    rate: float
    steps: int
    workers: int = 1
    horizon: str | None = None


def build_optimizer(replicas: nn.ParameterList, run: Run, accum: int) -> torch.optim.Optimizer:
    """Build AdamW for All-Reduce, or AccumAdamW that gossips on ``aer``."""
    if run.horizon is None:
        return torch.optim.AdamW(replicas, run.rate, weight_decay=0.0)
    local = AccumAdamW(replicas, run.rate, weight_decay=0.0, accum=accum, horizon=run.horizon)
    return decentralize(local, "aer", model=replicas, transport=InMemoryTransport(run.workers))


@torch.no_grad()
def load_replica(params: list[nn.Parameter], replicas: nn.ParameterList, worker: int) -> None:
    torch._foreach_copy_(params, [stacked[worker] for stacked in replicas])


def compute_gradients(
    model: Any, params: list[nn.Parameter], replicas: nn.ParameterList, parts: list[Rows]
) -> Iterator[list[torch.Tensor]]:
    """Yield each worker's clipped gradient, taken at its own weights on its part of the batch."""
    for worker, part in enumerate(parts):
        load_replica(params, replicas, worker)
        model.zero_grad()
        model(**part, use_cache=False).loss.backward()
        nn.utils.clip_grad_norm_(params, 1.0)
        yield [p.grad for p in params]


def train(task: Task, run: Run, seed: int, args: argparse.Namespace) -> float:
    """Train one run, and return the validation loss of the workers' mean."""
    torch.manual_seed(seed)
    order = torch.randperm(len(task.rows["labels"]))[: run.steps * args.batch]
    model = deepcopy(task.model)
    if args.lora:
        adapter = LoraConfig(r=args.lora, lora_alpha=args.lora, target_modules="all-linear")
        model = get_peft_model(model, adapter)
    params = [p for p in model.eval().parameters() if p.requires_grad]
    replicas = nn.ParameterList(torch.stack([p.detach()] * run.workers) for p in params)  # [workers, *shape]
    optimizer = build_optimizer(replicas, run, args.accum)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, WARMUP, run.steps)
    for batch in split(select(task.rows, order), args.batch):
        gradients = compute_gradients(model, params, replicas, split(batch, args.batch // run.workers))
        for stacked, own in zip(replicas, zip(*gradients, strict=True), strict=True):
            stacked.grad = torch.stack(own)
        optimizer.step()
        schedule.step()
    with averaged(replicas):
        load_replica(params, replicas, 0)
    return task.evaluate(model)["loss"]


def compare(task: Task, args: argparse.Namespace) -> None:
    """Tune All-Reduce's rate, then print each run's loss, and each setting's mean and step ratio."""

    @cache
    def measure(run: Run, seed: int) -> float:
        loss = train(task, run, seed, args)
        print(f"  {run}, seed {seed}: {loss:.4f}", flush=True)
        return loss

    def measure_mean(run: Run) -> float:
        return mean(measure(run, seed) for seed in args.seeds)

    rate = min(args.rates, key=lambda rate: measure(Run(rate, args.steps), args.seeds[0]))
    target, halved = measure_mean(Run(rate, args.steps)), measure_mean(Run(rate, args.steps // 2))
    print(f"All-Reduce at rate {rate:g}: {target:.4f}; with half the steps: {halved:.4f}", flush=True)
    for scale, workers, horizon in product(args.rate_scales, args.workers, args.horizons):
        run = Run(scale * rate, args.steps, workers, horizon)
        loss = measure_mean(run)
        ratio = f"{2 ** ((loss - target) / (halved - target)):.2f}" if halved > target else "unknown"
        print(f"{run}: {loss:.4f}, step ratio {ratio}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path)
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--lora", type=int, default=0, help="an adapter's rank; 0 trains all weights")
    parser.add_argument("--rates", nargs="+", type=float, required=True, help="to try for All-Reduce")
    parser.add_argument(
        "--rate_scales", nargs="+", type=float, default=[1.0], help="gossip's rate over All-Reduce's"
    )
    parser.add_argument("--horizons", nargs="+", choices=HORIZONS, default=HORIZONS)
    parser.add_argument("--accum", type=int, default=4)
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 4])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2], help="of data order and adapter")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--batch", type=int, default=8, help=f"blocks of {BLOCK} tokens on all workers")
    args = parser.parse_args()
    if any(args.batch % workers for workers in args.workers):
        parser.error(f"--batch {args.batch} must be a multiple of --workers {args.workers}")
    torch.set_flush_denormal(True)  # sharp attention has many, and they are slow
    compare(load_causal_task(args.model, args.text, args.steps * args.batch, held_out=HELD_OUT), args)


if __name__ == "__main__":
    with exit_without_traceback():
        main()
