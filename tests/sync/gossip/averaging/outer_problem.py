"""A small problem for the methods with an outer optimizer."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from hf_decentral.sync.gossip import decentralize
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.topology import Topology

WORKERS, SIZE, RATE, H = 6, 8, 0.05, 4  # eight numbers fill a bucket: fragments are equal parts of it
Array = np.ndarray
START = np.random.default_rng(3).normal(size=SIZE)


def gradient(x: Array) -> Array:
    """Every worker has a quadratic of its own."""
    curvature = np.random.default_rng(1).uniform(0.2, 1.0, (WORKERS, SIZE))
    return curvature * (x - np.arange(WORKERS)[:, None])


def local(x: Array, steps: int = H) -> Array:
    for _ in range(steps):
        x = x - RATE * gradient(x)
    return x


def engine(
    steps: int, topology: str | Topology = f"every({H}, complete)", start: Array | None = None, **how: Any
) -> Array:
    how = {"order": "atc", **how}
    x = torch.nn.Parameter(torch.from_numpy(np.tile(START, (WORKERS, 1))))
    optimizer = torch.optim.SGD([x], lr=RATE)
    decentralize(optimizer, topology, transport=InMemoryTransport(WORKERS), **how)
    if start is not None:
        with torch.no_grad():
            x.copy_(torch.from_numpy(start))
    for _ in range(steps):
        x.grad = torch.from_numpy(gradient(x.detach().numpy()))
        optimizer.step()
    return x.detach().numpy()


def same(result: Array, expected: Array) -> None:
    np.testing.assert_allclose(result, np.broadcast_to(expected, result.shape), rtol=0, atol=1e-12)


def nesterov(x: Array, way: Array, velocity: Array, rate: float, momentum: float) -> tuple[Array, Array]:
    velocity = momentum * velocity + way
    return x - rate * (way + momentum * velocity), velocity
