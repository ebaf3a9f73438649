"""The rule of CocktailSGD (Wang et al., ICML 2023) on simulated hosts: the rival in subbit_loss.py.

Each host trains its own replica, and sends a part of its difference from a copy that all share.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

PERIOD, GROUP, KEPT, LARGEST_LEVEL = 10, 128, 26, 7
BITS = (GROUP + 4 * KEPT + 16) / (GROUP * PERIOD)  # a group sends a bitmap, its values and a scale


def compress(values: Tensor) -> Tensor:
    """Keep the largest fifth of each group, rounded to 4 bits."""
    groups = nn.functional.pad(values, (0, -len(values) % GROUP)).view(-1, GROUP)
    largest, places = groups.abs().topk(KEPT)
    unit = largest[:, :1].clamp(min=1e-30) / LARGEST_LEVEL
    rounded = groups.gather(1, places).div(unit).round() * unit
    return torch.zeros_like(groups).scatter(1, places, rounded).flatten()[: len(values)]


class CocktailExchange:
    """Moves replicas, which start equal, towards their mean."""

    def __init__(self, replicas: Sequence[nn.Module]) -> None:
        flat = [[p.detach().view(-1) for p in replica.parameters()] for replica in replicas]
        self._tensors = [(own[0].clone(), torch.zeros_like(own[0]), own) for own in zip(*flat, strict=True)]

    def exchange(self, step: int) -> None:
        """Exchange this step's tenth of each parameter. The mean is compressed too, with error feedback."""
        part = slice(step % PERIOD, None, PERIOD)
        for shared, residual, weights in self._tensors:
            sent = torch.stack([compress(own[part] - shared[part]) for own in weights])
            mean = compress(residual[part].add_(sent.mean(0)))
            residual[part] -= mean
            shared[part] += mean
            for own, difference in zip(weights, sent, strict=True):
                own[part] += mean - difference

    def average_into_first(self) -> None:
        """Give the first replica the exact mean, which would take one uncompressed exchange."""
        for _, residual, weights in self._tensors:
            weights[0].copy_(torch.stack(weights).mean(0) + residual)
