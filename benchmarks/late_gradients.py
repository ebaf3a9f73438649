"""Measure how a gradient format's loss depends on the optimizer's betas and on the look-ahead.

    python benchmarks/late_gradients.py --formats split --beta1 0 0.5 0.9 --look_ahead 0 0.5 1

An MLP learns the sine of a random projection on two simulated hosts, at a constant learning rate.
Each line has the validation loss over that of exact All-Reduce with the same optimizer, for each seed.
"""

from __future__ import annotations

import argparse
from itertools import product
from statistics import fmean

import torch
from simulated_all_reduce import SimulatedAllReduce
from torch import Tensor, nn

from hf_decentral.sync.allreduce.look_ahead import OFFSET, LookAhead

HOSTS, INPUTS, WIDTH, BATCH = 2, 16, 160, 128


def build_model() -> nn.Module:
    layers = nn.Linear(INPUTS, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 4)
    return nn.Sequential(*layers)


def train(
    args: argparse.Namespace, seed: int, betas: tuple[float, float], averaging: str, share: float
) -> float:
    """Return the validation loss at the optimizer's own weights."""
    torch.manual_seed(seed)
    teacher, model = torch.randn(INPUTS, 4) / INPUTS**0.5, build_model()
    params = dict(model.named_parameters())
    if args.sgd:
        optimizer: torch.optim.Optimizer = torch.optim.SGD(params.values(), args.rate, betas[0])
    else:
        optimizer = torch.optim.AdamW(params.values(), args.rate, betas, fused=True)
    if share:
        LookAhead(optimizer, share)
    stacked = [(name, p.expand(HOSTS, *p.shape)) for name, p in params.items()]
    mean = None if averaging == "plain" else SimulatedAllReduce(averaging, stacked)

    def compute_loss(samples: Tensor) -> Tensor:
        return (model(samples) - (samples @ teacher).sin()).square().mean()

    batches, held_out = torch.randn(args.steps, HOSTS, BATCH, INPUTS), torch.randn(2048, INPUTS)
    for batch in batches:
        by_host = [torch.autograd.grad(compute_loss(part), list(params.values())) for part in batch]
        gradients = dict(zip(params, map(torch.stack, zip(*by_host, strict=True)), strict=True))
        if mean:
            mean.reduce_(gradients)
        for name, p in params.items():
            p.grad = gradients[name].mean(0)
        optimizer.step()
    with torch.no_grad():
        for p in params.values():
            p -= optimizer.state[p].get(OFFSET, 0)
        return float(compute_loss(held_out))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--formats", nargs="+", default=["split"])
    parser.add_argument("--beta1", nargs="+", type=float, default=[0, 0.5, 0.9], help="or SGD's momentum")
    parser.add_argument("--beta2", nargs="+", type=float, default=[0.999])
    parser.add_argument("--look_ahead", nargs="+", type=float, default=[0, 0.5, 1])
    parser.add_argument("--sgd", action="store_true", help="in place of AdamW")
    parser.add_argument("--rate", type=float, default=1e-3)
    parser.add_argument("--steps", type=int, default=150)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    args = parser.parse_args()
    torch.set_num_threads(1)
    for betas in product(args.beta1, args.beta2):
        exact = {seed: train(args, seed, betas, "plain", 0) for seed in args.seeds}
        print(f"betas {betas}: All-Reduce ends at {fmean(exact.values()):.4f}")
        for averaging, share in product(args.formats, args.look_ahead):
            ratios = [train(args, seed, betas, averaging, share) / exact[seed] for seed in args.seeds]
            each = " ".join(f"{ratio:.3f}" for ratio in ratios)
            print(f"  {averaging}, look-ahead {share:g}: {fmean(ratios):.3f} ({each})", flush=True)


if __name__ == "__main__":
    main()
