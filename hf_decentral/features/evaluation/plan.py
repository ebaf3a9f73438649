"""Choose who computes an evaluation's next batches, and how their results reach every worker.

A *round* is one batch of each worker. Every choice here gives the same results.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

# What may wait in a worker's host memory for the next exchange.
_MAX_INPUT_BYTES = 2**26
_MAX_RESULT_BYTES = 2**24
_MARGIN = 1.5  # times are noisy, so sending results or handing over batches must be clearly quicker
_ROUND_TRIPS = 5  # of one exchange of large results


class Delivery(Enum):
    """How a worker gets the results of the other workers' batches."""

    TOGETHER = auto()  # one message for many rounds
    EACH_ROUND = auto()  # the Trainer's own gathers, for results that are too large to keep
    RECOMPUTED = auto()  # it gets the inputs instead


@dataclass
class Costs:
    """Sums over the batches that a worker has computed."""

    batches: int = 0
    seconds: float = 0.0
    input_bytes: int = 0
    result_bytes: int = 0

    def add_batch(self, seconds: float, input_bytes: int, result_bytes: int) -> None:
        """Count one more batch."""
        self.batches += 1
        self.seconds += seconds
        self.input_bytes += input_bytes
        self.result_bytes += result_bytes


@dataclass(frozen=True)
class Plan:
    """The next rounds; ``seconds`` is each worker's time for a batch, if fast ones help slow ones."""

    delivery: Delivery
    rounds: int
    seconds: Sequence[float] = ()

    def reassign_batches(self, rounds: Sequence[int]) -> dict[tuple[int, int], int]:
        """Return the worker for each ``(round, rank)`` that this rank is too slow to compute."""
        ranks = range(len(self.seconds))
        shares = Counter(assign_batches(len(rounds) * len(ranks), self.seconds))
        given = [(index, k) for k in ranks for index in rounds[shares[k] :]]
        return dict(zip(given, (k for k in ranks for _ in range(shares[k] - len(rounds))), strict=True))


def assign_batches(count: int, seconds: Sequence[float]) -> list[int]:
    """Return the worker of each batch: the one that would finish it first."""
    owners = []
    shares = [0] * len(seconds)
    for _ in range(count):
        owner = min(range(len(seconds)), key=lambda k: (shares[k] + 1) * seconds[k])
        shares[owner] += 1
        owners.append(owner)
    return owners


def make_plan(
    costs: Sequence[Costs],
    bits_per_second: float,
    is_movable: bool,
    max_seconds: float,
    round_trip: float = 0.0,
) -> Plan:
    """Return the quickest plan; ``is_movable`` says whether any worker may compute any batch."""
    workers = len(costs)
    inputs = max(own.input_bytes / own.batches for own in costs)
    results = max(own.result_bytes / own.batches for own in costs)
    # For batches of one size, or a worker that has drawn long rows would seem slow.
    seconds = [own.seconds / own.input_bytes * inputs for own in costs]
    slowest = max(seconds)
    per_byte = 8 / bits_per_second
    rounds = max(1, int(min(max_seconds / slowest, _MAX_INPUT_BYTES / (workers * inputs))))
    kept = int(_MAX_RESULT_BYTES / (workers * results))
    sending = results * per_byte + _ROUND_TRIPS * round_trip / max(1, kept) / (workers - 1)
    if is_movable and _MARGIN * sending > slowest + inputs * per_byte:
        return Plan(Delivery.RECOMPUTED, max(1, rounds // workers))
    if kept < 2:
        return Plan(Delivery.EACH_ROUND, rounds)
    is_uneven = slowest > _MARGIN * min(seconds) + (inputs + results) * per_byte
    return Plan(Delivery.TOGETHER, min(rounds, kept), seconds if is_movable and is_uneven else ())
