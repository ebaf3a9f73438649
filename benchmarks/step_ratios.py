"""Measure the steps that a method needs for one machine's loss, on simulated machines.

    python benchmarks/step_ratios.py tune TEXT --rates 1e-4 1.4e-4 2e-4
    python benchmarks/step_ratios.py translate PAIRS --model google-t5/t5-small --rates 3e-4
    python benchmarks/step_ratios.py pretrain TEXT --batch 32 --rates 4e-3 8e-3
    python benchmarks/step_ratios.py classify TEXT --steps 40 --batch 32 --rates 3e-4
    python benchmarks/step_ratios.py recommend --batch 64 --rates 4e-2

The tasks are those of small_tasks.py, with a cut vocabulary. `pretrain` trains a new GPT-2 on 20 tokens for
each parameter. All runs have the Trainer's clipping and linear schedule, no dropout, and the same global
batch. The best of --rates is that of one machine with AdamW, on the first seed.

--conditions (one machine and the methods are compared under each):
    best               the best learning rate
    tenth              a tenth of it, as scripts usually have
    bf16               a tenth, with weights, gradients and moments in bfloat16, and passes in float32
    large              150 steps of 4,096 tokens, at the best of --large_rates; only for `tune`

--methods (all but the first seven get the period at which a machine sends --bits per parameter and step):
    half_batch         one machine with half of each batch
    nesterov           one machine with the horizon `short` and no window: Adam with that rule's momentum
    split              one AdamW with `averaging=split`; its bits are those that a step waits for
    subbit             one AdamW with `averaging=subbit(32)`
    int4               one AdamW with `averaging=int4`
    int4_gpu           the same with residuals in bf16, as a GPU keeps them; also split_gpu and subbit_gpu
    gossip             AccumAdam on `aer`, with one worker on each machine
    stream             AccumAdam with streamed gossip, as `launch --optim accumadam` runs it
    stream_adamw       the same with AdamW
    streaming_diloco   with its defaults, in 4 bits
    sparseloco         with its defaults

AccumAdam has the defaults of `--optim accumadam`, unless --horizons, --accum or --step_scale
is given. `--horizons short steps` compares our variant with the paper's rule at Adam's betas.
`--max_windows 4 16` compares a window of 4 with one that follows the workers, both with their warm-up.
`--norms shared own` compares our estimate of all workers' gradient norm with the paper's clipping.
The step ratio is estimated as in gossip_loss.py, from the loss of one machine with half the steps.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from copy import deepcopy
from functools import cache
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import torch
import transformers
from simulated_all_reduce import SimulatedAllReduce
from small_tasks import (
    BLOCK,
    Rows,
    Task,
    add_adapter,
    check_length,
    load_causal_task,
    load_classification_task,
    load_translation_task,
    make_recommendation_task,
    select,
    split,
)
from torch import nn

from hf_decentral.errors import exit_without_traceback
from hf_decentral.job.planner.stream import add_interval, count_model_payload_bytes, format_stream
from hf_decentral.optimizers import (
    HORIZONS,
    SHORT,
    USUAL_WINDOW,
    algorithms,
    choose_short_window,
    choose_warmup,
)
from hf_decentral.optimizers.accum_adam import TrainerAccumAdam
from hf_decentral.sync.allreduce.look_ahead import LookAhead
from hf_decentral.sync.codecs.gradients.formats import resolve_look_ahead_setting
from hf_decentral.sync.codecs.gradients.fused import RESIDUAL_DTYPE
from hf_decentral.sync.gossip import averaged, decentralize, gossip
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.clipping import RecentSteps
from hf_decentral.sync.transport import InMemoryTransport

ONE_MACHINE = ("half_batch", "nesterov")
COMPRESSED = ("split", "subbit", "int4", "split_gpu", "subbit_gpu", "int4_gpu")
UNPACED = (*ONE_MACHINE, *COMPRESSED, "gossip")  # they have no period
METHODS = (*UNPACED, "stream", "stream_adamw", "streaming_diloco", "sparseloco")
WITH_ACCUMADAM = ("gossip", "stream")
# The factor on the best learning rate, and the weights' dtype.
CONDITIONS = {"best": (1.0, torch.float32), "tenth": (0.1, torch.float32), "bf16": (0.1, torch.bfloat16)}
LARGE, LARGE_STEPS, LARGE_BATCH = "large", 150, 64
ROUND_BITS = {"streaming_diloco": 4.25 / 4, "sparseloco": 0.29}  # per parameter, to each other machine
DELAY = 3  # what `auto` chooses where a round trip takes a quarter of a step
HELD_OUT = 256  # blocks
MAX_WINDOW = 1024  # no limit beside the package's own
TOKENS_PER_PARAMETER, NEW_WIDTH, NEW_VOCABULARY = 20, 48, 512


class Run(NamedTuple):
    """The settings of one run."""

    rate: float
    steps: int
    batch: int
    method: str = "alone"
    machines: int = 1
    bits: float = 0.0
    window: int | None = None  # AccumAdam's, if it is given
    max_window: int = MAX_WINDOW  # of its default
    machine_size: int = 1  # how many of plain gossip's `machines` are GPUs of one host
    horizon: str = SHORT
    step_scale: float = 1.0
    betas: tuple[float, float] = (0.9, 0.999)
    dtype: torch.dtype = torch.float32
    is_fine_tuning: bool = True
    max_grad_norm: float = 1.0
    shares_norms: bool = False

    @property
    def optimizers(self) -> int:
        return 1 if self.method in COMPRESSED else self.machines


def choose_gossip(run: Run, replicas: nn.ParameterList) -> dict[str, Any]:
    """Return the arguments of decentralize() with which a run sends at most its bits."""
    if run.method == "gossip":
        return {"topology": "aer", "hosts": [k // run.machine_size for k in range(run.machines)]}
    if run.method in ROUND_BITS:
        bits = run.bits / (run.machines - 1)
        algorithm = algorithms.build(run.method).with_averaging_period(round(ROUND_BITS[run.method] / bits))
        codec = "int4" if run.method == "streaming_diloco" else None
        return algorithm.with_settings(averaging=codec).to_decentralize_kwargs("complete")
    shapes = [p.shape[1:] for p in replicas]
    messages = 2 * (run.machines - 1) / run.machines  # to the owners and back; one on two machines
    period_bits = 8 * messages * count_model_payload_bytes(shapes) / sum(map(math.prod, shapes))
    period = math.ceil(period_bits / run.bits)
    schedule = (add_interval if run.machines == 2 else StreamSchedule)(period, min(period, DELAY))
    return {"topology": "complete", "averaging": format_stream(schedule)}


def build_optimizer(run: Run, replicas: nn.ParameterList) -> torch.optim.Optimizer:
    settings: dict[str, Any] = {"lr": run.rate, "betas": run.betas, "weight_decay": 0.0}
    if run.method in WITH_ACCUMADAM:
        default_window = USUAL_WINDOW
        if run.horizon == SHORT:
            default_window = choose_short_window(min(run.machines, run.max_window), run.steps)
        window: dict[str, Any] = {"accum": run.window or default_window, "horizon": run.horizon}
        if run.is_fine_tuning and run.window is None and run.horizon != "windows":
            window["accum_warmup"] = choose_warmup(window["accum"], run.steps, run.batch)
        optimizer = TrainerAccumAdam(replicas, step_scale=run.step_scale, **window, **settings)
    elif run.method == "nesterov":
        optimizer = TrainerAccumAdam(replicas, accum=1, horizon=SHORT, **settings)
    else:
        optimizer = torch.optim.AdamW(replicas, fused=True, **settings)
    code = run.method.removesuffix("_gpu")
    if run.method in COMPRESSED and (look_ahead := resolve_look_ahead_setting(code, None)):
        LookAhead(optimizer, look_ahead)
    if run.optimizers == 1:
        return optimizer
    transport = InMemoryTransport(run.machines)
    return decentralize(optimizer, model=replicas, transport=transport, **choose_gossip(run, replicas))


def select_replica(params: list[nn.Parameter], replicas: nn.ParameterList, machine: int) -> None:
    """Give the model one machine's weights."""
    for p, stacked in zip(params, replicas, strict=True):
        p.data = stacked.data[machine].float()


