"""A model of which not every worker uses every layer."""

from __future__ import annotations

import torch
from torch import nn


class Partly(nn.Module):
    """Worker 0 leaves out a layer, and one is used twice."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.some, self.last = nn.Linear(32, 32), nn.Linear(32, 32), nn.Linear(32, 1)

    def forward(self, x: torch.Tensor, rank: int) -> torch.Tensor:
        x = self.first(self.first(x))
        return self.last(self.some(x) if rank else x)
