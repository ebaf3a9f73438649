"""Measure how the workers' disagreement affects their mean; see docs/algorithms/spread.md."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from hf_decentral.simulator.gradients import Gradients


def measure_diagnostics(
    gradients: Gradients, x: Mapping[str, Tensor], own: Tensor, lr: float
) -> dict[str, float | None]:
    """Return the diagnostics of a ``Point``, for parameters ``[K, *shape]`` and samples ``[K, batch]``."""

    def mean_at(scale: float, samples: Tensor) -> tuple[float, Tensor]:
        # The same seed in every call, so that dropout cancels in the differences.
        params = {name: p.mean(0).lerp(p, scale) for name, p in x.items()}
        losses, grads, _ = gradients.compute_at(params, samples, ())
        return float(losses.double().mean()), torch.cat([g.mean(0).flatten() for g in grads.values()])

    drawn = torch.randperm(own.numel(), generator=torch.Generator().manual_seed(0))[: own.shape[1]]
    shared = own.flatten()[drawn].expand_as(own)
    (loss, gradient), (central_loss, _), (_, mirrored) = (mean_at(s, shared) for s in (1.0, 0.0, -1.0))
    actual, central = (mean_at(scale, own)[1].double() for scale in (1.0, 0.0))
    return {
        "sharpness": loss - central_loss,
        "sam_error": float((gradient - mirrored).norm()) / 2,
        "effective_lr": lr * float(actual @ central / (central @ central)) if central.any() else None,
        "gossip_noise": lr**2 * float((actual - central).square().sum()),
    }
