"""The search for the run that ends at the stock job's loss."""

import math

import pytest

from benchmarks.auto_gain import Target, find_time_to_loss

TARGET = Target(steps=100, loss=3.0, gap=0.2)


def search(step_ratio, best=math.inf):
    """Search a method with a start of 10 s and steps of 1 s, whose loss falls more slowly than stock's."""
    lengths = []

    def train(steps):
        lengths.append(steps)
        return {"steps": steps, "seconds": 10 + steps, "loss": 3 - 0.16 * math.log2(steps / step_ratio / 100)}

    return find_time_to_loss(train, TARGET, best), lengths


@pytest.mark.parametrize("step_ratio", [0.8, 1.0, 1.3, 2.5])
def test_the_time_includes_the_start_and_the_further_steps(step_ratio):
    found, lengths = search(step_ratio)
    assert found == pytest.approx((10 + 100 * step_ratio, 100 * step_ratio), rel=0.02)
    assert len(lengths) == (1 if step_ratio == 1 else 2)


def test_a_method_that_cannot_win_is_given_up():
    assert search(1.3, best=100) == (None, [100])
    assert search(10) == (None, [100, 400])
