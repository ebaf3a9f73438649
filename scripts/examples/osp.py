"""Two-stage synchronization after OSP (arXiv 2306.16926), reduced to a split that is chosen once.

    torchrun --nproc-per-node 2 scripts/examples/osp.py --late-share 0.8

Important tensors are averaged before the next forward pass. The others take the worker's own step, are sent
during the next pass, and are then corrected to the mean. The rule is our reading of the abstract.
"""

from __future__ import annotations

import argparse
import os

import torch
import torch.distributed as dist
from torch import Tensor, nn

from hf_decentral import decentralize, gossip

LR = 0.1


def make_model() -> nn.Module:
    """Return the same small network on every worker."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 1)).double()


def batch_loss(model: nn.Module, seed: int) -> Tensor:
    """Return the regression loss on one random batch."""
    inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return nn.functional.mse_loss(model(inputs), inputs[:, :1].sin() + inputs[:, 1:2])


def late_tensors(model: nn.Module, share: float) -> set[str]:
    """Return the tensors with the smallest ``sum |g x|`` that fit into a share of all parameters."""
    names, params = zip(*model.named_parameters(), strict=True)
    gradients = torch.autograd.grad(batch_loss(model, dist.get_rank()), params)
    scores = torch.stack([(g * p.detach()).abs().sum() for g, p in zip(gradients, params, strict=True)])
    dist.all_reduce(scores)  # workers must agree on the ranking
    order = scores.argsort(stable=True)
    sizes = torch.tensor([p.numel() for p in params])[order].cumsum(0)
    return {names[k] for k in order[sizes <= share * sizes[-1]].tolist()}


def train(model: nn.Module, late: set[str], steps: int) -> None:
    """Train with one optimizer per stage, and leave the mean on every worker."""
    optimizers = []
    for order, is_late in (("atc", False), ("awc", True)):
        if params := [p for name, p in model.named_parameters() if (name in late) == is_late]:
            optimizers.append(decentralize(torch.optim.SGD(params, lr=LR), "complete", order=order))
    for step in range(steps):
        model.zero_grad()
        batch_loss(model, step * dist.get_world_size() + dist.get_rank()).backward()
        for optimizer in optimizers:
            optimizer.step()
    for optimizer in optimizers:
        gossip(optimizer).average_parameters()
        gossip(optimizer).remove()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--late-share", type=float, default=0.8, help="upper limit, from 0 to 1")
    parser.add_argument("--steps", type=int, default=100)
    args = parser.parse_args()
    if not 0 <= args.late_share <= 1 or args.steps < 1:
        parser.error("expected --late-share from 0 to 1, and --steps of 1 or more")
    if "RANK" not in os.environ:
        parser.error("start this script with torchrun --nproc-per-node 2")
    dist.init_process_group("gloo")
    for share in sorted({0.0, args.late_share, 1.0}):
        model = make_model()
        late = late_tensors(model, share)
        train(model, late, args.steps)
        if dist.get_rank() == 0:
            sizes = {name: p.numel() for name, p in model.named_parameters()}
            actual = sum(sizes[name] for name in late) / sum(sizes.values())
            print(f"late share {actual:.2f}: held-out loss {batch_loss(model, -1):.4f}, late: {sorted(late)}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
