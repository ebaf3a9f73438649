"""A small training problem that a process and the stacked simulator both can run."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache

import torch
from torch import Tensor
from torch.optim import Optimizer

from hf_decentral import AccumAdamW
from hf_decentral.errors import SettingsError
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip.plan import make_gossip_plan
from hf_decentral.topology import build
from hf_decentral.topology.base import Topology

SHAPES = ((7, 5), (5,), (3, 2, 4), ())


def pairs(workers: int) -> Topology:
    """Neighbours in turn: (0,1)(2,3), then (1,2)(3,0)."""
    even = [(i, i + 1) for i in range(0, workers - 1, 2)]
    odd = [(i, (i + 1) % workers) for i in range(1, workers, 2)]
    return Topology.from_rounds("pairs", [Round.from_averaging_groups(g, workers) for g in (even, odd)])


def ring(workers: int) -> Topology:
    """A third from each side and from oneself."""
    rows = [tuple(sorted((j % workers, 1 / 3) for j in (i - 1, i, i + 1))) for i in range(workers)]
    return Topology.from_rounds("ring", [Round(tuple(rows))])


_build_topology = cache(build)


@cache
def works(
    averaging: str,
    topology: str,
    order: str,
    workers: int = 4,
    kind: Callable[..., Optimizer] = torch.optim.Adam,
) -> bool:
    """Whether a method may be used like this."""
    try:
        plan = make_gossip_plan(_build_topology(topology, workers), order, averaging, workers, None, 4.0)
        plan.check_optimizer(kind([torch.ones(1)]))
    except SettingsError:
        return False
    return True


def order_of(averaging: str) -> str:
    """An order in which a method works."""
    return "atc" if works(averaging, "complete", "atc", kind=torch.optim.SGD) else "awc"


def parameters(dtype: torch.dtype = torch.float32, shapes=SHAPES) -> list[Tensor]:
    """Starting values, the same everywhere."""
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(shape, generator=generator, dtype=torch.float64).to(dtype) for shape in shapes]


@cache
def _draw_noise(shape: torch.Size, dtype: torch.dtype, seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return 0.1 * torch.randn(shape, generator=generator, dtype=torch.float64).to(dtype)


def gradient(x: Tensor, worker: int, step: int, k: int) -> Tensor:
    """The gradient of worker ``worker``: of its own quadratic, with noise that depends on the step."""
    return (x - math.sin(worker)) * 0.5 + _draw_noise(x.shape, x.dtype, 1000 * worker + 10 * step + k)


def train_stacked(params: Sequence[Tensor], optimizer: Optimizer, steps: int, workers: int) -> None:
    """All workers in one process: parameters ``[W, *shape]``."""
    for step in range(steps):
        for k, p in enumerate(params):
            p.grad = torch.stack(
                [gradient(x, w, step, k) for w, x in zip(range(workers), p.detach(), strict=True)]
            )
        optimizer.step()


def train_one(params: Sequence[Tensor], optimizer: Optimizer, steps: int, worker: int) -> None:
    """One worker of several processes."""
    for step in range(steps):
        for k, p in enumerate(params):
            p.grad = gradient(p.detach(), worker, step, k)
        optimizer.step()


OPTIMIZERS: dict[str, Callable[[list[Tensor]], Optimizer]] = {
    "sgd": lambda params: torch.optim.SGD(params, lr=0.05, momentum=0.9),
    "adam": lambda params: torch.optim.Adam(params, lr=0.05),
    "adamw": lambda params: torch.optim.AdamW(params, lr=0.05, weight_decay=0.1),
    "accumadamw": lambda params: AccumAdamW(params, lr=0.05, weight_decay=0.1, accum=3),
}