def compute_gradients(
    model: Any,
    params: list[nn.Parameter],
    replicas: nn.ParameterList,
    parts: list[Rows],
    max_norm: float,
    recent_norms: list[RecentSteps] | None,
) -> None:
    """Give each machine the clipped gradient at its weights, on its part of the batch."""
    gradients = []
    for machine, part in enumerate(parts):
        select_replica(params, replicas, machine)
        model.zero_grad()
        model(**part, use_cache=False).loss.backward()
        norm = nn.utils.get_total_norm([p.grad for p in params if p.grad is not None])
        if recent_norms:
            norm = recent_norms[machine].estimate_shared_norm(norm, len(parts))
        nn.utils.clip_grads_with_norm_(params, max_norm, norm)
        gradients.append([p.grad for p in params])
    for stacked, *by_machine in zip(replicas, *gradients, strict=True):
        stacked.grad = torch.stack(by_machine).to(stacked.dtype)


def compute_mean_gradient(
    model: Any,
    params: dict[str, Any],
    replicas: nn.ParameterList,
    parts: list[Rows],
    mean: SimulatedAllReduce,
    max_norm: float,
) -> None:
    """Give the one optimizer the clipped mean of the machines' compressed gradients."""
    weights = list(params.values())
    select_replica(weights, replicas, 0)
    by_machine = [torch.autograd.grad(model(**part, use_cache=False).loss, weights) for part in parts]
    stacked = [torch.stack(same).to(replicas[0].dtype) for same in zip(*by_machine, strict=True)]
    mean.reduce_(dict(zip(params, stacked, strict=True)))
    for replica, gradients in zip(replicas, stacked, strict=True):
        replica.grad = gradients[:1]
    nn.utils.clip_grad_norm_(replicas, max_norm)


