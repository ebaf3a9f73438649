"""On modelled costs with noise, whole runs come near the best split, and hardly lose to equal shares."""

import random
from itertools import pairwise
from statistics import fmean

import pytest

from hf_decentral.features.balance.costs import StepShape
from hf_decentral.features.balance.policy import RebalancePolicy
from hf_decentral.features.balance.shares import LossReduction, MicroBatchSplitLimits, assign_rows_to_workers
from hf_decentral.features.balance.speed import DurationEstimator, WorkerTimes


class Run:
    """A run whose workers have the speeds ``rates``, or ``rates(step)``.

    ``extra(step, rows)`` is the time of a step outside the passes.
    """

    def __init__(self, rates, fixed=0.0, accumulation=1, size=8, extra=lambda *_: 0, **limits):
        self.rates = rates if callable(rates) else lambda _: rates
        self.workers, self.fixed, self.size, self.extra = range(len(self.rates(0))), fixed, size, extra
        self.shape = StepShape((size,) * len(self.workers) * accumulation, **limits)

    def compute(self, speeds, step=0):
        ranges = assign_rows_to_workers(self.shape.sizes, dict(enumerate(speeds)), self.shape.limits)
        rows = [sum(part.size for part in own) for own in ranges.values()]
        work = [self.fixed * len(ranges[k]) + (1 - self.fixed) * rows[k] / self.size for k in self.workers]
        return rows, [own / rate for own, rate in zip(work, self.rates(step), strict=True)]

    def train(self, steps=100, noise=0.02, seed=0):
        draw, speeds, clocks = random.Random(seed), dict.fromkeys(self.workers, 1.0), []
        self.policy, self.rows, self.seconds = RebalancePolicy(), [], []
        for step in range(steps):
            if step > 1:
                *own, whole = (clock.estimate_duration() for clock in clocks)
                times = {k: WorkerTimes(own[k], whole, len(clocks[k])) for k in self.workers}
            chosen = self.policy.choose_speeds(step, speeds, times, self.shape) if step > 1 else speeds
            if chosen != speeds or step <= 1:
                speeds, clocks = chosen, [DurationEstimator() for _ in range(len(speeds) + 1)]
            rows, seconds = self.compute(speeds.values(), step)
            extra, noisy = self.extra(step, rows), [own * draw.lognormvariate(0, noise) for own in seconds]
            for clock, sample in zip(clocks, [*noisy, max(noisy) + extra], strict=True):
                clock.add_sample(sample)
            self.rows.append(rows)
            self.seconds.append(max(seconds) + extra)
        self.changes = sum(before != after for before, after in pairwise(self.rows))
        return self

    def find_best_seconds(self):
        """Try all splits between the first and the second half of the workers."""
        half = len(self.workers) // 2
        rows = sum(self.shape.sizes) // half
        return min(max(self.compute([k] * half + [rows - k] * half)[1]) for k in range(1, rows))


PAIRS = [[ratio] * half + [1] * half for ratio in (1.3, 1.5, 2) for half in (1, 2)]


@pytest.mark.parametrize("rates", PAIRS, ids=str)
def test_fixed_costs_hardly_lose_to_equal_shares(rates):
    for seed in range(5):
        run = Run(rates, fixed=1).train(60, seed=seed)
        assert fmean(run.seconds) <= 1.03
        assert list(run.policy.equal_share_seconds.values()) == pytest.approx([1 / r for r in rates], rel=0.1)


@pytest.mark.parametrize("rates", PAIRS, ids=str)
@pytest.mark.parametrize("accumulation", [1, 4])
def test_half_fixed_costs_come_near_the_best_split(rates, accumulation):
    run = Run(rates, 0.5, accumulation)
    assert max(fmean(run.train(60, seed=seed).seconds) for seed in range(5)) <= 1.08 * run.find_best_seconds()


def test_shares_follow_a_worker_that_slows_down_and_recovers():
    run = Run(lambda step: (2 if 50 <= step < 100 else 4, 2, 1, 1), size=12).train(200)
    assert run.rows[6] == run.rows[49] == run.rows[106] == run.rows[-1] == [24, 12, 6, 6]
    assert run.rows[56] == run.rows[99] == [16, 16, 8, 8]
    assert run.changes == 3


@pytest.mark.parametrize("at", range(2, 12))
def test_speeds_that_swap_during_a_trial_are_followed(at):
    assert Run(lambda step: (3, 1) if step < at else (1, 3)).train(40).rows[-1] == [4, 12]


def test_a_split_that_lengthens_the_rest_of_the_step_is_taken_back():
    run = Run([2, 1], extra=lambda step, rows: 0.5 * (rows != [8, 8])).train(600)
    assert run.rows[-1] == [8, 8] and fmean(run.seconds) <= 1.02


def test_equal_shares_return_if_the_gain_ends_later():
    run = Run([2, 1], extra=lambda step, rows: 0.5 * (step > 30 and rows != [8, 8])).train()
    assert run.rows[30] == [11, 5] and run.rows[-1] == [8, 8]


def test_compiling_for_new_shapes_does_not_decide_a_trial():
    assert Run([3, 1], extra=lambda step, rows: 30 * (step == 3)).train().rows[3:] == [[12, 4]] * 97


def test_a_disturbed_trial_is_repeated():
    assert Run([3, 1], extra=lambda step, rows: 2 * (step in (3, 4))).train(300).rows[-1] == [12, 4]


def test_a_single_slow_step_changes_nothing():
    assert Run(lambda step: (1, 1 / 30 if step % 10 == 1 else 1), size=16).train(200, 0).changes == 0


@pytest.mark.parametrize(("noise", "most"), [(0.03, 0), (0.15, 2)])
def test_noise_hardly_moves_equal_workers(noise, most):
    assert fmean(Run([1, 1], size=32).train(200, noise, seed).changes for seed in range(10)) <= most


def test_fixed_costs_do_not_make_shares_flutter():
    assert Run([1.45, 1], fixed=1 / 3).train(1000).changes <= 7


def test_whole_micro_batches_move():
    run = Run([3, 1], 1, 2, limits=MicroBatchSplitLimits(LossReduction.INDIVISIBLE)).train(20)
    assert run.rows[3:] == [[24, 8]] * 17


def test_only_workers_with_free_memory_get_a_second_pass():
    assert Run([3, 1], single_pass=[0]).train().changes == 0
    run = Run([3, 3, 1], single_pass=[0, 2]).train()
    assert run.rows[-1] == [8, 12, 4] and max(rows[0] for rows in run.rows) == 8
