"""Rows are assigned completely and near the optimum; shares follow speeds and do not flutter."""

import random
from itertools import pairwise

import pytest

from hf_decentral.balance.losses import infer_loss_reduction
from hf_decentral.balance.shares import (
    LossReduction,
    MicroBatchSplitLimits,
    assign_rows_to_workers,
    count_rows_per_worker,
)
from hf_decentral.balance.speed import RebalancePolicy, SecondsPerExampleEstimator
from hf_decentral.config.sources import resolve_settings
from hf_decentral.errors import SettingsError


def test_every_row_is_computed_once_in_ranges_that_keep_the_rule():
    draw = random.Random(0)
    for _ in range(400):
        workers = draw.sample(range(9), draw.randint(1, 5))
        sizes = [draw.randint(1, 9) for _ in range(draw.randint(len(workers), 12))]
        speeds = {worker: draw.choice([1.0, 1.0, 0.3, 4.0, 50.0]) for worker in workers}
        rule = MicroBatchSplitLimits(
            draw.choice(list(LossReduction)), draw.randint(1, 2), draw.random() < 0.5
        )
        assignment = assign_rows_to_workers(sizes, speeds, rule)
        ranges = [rows for worker in sorted(workers) for rows in assignment[worker] if not rows.is_padding]
        computed = [(rows.batch, row) for rows in ranges for row in range(rows.start, rows.stop)]
        assert computed == [(batch, row) for batch, size in enumerate(sizes) for row in range(size)]
        assert all(assignment.values())
        least = 99 if rule.reduction is LossReduction.INDIVISIBLE else rule.min_rows
        assert all(rows.size >= min(least, sizes[rows.batch]) for rows in ranges)
        if rule.lockstep:
            assert len(set(map(len, assignment.values()))) == 1
        else:
            assert len(ranges) == sum(map(len, assignment.values()))


@pytest.mark.parametrize(
    ("sizes", "speeds", "rule", "expected"),
    [
        ([8, 8], [3, 1], MicroBatchSplitLimits(), [[8, 4], [4]]),
        ([8, 8], [3, 1], MicroBatchSplitLimits(lockstep=True), [[8, 4], [2, 2]]),
        ([8, 8], [100, 1], MicroBatchSplitLimits(), [[8, 7], [1]]),
        ([8, 8], [100, 1], MicroBatchSplitLimits(min_rows=2), [[8, 6], [2]]),
        ([4] * 4, [3, 1], MicroBatchSplitLimits(LossReduction.INDIVISIBLE), [[4, 4, 4], [4]]),
        ([4] * 4, [3, 1], MicroBatchSplitLimits(LossReduction.INDIVISIBLE, lockstep=True), [[4, 4], [4, 4]]),
        ([8] * 4, [4, 2, 1, 1], MicroBatchSplitLimits(), [[8, 8], [8], [4], [4]]),
        ([5, 2, 3, 9], [1, 1], MicroBatchSplitLimits(), [[5, 2], [3, 9]]),
    ],
)
def test_known_assignments(sizes, speeds, rule, expected):
    assignment = assign_rows_to_workers(sizes, dict(enumerate(speeds)), rule)
    assert [[rows.size for rows in ranges] for ranges in assignment.values()] == expected


def simulate(seconds, workers, sizes, steps=200, seed=0, noise=0.0, overhead=0.0):
    """Return each step's rows by worker, where ``seconds(step, worker)`` is the time of a row."""
    draw, policy, history = random.Random(seed), RebalancePolicy(), []
    speeds = dict.fromkeys(range(workers), 1.0)
    estimators = {worker: SecondsPerExampleEstimator() for worker in speeds}

    def count(speeds):
        return count_rows_per_worker(assign_rows_to_workers(sizes, speeds, MicroBatchSplitLimits()))

    for step in range(steps):
        times = {worker: estimator.estimate_seconds_per_example() for worker, estimator in estimators.items()}
        if (chosen := policy.choose_speeds(step, speeds, times, count)) != speeds:
            speeds, estimators = chosen, {worker: SecondsPerExampleEstimator() for worker in speeds}
        history.append(list(count(speeds).values()))
        for worker, ranges in assign_rows_to_workers(sizes, speeds, MicroBatchSplitLimits()).items():
            rows = history[-1][worker]
            own = seconds(step, worker) * (rows + overhead * len(ranges)) * draw.lognormvariate(0, noise)
            estimators[worker].add_sample(own / rows)
    return history


def count_changes(history):
    return sum(before != after for before, after in pairwise(history))


def test_shares_follow_a_worker_that_slows_down_and_recovers():
    def seconds(step, worker):
        return (2 if worker == 0 and 50 <= step < 100 else 1) / (4, 2, 1, 1)[worker]

    history = simulate(seconds, 4, [12] * 4, noise=0.02)
    assert history[6] == history[49] == history[106] == history[-1] == [24, 12, 6, 6]
    assert history[56] == history[99] == [16, 16, 8, 8]
    assert count_changes(history) == 3


def test_a_single_slow_step_changes_nothing():
    history = simulate(lambda step, worker: 30 if worker and step % 10 == 1 else 1, 2, [16, 16])
    assert count_changes(history) == 0


@pytest.mark.parametrize(("noise", "most"), [(0.03, 0), (0.15, 2)])
def test_noise_hardly_moves_equal_workers(noise, most):
    runs = [simulate(lambda *_: 1, 2, [32, 32], seed=seed, noise=noise) for seed in range(10)]
    assert sum(map(count_changes, runs)) / len(runs) <= most


def test_fixed_costs_do_not_make_shares_flutter():
    history = simulate(lambda _, worker: (1, 1.45)[worker], 2, [8, 8], steps=1000, overhead=4)
    assert count_changes(history[200:]) <= 800 / 128 + 1


@pytest.mark.parametrize(
    ("given", "expected"), [("Speed", "speed"), (" 3, 1.0", "3,1"), ([2.5, 1], "2.5,1"), (None, "equal")]
)
def test_the_setting_is_read(given, expected):
    assert resolve_settings({"balance": given}, {}).balance == expected


@pytest.mark.parametrize("given", ["fast", "3,0", "3:1", "3,,1", "nan,1", "-1,2", True])
def test_a_bad_setting_is_named(given):
    with pytest.raises(SettingsError, match=f"balance={given!r}"):
        resolve_settings({"balance": given}, {})


@pytest.mark.parametrize(
    ("losses", "expected"),
    [
        ([3.0, 1.0, 2.0], LossReduction.SUM),
        ([1.5, 1.0, 2.0], LossReduction.MEAN_OVER_LABELS),
        ([1.75, 1.0, 2.0], LossReduction.MEAN_OVER_ROWS),
        ([1.9, 1.0, 2.0], LossReduction.INDIVISIBLE),
        ([0.0, 0.0, 0.0], None),
        ([float("nan"), 1.0, 2.0], None),
    ],
)
def test_a_reduction_is_inferred_from_two_parts(losses, expected):
    assert infer_loss_reduction(losses, [5, 5], [1, 3], 1e-5) is expected