def train(task: Task, run: Run, seed: int) -> dict[str, float]:
    """Train one run, and return the scores of the model that it ends with, and the bits that it sent."""
    torch.manual_seed(seed)
    order = torch.randperm(len(task.rows["labels"]))[: run.steps * run.batch]
    model = deepcopy(task.model).eval()
    named = {name: p for name, p in model.named_parameters() if p.requires_grad}
    params = list(named.values())
    stacked = ((name, p.expand(run.machines, *p.shape)) for name, p in named.items())
    all_reduce = None
    if run.method in COMPRESSED:
        code = run.method.removesuffix("_gpu")
        all_reduce = SimulatedAllReduce(code, stacked, None if code == run.method else RESIDUAL_DTYPE)
    replicas = nn.ParameterList(torch.stack([p.detach().to(run.dtype)] * run.optimizers) for p in params)
    optimizer = build_optimizer(run, replicas)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, max(10, run.steps // 20), run.steps)
    share = run.batch // (2 if run.method == "half_batch" else run.machines)
    max_norm = run.max_grad_norm or math.inf
    recent_norms = [RecentSteps() for _ in range(run.machines)] if run.shares_norms else None
    for batch in split(select(task.rows, order), run.batch):
        parts = split(batch, share)[: run.machines]
        if all_reduce:
            compute_mean_gradient(model, named, replicas, parts, all_reduce, max_norm)
        else:
            compute_gradients(model, params, replicas, parts, max_norm, recent_norms)
        optimizer.step()
        schedule.step()
    bits = 0.0
    if all_reduce:
        bits = sum(chunk.message_bits for chunk in all_reduce.workers[0].chunks) / sum(
            map(torch.numel, params)
        )
    elif run.optimizers > 1:
        gossip(optimizer).catch_up()
        bits = 8 * gossip(optimizer).sent_bytes / run.steps / sum(p.numel() for p in params)
    with averaged(replicas):
        select_replica(params, replicas, 0)
        return task.evaluate(model) | {"bits": bits}


def compare(task: Task, args: argparse.Namespace) -> None:
    """Tune one machine's rate, then print each run's scores, and each method's means and step ratio."""

    @cache
    def measure(run: Run, seed: int) -> dict[str, float]:
        scores = train(task, run, seed)
        print(f"  {run}, seed {seed}: {format_scores(scores)}", flush=True)
        return scores

    def measure_means(run: Run) -> dict[str, float]:
        every = [measure(run, seed) for seed in args.seeds]
        return {name: mean(scores[name] for scores in every) for name in every[0]}

    def tune(rates: list[float], steps: int, batch: int) -> Run:
        job = {"betas": tuple(args.betas), "is_fine_tuning": args.task not in ("pretrain", "recommend")}
        runs = (Run(rate, steps, batch, **job) for rate in rates)
        return min(runs, key=lambda run: measure(run, args.seeds[0])["loss"])

    for name in args.conditions:
        if name == LARGE:
            alone = tune(args.large_rates, LARGE_STEPS, LARGE_BATCH)
        else:
            best = tune(args.rates, args.steps, args.batch)
            factor, dtype = CONDITIONS[name]
            alone = best._replace(rate=factor * best.rate, dtype=dtype)
        compare_methods(alone, measure_means, args)


def compare_methods(
    alone: Run, measure_means: Callable[[Run], dict[str, float]], args: argparse.Namespace
) -> None:
    """Print each method's mean scores and step ratio, at the learning rate and dtype of one machine's run."""
    target = measure_means(alone)
    gap = measure_means(alone._replace(steps=alone.steps // 2))["loss"] - target["loss"]
    print(f"{alone}: {format_scores(target)}; half the steps add {gap:.4f}", flush=True)
    variants = product(args.machines, args.bits, args.methods, args.horizons, args.max_windows, args.norms)
    for machines, bits, method, horizon, max_window, norm in variants:
        run = alone._replace(
            method=method,
            machines=1 if method in ONE_MACHINE else machines,
            bits=0.0 if method in UNPACED else bits,
            window=args.accum,
            max_window=max_window,
            machine_size=args.machine_size,
            horizon=horizon if method in WITH_ACCUMADAM else SHORT,
            step_scale=args.step_scale,
            max_grad_norm=args.max_grad_norm,
            shares_norms=norm == "shared",
        )
        scores = measure_means(run)
        ratio = f"{2 ** ((scores['loss'] - target['loss']) / gap):.2f}" if gap > 0 else "unknown"
        print(f"{run}: {format_scores(scores)}, step ratio {ratio}", flush=True)


def format_scores(scores: dict[str, float]) -> str:
    return ", ".join(f"{name} {value:.4f}" for name, value in scores.items())


def load_task(args: argparse.Namespace) -> Task:
    """Return the task. For `pretrain` this also sets the steps."""
    needed = max(args.steps * args.batch, LARGE_STEPS * LARGE_BATCH * (LARGE in args.conditions))
    if args.task == "translate":
        return load_translation_task(args.model, args.data, needed)
    if args.task == "classify":
        return load_classification_task(args.model, args.data, needed)
    if args.task == "recommend":
        return make_recommendation_task(needed)
    if args.task == "tune":
        task = load_causal_task(args.model, args.data, needed, held_out=HELD_OUT, layers=args.layers)
        return add_adapter(task, args.lora) if args.lora else task
    task = load_causal_task(args.model, args.data, 0, True, HELD_OUT, NEW_VOCABULARY, NEW_WIDTH)
    args.steps = TOKENS_PER_PARAMETER * task.model.num_parameters() // (BLOCK * args.batch)
    check_length(args.data, len(task.rows["labels"]), args.steps * args.batch)
    return task


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("task", choices=("tune", "translate", "pretrain", "classify", "recommend"))
    parser.add_argument("data", type=Path, nargs="?", help="plain text; for translate, English-German pairs")
    parser.add_argument("--model", default="EleutherAI/pythia-14m", help="for pretrain, only its tokenizer")
    parser.add_argument("--layers", type=int, help="for tune, keep only the model's first layers")
    parser.add_argument("--rates", nargs="+", type=float, required=True, help="to try on one machine")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=["stream"])
    parser.add_argument("--machines", nargs="+", type=int, default=[2])
    parser.add_argument("--bits", nargs="+", type=float, default=[0.05], help="per parameter and step")
    parser.add_argument("--horizons", nargs="+", choices=HORIZONS, default=[SHORT], help="AccumAdam's rules")
    parser.add_argument("--betas", nargs=2, type=float, default=[0.9, 0.999], help="of all runs")
    parser.add_argument("--accum", type=int, help="AccumAdam's window")
    parser.add_argument(
        "--max_windows", nargs="+", type=int, default=[MAX_WINDOW], help="limits of its default window"
    )
    parser.add_argument("--machine_size", type=int, default=1, help="gossip's --machines that share a host")
    parser.add_argument("--lora", type=int, default=0, help="for tune, an adapter's rank; 0 trains all")
    parser.add_argument("--step_scale", type=float, default=1.0, help="multiplies AccumAdam's steps")
    parser.add_argument(
        "--max_grad_norm", type=float, default=1.0, help="of the methods, 0 for none; one machine keeps 1"
    )
    parser.add_argument(
        "--norms",
        nargs="+",
        choices=("shared", "own"),
        default=["shared"],
        help="clip by the estimate of all workers' gradient norm, or by each worker's own",
    )
    parser.add_argument("--conditions", nargs="+", choices=[*CONDITIONS, LARGE], help="default: all")
    parser.add_argument("--large_rates", nargs="+", type=float, help="to try in the condition `large`")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2], help="of the samples' order")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--batch", type=int, default=8, help="samples on all machines")
    args = parser.parse_args()
    if args.data is None and args.task != "recommend":
        parser.error(f"the task {args.task} needs a file of data")
    args.conditions = args.conditions or [*CONDITIONS, *([LARGE] if args.large_rates else [])]
    if LARGE in args.conditions and (args.task != "tune" or not args.large_rates):
        parser.error("the condition `large` needs the task `tune` and --large_rates")
    if LARGE in args.conditions and any(LARGE_BATCH % max(1, machines) for machines in args.machines):
        parser.error(
            f"--machines {args.machines} must divide the {LARGE_BATCH} samples of the condition `large`"
        )
    if any(machines < 2 or args.batch % machines for machines in args.machines):
        parser.error(f"--machines {args.machines} must each be 2 or more, and divide --batch {args.batch}")
    torch.set_flush_denormal(True)  # sharp attention has many, and they are slow
    compare(load_task(args), args)


if __name__ == "__main__":
    with exit_without_traceback():
        main()
