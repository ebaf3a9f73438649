"""Compare the validation loss of gradient formats, on hosts simulated in one process (RESULTS.md).

    python benchmarks/subbit_loss.py TEXT --formats plain "subbit(32)" --rates 1e-4 --seeds 0 1 2

TEXT is a file of plain text. A pretrained causal model is fine-tuned on it; with --scratch, a tiny GPT-2 is
pre-trained. With --model google-t5/t5-small it is a file of English-German pairs. The vocabulary is cut (see
small_tasks.py), and the global batch is the same on any number of hosts. There is no dropout. The format
"cocktail" is the rival, CocktailSGD.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import cocktail_sgd
import torch
import transformers
from simulated_all_reduce import SimulatedAllReduce
from small_tasks import (
    BLOCK,
    IGNORED,
    VOCABULARY,
    Rows,
    load_causal_task,
    load_translation_task,
    select,
    split,
)
from torch import Tensor

from hf_decentral.errors import exit_without_traceback
from hf_decentral.sync.allreduce.look_ahead import LookAhead
from hf_decentral.sync.codecs.gradients.formats import PLAIN, resolve_look_ahead_setting

OPTIMIZERS: dict[str, Any] = {
    "adamw": partial(torch.optim.AdamW, weight_decay=0.0, fused=True),
    "adafactor": partial(transformers.Adafactor, scale_parameter=False, relative_step=False),  # the Trainer's
    "sgd": partial(torch.optim.SGD, momentum=0.9),
}


class Run(NamedTuple):
    optimizer: str
    rate: float
    seed: int
    hosts: int
    format: str


class Float32Products(torch.overrides.TorchFunctionMode):
    """Computes Muon's bf16 matrix products in float32 and rounds them, which most CPUs do far faster."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in (torch.addmm, Tensor.matmul) and args[0].dtype == torch.bfloat16:
            return function(*(x.float() for x in args), **(kwargs or {})).bfloat16()
        return function(*args, **(kwargs or {}))


def make_optimizers(model: Any, run: Run, look_ahead: float | None) -> list[torch.optim.Optimizer]:
    """Return the optimizers. Muon takes the hidden matrices, and leaves the rest to AdamW."""
    params = list(model.parameters())
    if run.optimizer == "muon":
        hidden = dict.fromkeys(p for p in params if p.dim() == 2 and len(p) not in (VOCABULARY, BLOCK))
        optimizers = [
            torch.optim.Muon(list(hidden), run.rate, weight_decay=0.0, adjust_lr_fn="match_rms_adamw"),
            OPTIMIZERS["adamw"]([p for p in params if p not in hidden], lr=run.rate),
        ]
    else:
        optimizers = [OPTIMIZERS[run.optimizer](params, lr=run.rate)]
    share = resolve_look_ahead_setting(run.format, look_ahead)
    if share and isinstance(optimizers[-1], torch.optim.AdamW):
        LookAhead(optimizers[-1], share)
    return optimizers


def make_update(model: Any, run: Run, args: argparse.Namespace) -> Callable[[], None]:
    """Return the function that applies the model's gradients, with clipping and a linear schedule."""
    optimizers = make_optimizers(model, run, args.look_ahead)
    schedules = [transformers.get_linear_schedule_with_warmup(own, 10, args.steps) for own in optimizers]

    def update() -> None:
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        with Float32Products():
            for stepped in (*optimizers, *schedules):
                stepped.step()
        model.zero_grad()

    return update


