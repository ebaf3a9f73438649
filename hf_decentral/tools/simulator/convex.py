"""Convex problems on synthetic data: logistic regression, and quadratics with a known optimum."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

from hf_decentral.errors import out_of_range_error
from hf_decentral.tools.simulator.base import Problem

DIRECTIONS = 8  # the samples of the quadratic problem span this many dimensions
GROUPS = 10  # those samples come from this many clusters
# Divisible by 8, 16, 25, 64 and 1,000 workers: equal shards keep the optimum of the whole data set.
SAMPLES = 8000


def build_logistic_problem(
    dim: int = 32,
    seed: int = 0,
    *,
    classes: int = 10,
    samples: int = SAMPLES,
    valid: int = 2000,
    separation: float = 2.0,
    batch: int = 16,
    dtype: torch.dtype = torch.float32,
) -> Problem:
    """Build a multinomial logistic regression on unit-variance points around one center per class.

    Args:
        dim: number of features; the model has ``(dim + 1) * classes`` parameters.
        samples, valid: number of samples for training and for validation.
        separation: root mean square distance of the centers from zero; the classes overlap.
        batch: samples per worker and step.

    Raises:
        SettingsError: a number out of its range.
    """
    for name, value, least in (("dim", dim, 1), ("classes", classes, 2), ("samples", samples, 1)):
        if value < least:
            raise out_of_range_error(name, value, f"a whole number, {least} or more", "raise it")
    generator = torch.Generator().manual_seed(seed)
    centers = torch.randn(classes, dim, generator=generator, dtype=torch.float64) * separation / dim**0.5
    targets = torch.randint(0, classes, (samples + valid,), generator=generator)
    noise = torch.randn(samples + valid, dim, generator=generator, dtype=torch.float64)
    inputs = (centers[targets] + noise).to(dtype)
    model = nn.Linear(dim, classes, dtype=dtype)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    return Problem(
        name="logistic",
        model=model,
        loss=functional.cross_entropy,
        train=(inputs[:samples], targets[:samples]),
        valid=(inputs[samples:], targets[samples:]),
        batch=batch,
    )


class Diagonal(nn.Module):
    """The model of the synthetic quadratic problem: a parameter vector ``x`` that should approach each
    sample's target vector.

    For a sample ``z``, the target is ``z B`` and the output is the scaled residual ``sqrt(a) * (x - z B)``.
    Half its squared norm is a quadratic with the diagonal Hessian ``a``. Since ``z`` has only a few values,
    the data stay small even for a million parameters.

    Args:
        start: the initial ``x``, ``[dim]``.
        basis: the matrix ``B`` that maps a sample to its target, ``[directions, dim]``.
        curvature: the Hessian's diagonal ``a``, ``[dim]``.
    """

    basis: Tensor
    root: Tensor

    def __init__(self, start: Tensor, basis: Tensor, curvature: Tensor) -> None:
        super().__init__()
        self.x = nn.Parameter(start)
        self.register_buffer("basis", basis)
        self.register_buffer("root", curvature.sqrt())

    def forward(self, samples: Tensor) -> Tensor:
        """Map samples ``[batch, directions]`` to residuals ``[batch, dim]``."""
        return (self.x - samples @ self.basis) * self.root


# Checkpoints store this function's name and docstring; see `repr_without_addresses`.
def weighted(outputs: Tensor, weights: Tensor) -> Tensor:
    """``mean_i w_i ||outputs_i||^2 / 2``: sample ``i`` has the curvature of the model times ``w_i``."""
    return 0.5 * (outputs.square().sum(-1) * weights).mean()


def build_quadratic_problem(
    dim: int = 100,
    seed: int = 0,
    *,
    samples: int = SAMPLES,
    condition: float = 10.0,
    spread: float = 1.0,
    noise: float = 0.3,
    unequal: float = 4.0,
    batch: int = 1,
    dtype: torch.dtype = torch.float32,
) -> Problem:
    """Build a synthetic quadratic problem with a known optimum. The loss of parameters ``x`` is
    ``mean_i w_i sum_d a_d (x_d - t_id)^2 / 2``, for sample weights ``w``, curvatures ``a`` and targets ``t``.

    Its minimum is at the weighted mean of the targets ``t_i``. Samples come from :data:`GROUPS` groups;
    in a non-IID split, each worker gets mostly a few of them.

    Args:
        dim, samples: number of parameters and of training samples.
        condition: the condition number; the curvatures ``a_d`` range from ``1 / condition`` to 1.
        spread, noise: the standard deviation of the targets between groups, and within one group.
        unequal: the ratio of the largest to the smallest sample weight ``w_i``, which varies by group. With
            1, all workers have the same curvature, so their mean model does not depend on the topology.
        batch: samples per worker and step.

    Raises:
        SettingsError: a number out of its range.
    """
    for name, value in (("dim", dim), ("samples", samples), ("condition", condition), ("unequal", unequal)):
        if not value >= 1:
            raise out_of_range_error(name, value, "1 or more", "raise it")
    generator = torch.Generator().manual_seed(seed)
    basis = torch.randn(DIRECTIONS, dim, generator=generator, dtype=torch.float64) / DIRECTIONS**0.5
    groups = torch.arange(samples) * GROUPS // samples
    centers = spread * torch.randn(GROUPS, DIRECTIONS, generator=generator, dtype=torch.float64)
    z = centers[groups] + noise * torch.randn(samples, DIRECTIONS, generator=generator, dtype=torch.float64)
    weights = (unequal ** torch.linspace(-0.5, 0.5, GROUPS, dtype=torch.float64))[groups]
    start = torch.randn(dim, generator=torch.Generator().manual_seed(seed + 1), dtype=torch.float64)
    curvature = torch.logspace(0, 1, dim, base=1 / condition, dtype=torch.float64)
    valid, optimum = _build_moment_matched_valid_set(z, weights, basis, curvature)
    model = Diagonal(start.to(dtype), basis.to(dtype), curvature.to(dtype))
    train, valid = ((points.to(dtype), own.to(dtype)) for points, own in ((z, weights), valid))
    return Problem("quadratic", model, weighted, train, valid, batch, optimum, groups)


def _build_moment_matched_valid_set(
    samples: Tensor, weights: Tensor, basis: Tensor, curvature: Tensor
) -> tuple[tuple[Tensor, Tensor], float]:
    """Return a small validation set with exactly the same quadratic loss as all samples, and the minimum of
    that loss.

    The loss depends only on the samples' weighted mean and covariance, which two points on each principal
    axis reproduce.
    """
    share = weights / weights.sum()
    mean = share @ samples
    centered = samples - mean
    values, axes = torch.linalg.eigh(centered.T @ (share[:, None] * centered))
    steps = (len(values) * values.clamp(min=0)).sqrt()[:, None] * axes.T
    points = torch.cat([mean + steps, mean - steps])
    level = weights.mean()
    optimum = 0.5 * level * ((steps @ basis).square() @ curvature).mean()
    return (points, level.expand(len(points)).clone()), float(optimum)
