"""DIMAT (arXiv 2404.08079) on a small MLP: match a neighbour's hidden units to your own, then average.

    pip install -e '.[examples]'
    python scripts/examples/dimat.py

Four workers on a ring start from different weights. Reduced form: synthetic data and no BatchNorm.
As in the authors' code, units are matched by the correlation of their activations.
"""

from __future__ import annotations

import copy

import networkx
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from hf_decentral import topology
from hf_decentral.tools.simulator import problems

WORKERS = 4
FEATURES = 8
WIDTH = 16
CLASSES = 10
BATCH = 64


def mlp() -> nn.Sequential:
    """Return an MLP with tanh, since dead ReLU units have no correlation."""
    hidden = nn.Linear(FEATURES, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh()
    return nn.Sequential(*hidden, nn.Linear(WIDTH, CLASSES))


def match_units(own: Tensor, other: Tensor) -> list[int]:
    """Return the order of the other's units that maximizes the summed correlation of activations."""
    correlation = torch.corrcoef(torch.cat([own, other], 1).T)[:WIDTH, WIDTH:].nan_to_num()
    scores = (correlation * 1e6).long().tolist()  # the solver is exact for integers
    graph = networkx.Graph()
    graph.add_weighted_edges_from((i, WIDTH + j, scores[i][j]) for i in range(WIDTH) for j in range(WIDTH))
    pairs = networkx.max_weight_matching(graph, maxcardinality=True)
    return [j - WIDTH for _, j in sorted(map(sorted, pairs))]


@torch.no_grad()
def permute(model: nn.Sequential, layer: int, order: list[int]) -> None:
    """Reorder the units of a hidden layer without changing the model's function."""
    model[layer].weight.copy_(model[layer].weight[order])
    model[layer].bias.copy_(model[layer].bias[order])
    model[layer + 2].weight.copy_(model[layer + 2].weight[:, order])


@torch.no_grad()
def merge(
    own: nn.Sequential, models: list[nn.Sequential], weights: list[float], inputs: Tensor, match: bool
) -> nn.Sequential:
    """Return the weighted mean of the models; with ``match``, each is first aligned to ``own``."""
    merged = copy.deepcopy(own)
    for model, weight in zip(models, weights, strict=True):
        if model is own or not weight:
            continue
        other = copy.deepcopy(model)
        if match:
            for layer in (0, 2):
                permute(other, layer, match_units(own[: layer + 2](inputs), other[: layer + 2](inputs)))
        for p, mine, theirs in zip(merged.parameters(), own.parameters(), other.parameters(), strict=True):
            p.add_(theirs - mine, alpha=weight)
    return merged


def train(match: bool, rounds: int = 4, steps: int = 60) -> list[float]:
    """Return the workers' mean validation loss after each merge."""
    torch.manual_seed(0)
    problem = problems.build("logistic", FEATURES, separation=4.0)
    inputs, targets = (part.chunk(WORKERS) for part in problem.train)
    weights = topology.build("ring", WORKERS)(0).matrix().tolist()
    models = [mlp() for _ in range(WORKERS)]
    losses = []
    for _ in range(rounds):
        for model, x, y in zip(models, inputs, targets, strict=True):
            optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
            for rows in torch.randint(len(x), (steps, BATCH)):
                optimizer.zero_grad()
                cross_entropy(model(x[rows]), y[rows]).backward()
                optimizer.step()
        models = [merge(own, models, weights[i], inputs[i], match) for i, own in enumerate(models)]
        x, y = problem.valid
        losses.append(sum(cross_entropy(model(x), y).item() for model in models) / WORKERS)
    return losses


if __name__ == "__main__":
    for name, matched in (("matched mean", True), ("plain mean", False)):
        print(f"{name}: loss after each merge", *(f"{loss:.3f}" for loss in train(matched)))