def compute_host_losses(replicas: list[Any], batch: Rows) -> Iterator[Tensor]:
    """Yield each host's loss on its part of the batch, weighted so that their mean is the batch's loss."""
    hosts = len(replicas)
    for model, part in zip(replicas, split(batch, len(batch["labels"]) // hosts), strict=True):
        share = hosts * part["labels"].ne(IGNORED).sum() / batch["labels"].ne(IGNORED).sum()
        yield share * model(**part).loss


def average_gradients(
    model: Any, batch: Rows, network: SimulatedAllReduce, stacked: dict[str, Tensor]
) -> None:
    """Give each host a part of the batch, and leave the mean that they decode in the model's gradients."""
    params = list(model.parameters())
    for host, loss in enumerate(compute_host_losses([model] * len(network.workers), batch)):
        own = torch.autograd.grad(loss, params)
        torch._foreach_copy_([gradients[host] for gradients in stacked.values()], own)
    network.reduce_(stacked)
    for p, gradients in zip(params, stacked.values(), strict=True):
        p.grad = gradients[0]


def train_all_reduce(model: Any, batches: Iterable[Rows], run: Run, args: argparse.Namespace) -> float:
    """Train one replica on the hosts' mean gradient; return the bits per parameter."""
    update = make_update(model, run, args)
    stacked = {name: p.new_empty(run.hosts, *p.shape) for name, p in model.named_parameters()}
    network = None if run.format == PLAIN else SimulatedAllReduce(run.format, stacked.items())
    for batch in batches:
        if network:
            average_gradients(model, batch, network, stacked)
        else:
            model(**batch).loss.backward()
        update()
    if network is None:
        return 32.0
    return float(sum(chunk.message_bits for chunk in network.workers[0].chunks) / model.num_parameters())


def train_cocktail(model: Any, batches: Iterable[Rows], run: Run, args: argparse.Namespace) -> float:
    """Train a replica on each host, and leave their mean in ``model``; return the bits per parameter."""
    replicas = [model, *(deepcopy(model) for _ in range(run.hosts - 1))]
    updates = [make_update(replica, run, args) for replica in replicas]
    network = cocktail_sgd.CocktailExchange(replicas)
    for step, batch in enumerate(batches):
        for loss in compute_host_losses(replicas, batch):
            loss.backward()
        network.exchange(step)
        for update in updates:
            update()
    network.average_into_first()
    return cocktail_sgd.BITS


def format_scores(scores: dict[str, float]) -> str:
    return ", ".join(f"{name} {value:.4f}" for name, value in scores.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path)
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--scratch", action="store_true")
    parser.add_argument("--untouched", action="store_true", help="also score the model before training")
    parser.add_argument("--formats", nargs="+", default=[PLAIN, "subbit(32)"])
    parser.add_argument("--optimizer", choices=[*OPTIMIZERS, "muon"], default="adamw")
    parser.add_argument("--rates", nargs="+", type=float, default=[2e-4])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="of the order of the data")
    parser.add_argument("--hosts", nargs="+", type=int, default=[2])
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument(
        "--batch", type=int, default=4, help=f"blocks of {BLOCK} tokens, or pairs, on all hosts"
    )
    parser.add_argument("--look_ahead", type=float, help="for AdamW; by default the format's")
    args = parser.parse_args()
    if any(args.batch % hosts for hosts in args.hosts):
        parser.error(f"--batch {args.batch} must be a multiple of --hosts {args.hosts}")
    torch.set_flush_denormal(True)  # sharp attention has many, and they are slow
    if transformers.AutoConfig.from_pretrained(args.model).is_encoder_decoder:
        task = load_translation_task(args.model, args.text, args.steps * args.batch)
    else:
        task = load_causal_task(args.model, args.text, args.steps * args.batch, args.scratch)
    if args.untouched:
        print(f"untouched: {format_scores(task.evaluate(task.model.eval()))}", flush=True)
    for run in map(Run._make, product([args.optimizer], args.rates, args.seeds, args.hosts, args.formats)):
        order = torch.randperm(len(task.rows["labels"]), generator=torch.Generator().manual_seed(run.seed))
        batches = split(select(task.rows, order[: args.steps * args.batch]), args.batch)
        train = train_cocktail if run.format == "cocktail" else train_all_reduce
        bits = train(model := deepcopy(task.model).eval(), batches, run, args)
        print(f"{run}: {bits:.3f} bits, {format_scores(task.evaluate(model))}", flush=True)


if __name__ == "__main__":
    with exit_without_traceback():
        main()
