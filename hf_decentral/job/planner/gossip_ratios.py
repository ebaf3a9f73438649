"""The step ratio of the paper's method, by the kind and length of a run and its number of workers.

Gossip with AccumAdam falls behind All-Reduce early in pre-training, and catches up in a long run.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from hf_decentral.sync.codecs.gradients.formats import PLAIN

PRETRAINING, FINE_TUNING = "pre-training", "fine-tuning"
ASSUMED_WORKER_TOKENS = 2048
"""A worker's tokens in a step, if they are not given. Few for a GPU, so the run counts as rather short."""


class MeasuredRatio(NamedTuple):
    """The steps that gossip with AccumAdam needed for All-Reduce's loss, relative to All-Reduce.

    Attributes:
        tokens_per_parameter: the run's length. Rows that differ only in workers must state the same one.
    """

    kind: str
    tokens_per_parameter: float
    workers: int
    ratio: float
    source: str


MEASURED_RATIOS = (
    MeasuredRatio(FINE_TUNING, 0.01, 2, 1.02, "our runs of pythia-14m"),
    MeasuredRatio(FINE_TUNING, 0.01, 4, 1.07, "our runs of pythia-14m"),
    MeasuredRatio(FINE_TUNING, 0.01, 8, 1.18, "our runs of pythia-14m"),
    MeasuredRatio(PRETRAINING, 1, 4, 1.3, "our runs of a 1 M GPT-2"),
    MeasuredRatio(PRETRAINING, 20, 8, 1.23, "our runs of a tiny GPT-2"),
    # WangZesen/tiny-llm, 20 M parameters: losses 0.58 and 0.11 % above All-Reduce's.
    MeasuredRatio(PRETRAINING, 20, 4, 1.12, "the authors' later runs"),
    MeasuredRatio(PRETRAINING, 80, 4, 1.03, "the authors' later runs"),
    # arXiv 2410.11998: 2.8561 against All-Reduce's 2.8626. No gain in steps is counted for that.
    MeasuredRatio(PRETRAINING, 2400, 16, 1.0, "the paper's GPT-2"),
)
"""Uncompressed gossip in every step, with all weights trained."""


class TrainingKind(NamedTuple):
    """What the step ratio needs to know of a run that trains all weights.

    Attributes:
        kind: :data:`PRETRAINING` or :data:`FINE_TUNING`.
        tokens_per_parameter: the run's length; 0 if it is unknown, which counts as the shortest.
        assumes_tokens: whether that length rests on :data:`ASSUMED_WORKER_TOKENS`.
    """

    kind: str = PRETRAINING
    tokens_per_parameter: float = 0.0
    assumes_tokens: bool = False


def has_measured_ratio(topology: str, averaging: str) -> bool:
    """Return whether :data:`MEASURED_RATIOS` holds for a configuration."""
    return topology in ("aer", "complete") and averaging == PLAIN


def find_nearest_rows(training: TrainingKind, workers: int) -> list[MeasuredRatio]:
    """Return the measurements just shorter and just longer than a run; only one outside the measured lengths.

    Of one length, it takes the row with the fewest workers that are at least the run's, or else the most.
    """
    rows = [row for row in MEASURED_RATIOS if row.kind == training.kind]
    rows.sort(key=lambda row: (row.workers < workers, abs(row.workers - workers)))
    length = training.tokens_per_parameter
    shorter = [row for row in rows if row.tokens_per_parameter <= length]
    longer = [row for row in rows if row.tokens_per_parameter >= length]
    nearest = [
        min(side, key=lambda row: abs(row.tokens_per_parameter - length))
        for side in (shorter, longer)
        if side
    ]
    return list(dict.fromkeys(nearest))


def estimate_gossip_ratio(training: TrainingKind, workers: int) -> float:
    """Return a run's step ratio with two decimals, interpolated over the logarithm of its length."""
    rows = find_nearest_rows(training, workers)
    if len(rows) == 1:
        return rows[0].ratio
    lengths = [math.log(row.tokens_per_parameter) for row in rows]
    ratio = np.interp(math.log(training.tokens_per_parameter), lengths, [row.ratio for row in rows])
    return round(float(ratio), 2)
