"""Measure how the workers' disagreement affects their mean.

The mean of D-PSGD follows the gradient of the loss smoothed by noise with the workers' covariance, up to
third powers of their spread (arXiv 2306.02913, from the authors' poster). Here the loss is smoothed over the
workers and their mirror images, which have the first three moments of that Gaussian and need no sampling.

The effective learning rate follows the abstract of arXiv 2112.01433. It describes the mean's step under plain
synchronous SGD; for other algorithms it only compares gradients.

A measurement costs five gradients per worker, and does not change the training.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from hf_decentral.tools.simulator.gradients import WorkerGradientComputer


def measure_consensus_error_effects(
    gradient_computer: WorkerGradientComputer,
    worker_params: Mapping[str, Tensor],
    worker_samples: Tensor,
    lr: float,
) -> dict[str, float | None]:
    """Measure how the differences between the workers' parameters affect training.

    ``worker_params`` holds the parameters ``[workers, *shape]``, and ``worker_samples`` each worker's sample
    indices ``[workers, batch]``.

    Returns:
        sharpness: the workers' mean loss minus the loss of their mean model.
        sam_error: the norm of the part of the mean gradient that changes sign if the workers' parameters are
            mirrored about their mean. A view of gossip as sharpness-aware minimization (SAM) omits it.
        effective_lr: ``lr``, scaled by the workers' mean gradient projected onto the mean model's gradient.
        gossip_noise: the squared distance between SGD updates with those two gradients.
    """

    def mean_at(scale: float, samples: Tensor) -> tuple[float, Tensor]:
        # The same seed in every call, so that dropout cancels in the differences.
        params = {name: p.mean(0).lerp(p, scale) for name, p in worker_params.items()}
        losses, grads, _ = gradient_computer.compute_gradients_at(params, samples, ())
        return float(losses.double().mean()), torch.cat([g.mean(0).flatten() for g in grads.values()])

    drawn = torch.randperm(worker_samples.numel(), generator=torch.Generator().manual_seed(0))[
        : worker_samples.shape[1]
    ]
    shared = worker_samples.flatten()[drawn].expand_as(worker_samples)
    (loss, gradient), (central_loss, _), (_, mirrored) = (mean_at(s, shared) for s in (1.0, 0.0, -1.0))
    actual, central = (mean_at(scale, worker_samples)[1].double() for scale in (1.0, 0.0))
    return {
        "sharpness": loss - central_loss,
        "sam_error": float((gradient - mirrored).norm()) / 2,
        "effective_lr": lr * float(actual @ central / (central @ central)) if central.any() else None,
        "gossip_noise": lr**2 * float((actual - central).square().sum()),
    }
