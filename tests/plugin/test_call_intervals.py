"""Which of a loop's calls are periodic."""

import pytest

from hf_decentral.plugin.call_intervals import CallIntervals


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([1, 2, 3, 3], "ppp-"),  # in each step, and once more after the loop
        ([25, 50, 75, 80], "-pp-"),
        ([5, 5, 10, 10, 10], "--pp-"),
        ([60], "-"),
    ],
)
@pytest.mark.parametrize("resumed_at", [0, 100])
def test_a_call_is_periodic_if_training_continued_after_a_like_one(steps, expected, resumed_at):
    calls = CallIntervals()
    assert calls.record_call("wait", resumed_at)
    calls.record_step(resumed_at)
    assert "".join("p" if calls.record_call("wait", resumed_at + step) else "-" for step in steps) == expected
