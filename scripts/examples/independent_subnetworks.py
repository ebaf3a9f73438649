"""Independent subnetwork training (arXiv 1910.02120): each worker trains a thin slice of one MLP.

    python scripts/examples/independent_subnetworks.py

Hidden units are repartitioned in each round, and slices are written back, not averaged.
Reduced form: synthetic data, no biases, and workers that take turns in one process.
The rule follows the authors' code. Layers are normalized by the batch, also in evaluation.
"""

from __future__ import annotations

from itertools import pairwise

import torch
from torch import Tensor
from torch.nn.functional import batch_norm, cross_entropy

from hf_decentral.tools.simulator import problems

WORKERS = 4
BATCH = 64
SIZES = (8, 128, 128, 10)
Slice = list[tuple[Tensor, Tensor]]  # rows and columns of each matrix


def forward(weights: list[Tensor], x: Tensor) -> Tensor:
    """Return logits. Normalization, and a mean in the last layer, make their scale independent of width."""
    for weight in weights[:-1]:
        x = batch_norm(x @ weight, None, None, training=True).relu()
    return x @ weights[-1] * (SIZES[-2] / WORKERS / len(weights[-1]))


def partition(workers: int) -> list[Slice]:
    """Return each worker's slice: all inputs and outputs, and a random share of each hidden layer."""
    hidden = [torch.randperm(size).tensor_split(workers) for size in SIZES[1:-1]]
    first = torch.arange(SIZES[0])
    last = torch.arange(SIZES[-1])
    return [
        [(rows[:, None], columns) for rows, columns in pairwise([first, *units, last])]
        for units in zip(*hidden, strict=True)
    ]


def train_locally(weights: list[Tensor], x: Tensor, y: Tensor, steps: int) -> list[Tensor]:
    """Return trained copies of the weights."""
    weights = [weight.clone().requires_grad_() for weight in weights]
    optimizer = torch.optim.SGD(weights, lr=0.5)
    for rows in torch.randint(len(x), (steps, BATCH)):
        optimizer.zero_grad()
        cross_entropy(forward(weights, x[rows]), y[rows]).backward()
        optimizer.step()
    return [weight.detach() for weight in weights]


def train(sliced: bool, rounds: int = 10, steps: int = 20) -> tuple[float, int]:
    """Return the whole model's validation loss, and the bytes that a worker uploads in a round."""
    torch.manual_seed(0)
    problem = problems.build("logistic", SIZES[0], separation=4.0)
    shards = list(zip(*(part.chunk(WORKERS) for part in problem.train), strict=True))
    weights = [torch.randn(rows, columns) / rows**0.5 for rows, columns in pairwise(SIZES)]
    for _ in range(rounds):
        if sliced:
            for indices, shard in zip(partition(WORKERS), shards, strict=True):
                sent = train_locally([w[i] for w, i in zip(weights, indices, strict=True)], *shard, steps)
                for weight, index, trained in zip(weights, indices, sent, strict=True):
                    weight[index] = trained
        else:
            copies = [train_locally(weights, *shard, steps) for shard in shards]
            sent = weights = [torch.stack(layer).mean(0) for layer in zip(*copies, strict=True)]
    x, y = problem.valid
    return cross_entropy(forward(weights, x), y).item(), sum(weight.nbytes for weight in sent)


if __name__ == "__main__":
    for name, thin in (("subnetworks", True), ("local SGD", False)):
        loss, size = train(thin)
        print(f"{name}: loss {loss:.3f}, {size:,} bytes per worker and round")
