"""Estimate, without communicating, the gradient norm by which all gossiping workers would clip together.

All-Reduce scales every worker's gradient by one factor. A worker that clips by its own norm gives a batch
with a confident mistake no more weight than an easy one, which makes a classifier overconfident. So its
last batches stand in for the other workers' batches of this step.
"""

from __future__ import annotations

import torch
from torch import Tensor


class RecentNorms:
    """A moving average of one worker's squared gradient norms, over as many steps as there are workers.

    Attributes:
        mean_square: that average, or 0 before the first gradient. It stays on the norms' device.
    """

    def __init__(self, mean_square: float = 0.0) -> None:
        self.mean_square = torch.tensor(mean_square, dtype=torch.float32)

    def estimate_shared_norm(self, norm: Tensor, workers: int) -> Tensor:
        """Add this step's norm, and return the estimated root mean square of all workers' norms."""
        square = norm.detach().float().square()
        before = self.mean_square.to(square.device)
        others = torch.where(before > 0, before, square)
        # Without the cap, one spike would shrink this worker's gradients for many steps.
        after = others.lerp(torch.minimum(square, workers * others), 1 / workers)
        self.mean_square = torch.where(square.isfinite(), after, before)
        return ((square + (workers - 1) * others) / workers).sqrt()
