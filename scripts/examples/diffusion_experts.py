"""Decentralized Diffusion Models (arXiv 2501.05450): one flow expert per cluster, and a router.

    python scripts/examples/diffusion_experts.py

Each simulated worker sees one cluster. Its expert is never sent; only the router is averaged.
Reduced form: points on a circle, with the quadrants as clusters.
The rule follows a third party's notes on the paper.
"""

from __future__ import annotations

import math
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, silu

from hf_decentral import decentralize
from hf_decentral.sync.transport import InMemoryTransport

WORKERS = 4
WIDTH = 32
BATCH = 128
RADIUS = 3.0


class Networks(nn.Module):
    """An MLP of position and time for each worker, stacked along the first axis."""

    def __init__(self, outputs: int) -> None:
        super().__init__()
        shapes = list(pairwise((3, WIDTH, WIDTH, outputs)))
        self.weights = nn.ParameterList(torch.randn(a, b).repeat(WORKERS, 1, 1) / a**0.5 for a, b in shapes)
        self.biases = nn.ParameterList(torch.zeros(WORKERS, 1, b) for _, b in shapes)

    def forward(self, x: Tensor, t: Tensor) -> Tensor:
        """Return ``[WORKERS, points, outputs]``."""
        h = torch.cat([x, 4 * t - 2], -1)
        for layer, (weight, bias) in enumerate(zip(self.weights, self.biases, strict=True)):
            h = (silu(h) if layer else h) @ weight + bias
        return h


def train(steps: int = 600) -> tuple[Networks, Networks]:
    """Return the experts, trained by flow matching, and the router, trained to name the cluster."""
    torch.manual_seed(0)
    experts = Networks(2)
    router = Networks(WORKERS)
    local = torch.optim.Adam(experts.parameters(), lr=0.01)
    # SGD: each worker sees a single label, which would bias Adam's separate moments.
    shared = torch.optim.SGD(router.parameters(), lr=0.05, momentum=0.9)
    decentralize(shared, "complete", order="atc", transport=InMemoryTransport(WORKERS))
    clusters = torch.arange(WORKERS)[:, None].expand(-1, BATCH)
    for _ in range(steps):
        angle = (clusters + torch.rand(WORKERS, BATCH)) * math.tau / WORKERS
        data = RADIUS * torch.stack([angle.cos(), angle.sin()], -1)
        noise = torch.randn_like(data)
        t = torch.rand(WORKERS, BATCH, 1)
        x = noise.lerp(data, t)
        loss = (experts(x, t) - (data - noise)).square().mean() + cross_entropy(router(x, t).mT, clusters)
        (WORKERS * loss).backward()
        for optimizer in (local, shared):
            optimizer.step()
            optimizer.zero_grad()
    return experts, router


def combine(flows: Tensor, logits: Tensor, top1: bool = False) -> Tensor:
    """Return the ensemble's flow from ``[experts, points, 2]`` and the router's ``[points, experts]``."""
    if top1:
        return flows[logits.argmax(-1), torch.arange(len(logits))]
    return torch.einsum("pk,kpd->pd", logits.softmax(-1), flows)


@torch.no_grad()
def generate(experts: Networks, router: Networks, top1: bool, points: int = 1000, steps: int = 40) -> Tensor:
    """Return samples, by Euler steps from noise."""
    x = torch.randn(points, 2)
    for step in range(steps):
        t = torch.full((points, 1), step / steps)
        x += combine(experts(x, t), router(x, t)[0], top1) / steps
    return x


if __name__ == "__main__":
    trained = train()
    for name, likeliest in (("all experts", False), ("likeliest expert", True)):
        samples = generate(*trained, likeliest)
        error = (samples.norm(dim=1) - RADIUS).abs().mean()
        counts = (2 * (samples[:, 0] > 0) + (samples[:, 1] > 0)).bincount(minlength=4).tolist()
        print(f"{name}: mean distance from the circle {error:.3f}, samples per quadrant {counts}")
