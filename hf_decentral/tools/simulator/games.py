"""A min-max game as a problem, on which plain descent-ascent diverges."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from hf_decentral.errors import out_of_range_error
from hf_decentral.tools.simulator.base import Problem
from hf_decentral.tools.simulator.convex import GROUPS, SAMPLES


class Bilinear(nn.Module):
    """A two-player min-max game, ``min_u max_v (u - a) . (v - b)`` for samples ``(a, b)``.

    The gradient of ``v`` is negated, so that a minimizing optimizer plays both sides.
    """

    def __init__(self, start: Tensor) -> None:
        super().__init__()
        self.u = nn.Parameter(start[0].clone())
        self.v = nn.Parameter(start[1].clone())

    def forward(self, samples: Tensor) -> Tensor:
        """Return a surrogate loss for each sample, whose gradient is that of the game's payoff.

        Its value is half the squared distance of ``(u, v)`` from the equilibrium, because the payoff's own
        value would not show whether training converges.
        """
        payoff = ((self.u - samples[:, :1]) * (2 * self.v.detach() - self.v - samples[:, 1:])).sum(-1)
        return payoff - payoff.detach() + (self.u.square() + self.v.square()).sum().detach() / 2


def _mean(outputs: Tensor, targets: Tensor) -> Tensor:
    return outputs.mean()


def build_bilinear_game(
    dim: int = 10,
    seed: int = 0,
    *,
    spread: float = 0.3,
    noise: float = 0.1,
    dtype: torch.dtype = torch.float32,
) -> Problem:
    """Build a bilinear min-max problem with its equilibrium at 0. Samples come in groups, with standard
    deviation ``spread`` between groups and ``noise`` within one.
    """
    if dim < 1:
        raise out_of_range_error("dim", dim, "1 or more", "raise it")
    generator = torch.Generator().manual_seed(seed)
    shapes = (2, dim), (GROUPS, 2), (SAMPLES, 2)
    start, centers, offsets = (torch.randn(shape, generator=generator, dtype=dtype) for shape in shapes)
    groups = torch.arange(SAMPLES) * GROUPS // SAMPLES
    samples = spread * centers[groups] + noise * offsets
    train = samples - samples.mean(0), torch.zeros(SAMPLES, dtype=dtype)
    return Problem("bilinear", Bilinear(start), _mean, train, (train[0][:1], train[1][:1]), 4, 0.0, groups)
