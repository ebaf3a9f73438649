"""Split the training samples among the workers, and draw each step's batches.

Batches are a pure function of the seed, the worker and the step, so a run resumes exactly, and worker ``w``
draws the same random numbers for any number of workers.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.tools.simulator.base import Problem

DECILES = 10
_SPLIT_STREAM, _BATCH_STREAM = 1, 2  # streams of random numbers of one seed
Indices = NDArray[np.int64]


@dataclass(frozen=True)
class DataShards:
    """The assignment of training samples to workers."""

    order: Indices  # ``[N]``, sample indices, those of worker 0 first
    starts: Indices  # ``[W + 1]``, each worker's offset in `order`
    seed: int

    @property
    def workers(self) -> int:
        """The number of workers."""
        return len(self.starts) - 1

    def draw_batch(self, step: int, size: int) -> Tensor:
        """Return each worker's sample indices for a step, ``[workers, size]``, drawn with replacement from
        that worker's part of the training data.
        """
        drawn = np.random.default_rng((_BATCH_STREAM, self.seed, step)).random((self.workers, size))
        sizes = np.diff(self.starts)[:, None]
        # A product that is rounded up to the size would be the first sample of the next worker.
        inside = np.minimum((drawn * sizes).astype(np.int64), sizes - 1)
        return torch.from_numpy(self.order[self.starts[:-1, None] + inside])


def split_samples_among_workers(
    problem: Problem, workers: int, skew: float | None = None, seed: int = 0
) -> DataShards:
    """Split the training samples among the workers, in parts whose sizes differ by at most one.

    Args:
        skew: the Dirichlet alpha of a non-IID split, or None for an IID split. Each worker's proportions of
            the sample groups (such as classes) are drawn from ``Dir(skew * relative group sizes)`` (Hsu et
            al. 2019, arXiv 1909.06335). 0.1 gives a worker one or two groups; 100 is nearly IID. The workers
            that are served last get the remaining samples.
        seed: seeds the split and the batches.
    """
    samples = problem.num_train_samples
    if samples < workers:
        raise SettingsError(
            f"problem {problem.name!r} has {samples} training samples for {workers} workers",
            "every worker needs at least one of its own",
            f"simulate {samples} workers at most, or give more data",
        )
    if skew is not None and not 0 < skew < float("inf"):
        raise out_of_range_error(
            "skew", skew, "a number above 0", "0.1 is strong, 10 weak; leave it out for none"
        )
    rng = np.random.default_rng((_SPLIT_STREAM, seed))
    mixed = rng.permutation(samples)
    starts = np.arange(workers + 1, dtype=np.int64) * samples // workers
    if skew is not None:
        mixed = _reorder_for_non_iid_split(
            get_sample_group_labels(problem).numpy()[mixed], mixed, np.diff(starts), skew, rng
        )
    return DataShards(mixed, starts, seed)


def get_sample_group_labels(problem: Problem) -> Tensor:
    """Return a group id (such as the class) for each training sample. A non-IID split gives each worker
    samples mostly from a few of these groups.
    """
    targets = problem.train[1]
    if problem.groups is not None:
        return problem.groups.long().cpu()
    if problem.is_classification and targets.ndim == 1:
        return targets.long().cpu()
    deciles = torch.arange(len(targets)) * DECILES // len(targets)
    if targets.ndim == 1:
        return torch.empty_like(deciles).scatter_(0, targets.cpu().argsort(stable=True), deciles)
    return deciles


def _reorder_for_non_iid_split(
    groups: Indices, samples: Indices, sizes: Indices, skew: float, rng: np.random.Generator
) -> Indices:
    """Reorder the sample indices for a non-IID split, so that each worker's consecutive share comes mostly
    from a few groups (such as classes).

    Args:
        groups: ``[N]``, the group of each sample.
        samples: ``[N]``, the sample indices in a random order.
        sizes: ``[W]``, the number of samples for each worker.
        skew: the Dirichlet alpha; a smaller one gives each worker fewer groups.
        rng: the generator that draws each worker's group proportions.
    """
    kinds, groups = np.unique(groups, return_inverse=True)
    piles = [samples[groups == kind] for kind in range(len(kinds))]
    whole = np.array([len(pile) for pile in piles], dtype=np.float64) / len(samples)
    left = np.array([len(pile) for pile in piles], dtype=np.int64)
    taken: list[Indices] = [np.empty(0, np.int64)] * len(sizes)
    for worker in rng.permutation(len(sizes)):
        shares = rng.dirichlet(np.maximum(skew * whole * len(kinds), 1e-3))
        counts = _draw_sample_counts_per_group(int(sizes[worker]), shares, left, rng)
        ends = left.copy()
        left = left - counts
        taken[worker] = np.concatenate([pile[a:b] for pile, a, b in zip(piles, left, ends, strict=True)])
    return np.concatenate(taken)


def _draw_sample_counts_per_group(
    size: int, probabilities: NDArray[np.float64], available_counts: Indices, rng: np.random.Generator
) -> Indices:
    """Draw how many of a worker's ``size`` samples come from each group (such as a class), with the given
    ``probabilities`` and at most ``available_counts`` per group.
    """
    counts = np.zeros_like(available_counts)
    while missing := size - int(counts.sum()):
        room = available_counts - counts
        open_ = np.where(room > 0, probabilities, 0.0)
        if not open_.sum() > 0:
            open_ = room.astype(np.float64)
        counts += np.minimum(rng.multinomial(missing, open_ / open_.sum()), room)
    return counts
