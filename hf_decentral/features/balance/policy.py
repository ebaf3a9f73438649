"""Decide when the shares change, and take back a change that did not shorten the step.

Every worker runs this policy on the same gathered times, and so reaches the same decisions::

    settled -> the cost model, or an earlier measurement, promises a shorter step?  try that split
    trying  -> the step is longer?  go back, usually after one step
            -> it is shorter?  stay
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from hf_decentral.features.balance.costs import (
    CostModel,
    Load,
    PassCost,
    StepShape,
    TimedLoads,
    propose_splits,
)
from hf_decentral.features.balance.shares import Speeds
from hf_decentral.features.balance.speed import Duration, WorkerTimes

_MIN_GAIN = 1.02
_CLEARLY = 1.15  # a ratio of two times that one sample may show
_SHORTEST_TRIAL = 3  # a change is judged after at least this many measurements
_LONGEST_TRIAL = 8  # after this many, its trial ends even without a clear result
_TRIAL_BUDGET = 0.01  # the part of a run's time that repeated failures may cost
_SEARCH_EVERY = 16  # steps, while the times are steady
_FIRST_DOUBT = 256  # steps after which old measurements are dropped
_DOUBT_FACTOR = 3  # that gap grows by this factor each time
_UNDOUBTED_GAIN = 1.3  # over equal shares, which then are not measured again


class _Measurement(NamedTuple):
    """A split, and the times that it brought."""

    speeds: Speeds
    loads: Mapping[int, Load]
    times: Mapping[int, WorkerTimes]

    @property
    def step(self) -> Duration:
        return max(time.step for time in self.times.values())

    @property
    def compute(self) -> Duration:
        return max(time.compute for time in self.times.values())

    @property
    def samples(self) -> int:
        return min(time.samples for time in self.times.values())

    @property
    def timed_loads(self) -> TimedLoads:
        return {worker: (load, self.times[worker].compute.seconds) for worker, load in self.loads.items()}


class RebalancePolicy:
    """Chooses the speeds by which rows are shared among one set of workers.

    Attributes:
        equal_share_seconds: the time that each worker would compute in a step with equal shares.
        costs: what a pass takes on each worker, once that is measured.
    """

    def __init__(self) -> None:
        self._model = CostModel()
        self._seen: dict[tuple[Load, ...], _Measurement] = {}
        self._before_trial: _Measurement | None = None
        self._settled: _Measurement | None = None
        self._has_failed = False
        self._next_trial = 0.0
        self._trial_end = 0
        self._next_doubt = 0
        self._doubt_gap = _FIRST_DOUBT
        self.equal_share_seconds: dict[int, float] = {}
        self.costs: dict[int, PassCost] = {}

    @property
    def is_trying(self) -> bool:
        """Whether the last change awaits its verdict."""
        return self._before_trial is not None

    def choose_speeds(
        self, step: int, speeds: Speeds, times: Mapping[int, WorkerTimes], shape: StepShape
    ) -> Speeds:
        """Return the speeds for this step, given those in use and the times since they were chosen."""
        if not all(time.compute.seconds for time in times.values()):
            return speeds
        now = _Measurement(speeds, shape.compute_loads(speeds), times)
        if self._before_trial is not None:
            return self._judge_trial(step, self._before_trial, now)
        if now.samples < 2:
            return speeds
        has_changed = self._notice_changed_speeds(step, now)
        if not has_changed and now.samples > _LONGEST_TRIAL and step % _SEARCH_EVERY:
            return speeds
        chosen = self._choose_trial(step, now, shape)
        if chosen != speeds:
            self._before_trial = now
        return chosen

    def _judge_trial(self, step: int, before: _Measurement, now: _Measurement) -> Speeds:
        """Return the earlier speeds as soon as it is clear that the new ones are no better."""
        if now.samples < _SHORTEST_TRIAL:
            is_better = False
            is_worse = now.step.seconds > _CLEARLY * before.step.seconds
            if now.samples == 1 and _is_unexplained(before, now):
                return now.speeds
        else:
            is_better = now.step.high < before.step.low
            is_worse = now.step.low > before.step.high
        if now.samples >= _LONGEST_TRIAL and not (is_better or is_worse):  # a noisy link hides the effect
            is_worse = now.step.seconds + now.compute.seconds >= before.step.seconds + before.compute.seconds
        elif not (is_better or is_worse):
            return now.speeds
        self._model.changes.append((before.timed_loads, now.timed_loads))
        self._seen |= {tuple(each.loads.values()): each for each in (before, now)}
        if is_worse and self._has_failed:  # the first failure is the price of the cost model
            lost_steps = now.samples * (now.step.seconds / before.step.seconds - 1)
            self._next_trial = step + max(_SEARCH_EVERY, lost_steps / _TRIAL_BUDGET)
        self._has_failed |= is_worse
        self._before_trial = None
        self._settled = before if is_worse else now
        self._trial_end = step
        self._next_doubt = self._next_doubt or step + self._doubt_gap
        return self._settled.speeds

    def _notice_changed_speeds(self, step: int, now: _Measurement) -> bool:
        """Return whether a worker's speed changed since the last trial; if so, drop the older timings."""
        if self._settled is None:
            return False
        pairs = ((time.compute, now.times[k].compute) for k, time in self._settled.times.items())
        if not any(old.low > _CLEARLY * new.high or new.low > _CLEARLY * old.high for old, new in pairs):
            return False
        if self._model.changes and step <= self._trial_end + _SHORTEST_TRIAL:
            self._model.changes.pop()  # that trial compared two speeds, not two splits
        self._settled = now
        self._seen = {}
        self._next_trial = 0
        return True

    def _choose_trial(self, step: int, now: _Measurement, shape: StepShape) -> Speeds:
        """Return the split that promises the shortest step, if its gain exceeds the noise."""
        equal = dict.fromkeys(now.speeds, 1.0)
        costs = self._model.fit_costs(now.timed_loads)
        self.costs = costs
        equal_loads = shape.compute_loads(equal)
        self.equal_share_seconds = {k: costs[k].predict_seconds(load) for k, load in equal_loads.items()}
        if step < self._next_trial:
            return now.speeds
        if 0 < self._next_doubt <= step:  # a disturbance may have decided an earlier trial
            self._seen = {}
            self._next_doubt = 0
            self._doubt_gap = _DOUBT_FACTOR * self._doubt_gap
            if now.loads == equal_loads:
                self._model.changes.clear()
            elif max(self.equal_share_seconds.values()) < _UNDOUBTED_GAIN * now.compute.seconds:
                return equal
        best = now.speeds
        largest = (_MIN_GAIN - 1) * now.step.seconds
        for speeds in (equal, *(seen.speeds for seen in self._seen.values()), *propose_splits(shape, costs)):
            loads = shape.compute_loads(speeds)
            saved = self._estimate_saved_seconds(now, loads, costs)
            if saved > largest and loads != now.loads and shape.fits_memory(speeds):
                best = speeds
                largest = saved
        return best

    def _estimate_saved_seconds(
        self, now: _Measurement, loads: Mapping[int, Load], costs: Mapping[int, PassCost]
    ) -> float:
        """Return what a split saves of a step, if all errors of measurement were in its favour."""
        if seen := self._seen.get(tuple(loads.values())):
            return now.step.low - seen.step.high
        longest = max(
            costs[k].predict_seconds(load) * (1 + now.times[k].compute.error) for k, load in loads.items()
        )
        return max(time.compute.low for time in now.times.values()) - longest


def _is_unexplained(before: _Measurement, now: _Measurement) -> bool:
    """Return whether a step took longer than any cost model allows, as when new shapes are compiled."""
    longest = max(
        seconds * max(now.loads[worker].passes / load.passes, now.loads[worker].batches / load.batches)
        for worker, (load, seconds) in before.timed_loads.items()
    )
    return now.step.seconds > _CLEARLY * (before.step.seconds - before.compute.seconds + longest)
