"""Count the tokens and passes of a run whose samples differ in length, for its report."""

from __future__ import annotations


class TokenTotals:
    """Compares what the workers have computed with the script's own micro-batches.

    Attributes:
        steps: the number of steps with samples of unequal length.
        latest: the padded tokens of the script's micro-batches in the latest of them.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.latest = 0
        self._stock_tokens = 0
        self._stock_passes = 0
        self._tokens = 0
        self._passes = 0
        self._overhead = 0.0

    def add_step(
        self, stock_tokens: int, stock_passes: int, tokens: int, passes: int, overhead: float
    ) -> None:
        """Record a step, given this worker's overhead of a pass in tokens."""
        self.steps += 1
        self.latest = stock_tokens
        self._overhead = overhead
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
        if not self.steps:
            return 0.0
        stock_cost = self._stock_tokens + self._overhead * self._stock_passes
        actual_cost = self._tokens + self._overhead * self._passes
        return max(0.0, 1 - actual_cost / stock_cost)
