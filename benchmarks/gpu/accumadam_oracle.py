"""Compare AccumAdam's steps on the GPU with the same steps in float64 on the CPU, for ``make gpu``."""

from __future__ import annotations

import logging
import sys
from itertools import product

import torch

from hf_decentral import AccumAdam, AccumAdamW
from hf_decentral.optimizers import HORIZONS

SHAPES = ((1031, 517), (768,), (3,), (512, 1024), ())
STEPS = 10
TOLERANCE = 1e-4  # of how far the weights have moved


def train(kind: type, horizon: str, device: str, dtype: torch.dtype) -> torch.Tensor:
    """Return how far some steps on random gradients move the weights."""
    draw = torch.Generator().manual_seed(0)
    initial = [torch.randn(shape, generator=draw) for shape in SHAPES]
    weights = [torch.nn.Parameter(values.to(device, dtype, copy=True)) for values in initial]
    optimizer = kind(weights, lr=0.01, weight_decay=0.1, accum=4, horizon=horizon, fused=device == "cuda")
    for _ in range(STEPS):
        for weight in weights:
            weight.grad = torch.randn(weight.shape, generator=draw).to(device, dtype)
        optimizer.step()
    moves = [weight.detach().cpu().double() - values for weight, values in zip(weights, initial, strict=True)]
    return torch.cat([move.flatten() for move in moves])


def main() -> None:
    logging.basicConfig(format="%(message)s")
    logging.getLogger("hf_decentral").setLevel(logging.INFO)  # says whether the kernel runs
    for kind, horizon in product((AccumAdam, AccumAdamW), HORIZONS):
        expected = train(kind, horizon, "cpu", torch.float64)
        error = float((train(kind, horizon, "cuda", torch.float32) - expected).norm() / expected.norm())
        print(f"{kind.__name__}, horizon {horizon}: the relative error is {error:.1e}")
        if not error <= TOLERANCE:
            sys.exit(f"Expected at most {TOLERANCE}.")
    print("The GPU agrees with float64.")


if __name__ == "__main__":
    main()
