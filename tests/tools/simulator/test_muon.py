"""Decentralized Muon against its whole rule, in float64.

``x <- (1 - lr wd) M x - lr size msign(u)``, with the gradient in ``u`` taken before the average.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from hf_decentral import decentralize, gossip
from hf_decentral.optimizers import table
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.tools.simulator import per_worker
from hf_decentral.topology import build

WORKERS, STEPS, RATE, DECAY, MU = 6, 12, 0.05, 0.3, 0.95
Array = np.ndarray


def drawn(seed: int, *shape: int) -> Array:
    return np.random.default_rng(seed).normal(size=shape)


def msign(u: Array) -> Array:
    """Torch's own orthogonalization, which works in half precision: a step from zero at rate 1."""
    zero = nn.Parameter(torch.zeros(u.shape, dtype=torch.float64))
    zero.grad = torch.from_numpy(u.copy())
    torch.optim.Muon([zero], lr=1.0, weight_decay=0.0, momentum=0.0, nesterov=False).step()
    rows, columns = u.shape
    return -zero.detach().numpy() / max(1.0, rows / columns) ** 0.5  # by which torch's step is longer


def test_msign_keeps_directions_and_makes_them_nearly_equally_long() -> None:
    u = drawn(3, 6, 4)
    left, sizes, right = np.linalg.svd(u, full_matrices=False)
    result = left.T @ msign(u) @ right.T
    assert sizes.max() > 2 * sizes.min()
    assert np.abs(result - np.diag(np.diag(result))).max() < 0.02
    assert np.diag(result).min() > 0.6 and np.diag(result).max() < 1.3


@pytest.mark.parametrize("topology", ["ring", "one_peer_exponential", "complete"])
@pytest.mark.parametrize("shape", [(6, 4), (4, 6)])
def test_decentralized_muon(topology: str, shape: tuple[int, int]) -> None:
    curvature, target = np.abs(drawn(1, WORKERS, *shape)), drawn(2, WORKERS, *shape)
    x = np.tile(drawn(0, *shape), (WORKERS, 1, 1))

    model = nn.Linear(shape[1], shape[0], bias=False, dtype=torch.float64)
    params = {"weight": nn.Parameter(torch.from_numpy(x.copy()))}
    optimizer = per_worker.build_stacked_optimizer(
        params, model, lambda each: table.build("muon", each, lr=RATE, weight_decay=DECAY, momentum=MU)
    )
    decentralize(optimizer, topology, transport=InMemoryTransport(WORKERS))
    for _ in range(STEPS):
        now = params["weight"].detach().numpy()
        params["weight"].grad = torch.from_numpy(curvature * (now - target))
        optimizer.step()

    momentum = np.zeros_like(x)
    for step in range(STEPS):
        m = build(topology, WORKERS)(step).matrix().numpy()
        g = curvature * (x - target)
        momentum = MU * momentum + (1 - MU) * g
        directions = np.stack([msign(u) for u in (1 - MU) * g + MU * momentum])
        size = 0.2 * max(shape) ** 0.5  # a number moves by about 0.2 of the rate, as with AdamW
        x = (1 - RATE * DECAY) * np.einsum("ij,jkl->ikl", m, x) - RATE * size * directions
    np.testing.assert_allclose(params["weight"].detach().numpy(), x, rtol=0, atol=1e-12)
    assert gossip(optimizer).step == STEPS
