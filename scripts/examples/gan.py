"""A small GAN with plain descent-ascent, DPOSG (arXiv 1910.12999) and DADAM3 (arXiv 2106.06075).

    torchrun --nproc-per-node 2 scripts/examples/gan.py

An affine generator plays against a critic of first and second moments. Each worker sees its own part of the
data. Both players are in one optimizer, the critic with ``maximize=True``, so one exchange carries both.
"""

from __future__ import annotations

import argparse
import os

import torch
import torch.distributed as dist
from torch import Tensor, nn

from hf_decentral import decentralize, gossip

MEAN = torch.tensor([0.5, -0.5])
STD = torch.tensor([0.8, 1.2])
BATCH = 1024


class Gan(nn.Module):
    """Generator and critic; the forward pass returns the value of their game."""

    def __init__(self) -> None:
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(2))
        self.scale = nn.Parameter(torch.ones(2))
        self.critic = nn.Parameter(torch.zeros(4))

    def forward(self, real: Tensor, noise: Tensor) -> Tensor:
        """Return the critic's score of real data less that of generated data."""
        return self._score(real) - self._score(self.shift + self.scale * noise)

    def _score(self, samples: Tensor) -> Tensor:
        return torch.cat([samples, samples.square() / 2], 1).mean(0) @ self.critic

    @torch.no_grad()
    def error(self) -> float:
        """Return the 2-Wasserstein distance between the generator and the data of all workers."""
        return float(torch.cat([self.shift - MEAN, self.scale.abs() - STD]).norm())


def real_batch(rank: int, workers: int) -> Tensor:
    """Return this worker's slice of a sample that is sorted by its first coordinate."""
    samples = MEAN + STD * torch.randn(workers * BATCH, 2)
    return samples[samples[:, 0].argsort().chunk(workers)[rank]]


def train(averaging: str, lr: float, steps: int) -> float:
    """Return the error of the workers' mean generator."""
    rank = dist.get_rank()
    workers = dist.get_world_size()
    torch.manual_seed(rank)
    gan = Gan()
    players = [{"params": [gan.shift, gan.scale]}, {"params": [gan.critic], "maximize": True}]
    optimizer = torch.optim.SGD(players, lr=lr)
    decentralize(optimizer, "ring", order="atc", averaging=averaging, model=gan)
    for _ in range(steps):
        optimizer.zero_grad()
        gan(real_batch(rank, workers), torch.randn(BATCH, 2)).backward()
        optimizer.step()
    gossip(optimizer).average_parameters()
    gossip(optimizer).remove()
    return gan.error()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--steps", type=int, default=400)
    args = parser.parse_args()
    if args.steps < 1:
        parser.error("expected --steps of 1 or more")
    if "RANK" not in os.environ:
        parser.error("start this script with torchrun --nproc-per-node 2")
    dist.init_process_group("gloo")
    for name, averaging in (("dpsgd", "plain"), ("dposg", "optimistic"), ("dadam3", "dadam3")):
        errors = [f"{train(averaging, lr, args.steps):.3g} at lr {lr}" for lr in (0.05, 0.2)]
        if dist.get_rank() == 0:
            print(f"{name}: distance {Gan().error():.2f} -> {', '.join(errors)}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
