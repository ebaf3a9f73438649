"""Draw and order samples that are as long as real instructions, for length_gain.py."""

from __future__ import annotations

import random
from collections.abc import Sequence

import numpy as np
import torch

SAMPLES_PER_PASS, PASSES = 2, 4
SAMPLES_PER_STEP = SAMPLES_PER_PASS * PASSES
PASS_OVERHEAD = 30  # the fixed cost of a pass, in tokens
# Of the 999 samples of alpaca_en_demo.json in hiyouga/LLaMA-Factory: SmolLM2's tokens, and 30 for a template.
PERCENTILES = (0, 10, 20, 30, 40, 50, 60, 70, 80, 90, 95, 99, 100)
LENGTHS = (44, 60, 70, 84, 120, 159, 204, 264, 333, 403, 443, 556, 739)
# A step's samples by their rank in length. In "sorted", the longest and the shortest pair come first.
STEP_ORDERS = {"sorted": (7, 6, 1, 0, 5, 4, 3, 2), "longest_first": (7, 6, 5, 4, 3, 2, 1, 0)}
REBALANCE_SEED = 42  # the Trainer does not pass its seed to that sampler

Samples = list[list[int]]


def draw_lengths(steps: int, seed: int, order: str = "random") -> list[int]:
    """Return the lengths of all steps' samples, in the order of training."""
    generator = random.Random(seed)
    percentiles = [100 * generator.random() for _ in range(steps * SAMPLES_PER_STEP)]
    lengths = np.interp(percentiles, PERCENTILES, LENGTHS).round().astype(int)
    if order == "ascending":
        lengths.sort()
    elif order == "equal":
        lengths[:] = lengths.mean()
    elif order != "random":
        lengths = np.sort(lengths.reshape(steps, -1))[:, STEP_ORDERS[order]]
    return lengths.flatten().tolist()


def cut_samples(tokens: list[int], lengths: Sequence[int], seed: int) -> Samples:
    """Return a random passage of each length."""
    generator = random.Random(seed)
    starts = [generator.randrange(len(tokens) - length) for length in lengths]
    return [tokens[start : start + length] for start, length in zip(starts, lengths, strict=True)]


def undo_rebalance_shuffle(samples: Samples) -> Samples:
    """Reorder samples so that ``batch_rebalance``, which always shuffles, keeps each in its step."""
    shuffled = torch.randperm(len(samples), generator=torch.Generator().manual_seed(REBALANCE_SEED))
    return [samples[index] for index in shuffled.argsort().tolist()]


def take_share(samples: Samples, machine: int, machines: int) -> Samples:
    """Return one machine's equal share of each step's micro-batches."""
    return [sample for k, sample in enumerate(samples) if k // SAMPLES_PER_PASS % machines == machine]
