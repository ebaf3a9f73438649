"""Gradient matrices with a few leading directions."""

import pytest
import torch

RANK, HEIGHT, WIDTH = 4, 48, 32


def noise(seed, *shape):
    return torch.randn(shape or (HEIGHT, WIDTH), generator=torch.Generator().manual_seed(seed))


def gradient(seed):
    sizes = torch.logspace(-12, 6, HEIGHT)[:, None] * torch.logspace(-4, 0, WIDTH)
    return (noise(seed, HEIGHT, 3) @ noise(seed + 1, 3, WIDTH) + noise(seed + 2) / 5) * sizes


without_leading_directions = pytest.mark.parametrize(
    "draw",
    [noise, lambda _: noise(1), lambda t: noise(t) * (noise(t) > 2), lambda _: torch.eye(HEIGHT, WIDTH)],
    ids=["noise", "constant", "sparse", "diagonal"],
)
