"""Rows are assigned completely and near the optimum, in few passes."""

import random

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.features.balance.shares import (
    LossReduction,
    MicroBatchSplitLimits,
    assign_rows_to_workers,
)
from hf_decentral.job.config.sources import resolve_settings


def test_every_row_is_computed_once_in_ranges_that_keep_the_rule():
    draw = random.Random(0)
    for _ in range(400):
        workers = draw.sample(range(9), draw.randint(1, 5))
        sizes = [draw.randint(1, 9) for _ in range(draw.randint(1, 12))]
        speeds = {worker: draw.choice([1.0, 1.0, 0.3, 4.0, 50.0]) for worker in workers}
        rule = MicroBatchSplitLimits(draw.choice(list(LossReduction)), draw.random() < 0.5)
        assignment = assign_rows_to_workers(sizes, speeds, rule)
        ranges = [rows for worker in sorted(workers) for rows in assignment[worker] if not rows.is_padding]
        computed = [(rows.batch, row) for rows in ranges for row in range(rows.start, rows.stop)]
        assert sorted(computed) == [(batch, row) for batch, size in enumerate(sizes) for row in range(size)]
        assert all(assignment.values())
        least = 99 if rule.reduction is LossReduction.INDIVISIBLE else 1
        assert all(rows.size >= min(least, sizes[rows.batch]) for rows in ranges)
        if rule.lockstep:
            assert len(set(map(len, assignment.values()))) == 1
        else:
            assert max(len(ranges), len(workers)) == sum(map(len, assignment.values()))


@pytest.mark.parametrize(
    ("sizes", "speeds", "rule", "expected"),
    [
        ([8, 8], [3, 1], MicroBatchSplitLimits(), [[8, 4], [4]]),
        ([8, 8], [3, 1], MicroBatchSplitLimits(lockstep=True), [[8], [8]]),
        ([8, 8], [7, 9], MicroBatchSplitLimits(), [[7], [8, 1]]),
        ([8] * 4, [10, 10, 6, 6], MicroBatchSplitLimits(), [[8, 2], [8, 2], [6], [6]]),
        ([8, 8], [100, 1], MicroBatchSplitLimits(), [[8, 7], [1]]),
        ([4] * 4, [3, 1], MicroBatchSplitLimits(LossReduction.INDIVISIBLE), [[4, 4, 4], [4]]),
        ([4] * 4, [3, 1], MicroBatchSplitLimits(LossReduction.INDIVISIBLE, lockstep=True), [[4, 4], [4, 4]]),
        ([8] * 4, [4, 2, 1, 1], MicroBatchSplitLimits(), [[8, 8], [8], [4], [4]]),
        ([8], [3, 1], MicroBatchSplitLimits(lockstep=True), [[4], [4]]),
        ([2], [1, 3, 2], MicroBatchSplitLimits(), [[2], [1], [1]]),  # the first is padding
        ([5, 2, 3, 9], [1, 1], MicroBatchSplitLimits(), [[5, 2], [3, 9]]),
    ],
)
def test_known_assignments(sizes, speeds, rule, expected):
    assignment = assign_rows_to_workers(sizes, dict(enumerate(speeds)), rule)
    assert [[rows.size for rows in ranges] for ranges in assignment.values()] == expected


@pytest.mark.parametrize(
    ("given", "expected"), [("Speed", "speed"), (" 3, 1.0", "3,1"), ([2.5, 1], "2.5,1"), (None, "equal")]
)
def test_the_setting_is_read(given, expected):
    assert resolve_settings({"balance": given}, {}).balance == expected


@pytest.mark.parametrize("given", ["fast", "3,0", "3:1", "3,,1", "nan,1", "-1,2", True])
def test_a_bad_setting_is_named(given):
    with pytest.raises(SettingsError, match=f"balance={given!r}"):
        resolve_settings({"balance": given}, {})
