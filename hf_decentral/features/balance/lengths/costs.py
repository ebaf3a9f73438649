"""Model a pass as ``seconds per token × (padded tokens + overhead)``, and fit that to a worker's passes."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

ASSUMED_OVERHEAD = 64.0
_OVERHEADS = np.geomspace(4, 65536, 43)
_ASSUMPTION_WEIGHT = 0.05  # against the relative error of one pass; it decides where all passes are alike
_OVERHEAD_STEPS = 32
_SPEED_STEPS = 7


class TokenCost(NamedTuple):
    """What a pass takes on one worker.

    Attributes:
        overhead: the part of a pass that does not depend on its size, in tokens.
    """

    seconds_per_token: float = 1.0
    overhead: float = ASSUMED_OVERHEAD

    def predict_seconds(self, passes: Iterable[float]) -> float:
        """Return the time of passes with these numbers of padded tokens."""
        return self.seconds_per_token * sum(tokens + self.overhead for tokens in passes)


UNMEASURED = TokenCost(0.0)


class TimedPass(NamedTuple):
    """The padded tokens of a pass, and the time until its last gradient."""

    tokens: int
    seconds: float


class TokenCostModel:
    """Learns one worker's cost. Medians keep a pass that compiled or was disturbed from deciding it."""

    def __init__(self) -> None:
        self._steps: deque[Sequence[TimedPass]] = deque(maxlen=_OVERHEAD_STEPS)

    def add_step(self, passes: Sequence[TimedPass]) -> None:
        """Record the passes of a step, in their order."""
        if all(timed.tokens and timed.seconds > 0 for timed in passes):
            self._steps.append(passes)

    def fit_cost(self) -> TokenCost:
        """Return the overhead of many steps with the speed of the latest; ``UNMEASURED`` without any."""
        if not self._steps:
            return UNMEASURED
        overhead = self._fit_overhead()
        speeds = [
            sum(timed.seconds for timed in step) / sum(timed.tokens + overhead for timed in step)
            for step in list(self._steps)[-_SPEED_STEPS:]
        ]
        return TokenCost(float(np.median(speeds)), overhead)

    def _fit_overhead(self) -> float:
        """Return the overhead with which the passes' seconds per token differ least."""
        errors = _ASSUMPTION_WEIGHT * np.abs(np.log(_OVERHEADS / ASSUMED_OVERHEAD))
        # A step's last pass also encodes the gradients, so it is compared only with other last passes.
        earlier = [timed for step in self._steps for timed in step[:-1]]
        last = [step[-1] for step in self._steps]
        for passes in filter(None, (earlier, last)):
            tokens, seconds = np.array(passes).T
            per_token = np.log(seconds / (tokens + _OVERHEADS[:, None]))
            errors += np.abs(per_token - np.median(per_token, axis=1, keepdims=True)).sum(axis=1)
        return float(_OVERHEADS[errors.argmin()])
