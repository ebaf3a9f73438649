"""Compute times: their distributions, and that they are functions of seed, step and worker."""

from __future__ import annotations

import math

import numpy as np
import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.cluster import (
    Cluster,
    Distribution,
    RandomStreamId,
    draw_uniform,
    draw_uniform_per_worker,
    parse_distribution,
)

LAWS = ["0.1", "constant(0.1)", "gaussian(0.1, 0.02)", "exponential(0.05, 0.05)", "lognormal(0.1, 0.3)"]


@pytest.mark.parametrize(
    ("text", "read"),
    [
        ("0.1", Distribution("constant", (0.1,))),
        (" 2 ", Distribution("constant", (2.0,))),
        ("1e-3", Distribution("constant", (0.001,))),
        ("gaussian(0.1,0.02)", Distribution("gaussian", (0.1, 0.02))),
        ("exponential( 0.05 , .05 )", Distribution("exponential", (0.05, 0.05))),
        ("exponential(0, 1)", Distribution("exponential", (0.0, 1.0))),
        ("lognormal(0.1, 0)", Distribution("lognormal", (0.1, 0.0))),
    ],
)
def test_a_distribution_is_a_number_or_a_name_with_parameters(text: str, read: Distribution):
    assert parse_distribution(text) == read


@pytest.mark.parametrize(
    "text", ["", "fast", "-1", "gaussian", "gaussian()", "nan", "inf", "0.1s", "0.1, 0.2"]
)
def test_a_malformed_distribution_gets_an_example(text: str):
    with pytest.raises(SettingsError) as error:
        parse_distribution(text)
    kinds = ("constant", "exponential", "gaussian", "lognormal", "empirical")
    assert all(f"{kind}(" in str(error.value) for kind in kinds)


@pytest.mark.parametrize(
    "text",
    [
        "0",
        "constant(1, 2)",
        "gaussian(0.1)",
        "gaussian(0.1, 0.2)",
        "exponential(0, 0)",
        "lognormal(0, 1)",
        "1e999",
        "lognormal(1, 50)",
    ],
)
def test_numbers_that_are_no_times_are_refused(text: str):
    with pytest.raises(SettingsError, match="takes"):
        parse_distribution(text)


def test_an_unknown_name_offers_the_nearest():
    with pytest.raises(SettingsError, match="'lognormal'"):
        parse_distribution("lognorm(1, 2)")


@pytest.mark.parametrize("text", LAWS)
def test_the_mean_of_many_draws_is_the_mean(text: str):
    times = np.concatenate([Cluster(text).draw_compute_seconds(1000, step) for step in range(200)])
    assert (times > 0).all()
    # Five standard errors.
    assert (
        abs(times.mean() - parse_distribution(text).mean) <= 5 * times.std() / math.sqrt(len(times)) + 1e-12
    )


def test_the_spread_of_many_draws_is_the_one_that_was_written():
    def drawn(text: str) -> np.ndarray:
        return np.concatenate([Cluster(text).draw_compute_seconds(1000, step) for step in range(200)])

    assert drawn("gaussian(0.1, 0.02)").std() == pytest.approx(0.02, rel=0.01)
    assert np.log(drawn("lognormal(0.1, 0.3)")).std() == pytest.approx(0.3, rel=0.01)
    assert np.median(drawn("lognormal(0.1, 0.3)")) == pytest.approx(0.1, rel=0.01)
    exponential = drawn("exponential(0.05, 0.02)")
    assert exponential.min() >= 0.05 and exponential.std() == pytest.approx(0.02, rel=0.02)


@pytest.mark.parametrize("text", LAWS)
def test_a_draw_depends_on_seed_step_and_worker_alone(text: str):
    cluster = Cluster(text, slow={3: 2.0})
    few, many = cluster.draw_compute_seconds(7, 11, seed=5), cluster.draw_compute_seconds(1000, 11, seed=5)
    assert (few == many[:7]).all()
    assert [cluster.draw_worker_seconds(i, 11, seed=5) for i in range(40)] == many[:40].tolist()


def test_other_seeds_steps_and_purposes_are_other_numbers():
    one = draw_uniform_per_worker(0, 0, 50, RandomStreamId.COMPUTE)
    for other in (
        draw_uniform_per_worker(1, 0, 50, RandomStreamId.COMPUTE),
        draw_uniform_per_worker(0, 1, 50, RandomStreamId.COMPUTE),
        draw_uniform_per_worker(0, 0, 50, RandomStreamId.PARTNER),
    ):
        assert not np.intersect1d(one, other).size
    assert 0 < draw_uniform(-1, 0, 0, RandomStreamId.COMPUTE) < 1  # any whole number may be a seed


def test_a_straggler_is_slow_by_its_factor():
    plain, slow = Cluster("exponential(1, 1)"), Cluster("exponential(1, 1)", slow={2: 3.0})
    assert (slow.draw_compute_seconds(4, 9) == plain.draw_compute_seconds(4, 9) * [1, 1, 3, 1]).all()


@pytest.mark.parametrize(
    "wrong",
    [
        {"latency": -1.0},
        {"inside_latency": math.nan},
        {"slow": {0: 0.0}},
        {"slow": {-1: 2.0}},
        {"link": "fast"},
        {"inside": "10"},
        {"compute": "soon"},
    ],
)
def test_an_invalid_cluster_is_refused(wrong: dict):
    with pytest.raises(SettingsError):
        Cluster(**wrong)


@pytest.mark.parametrize("wrong", [{"slow": {4: 2.0}}, {"hosts": (0, 0, 1)}])
def test_a_cluster_of_other_workers(wrong: dict):
    with pytest.raises(SettingsError, match="worker"):
        Cluster(**wrong).check(4)
