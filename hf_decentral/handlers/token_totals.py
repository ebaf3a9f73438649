"""Count the tokens and passes of a run whose samples differ in length, for its report and for ``auto``."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import fmean

_RECENT_STEPS = 8


class TokenTotals:
    """Compares what the workers have computed with the script's own micro-batches.

    Attributes:
        steps: those with samples of unequal length.
        latest: the padded tokens of the script's micro-batches in the latest of them.
    """

    def __init__(self) -> None:
        self.steps = self.latest = 0
        self._stock_tokens = self._stock_passes = self._tokens = self._passes = 0
        self._overhead = 0.0
        self._own: deque[Sequence[int]] = deque(maxlen=_RECENT_STEPS)

    def add_step(
        self,
        own: Sequence[int],
        stock_tokens: int,
        stock_passes: int,
        tokens: int,
        passes: int,
        overhead: float,
    ) -> None:
        """Record a step, given the tokens of this worker's passes and its overhead of a pass in tokens."""
        self.steps, self.latest, self._overhead = self.steps + 1, stock_tokens, overhead
        self._own.append(own)
        self._stock_tokens += stock_tokens
        self._stock_passes += stock_passes
        self._tokens += tokens
        self._passes += passes

    @property
    def saved_share(self) -> float:
        """The part of the script's padded tokens that no worker has computed."""
        return 1 - self._tokens / self._stock_tokens if self.steps else 0.0

    @property
    def saved_time_share(self) -> float:
        """The part of one worker's time for the script's passes that the run's passes would save it."""
        stock = self._stock_tokens + self._overhead * self._stock_passes
        return max(0.0, 1 - (self._tokens + self._overhead * self._passes) / stock) if self.steps else 0.0

    def list_relative_costs(self) -> list[float]:
        """Return this worker's cost of each recent step as a multiple of their mean, the latest first."""
        costs = [sum(own) + self._overhead * len(own) for own in reversed(self._own)]
        return [cost / fmean(costs) for cost in costs]
