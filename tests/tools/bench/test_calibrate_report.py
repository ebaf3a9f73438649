"""Whether repeats agree, on numbers that do and that do not."""

from __future__ import annotations

import re

import pytest

from hf_decentral.job.planner.describe import build_cluster_profile
from hf_decentral.job.planner.measured import LinkEstimate, LinkProbeResult
from hf_decentral.job.planner.timers import StepTimeSummary
from hf_decentral.tools.bench.calibrate_report import (
    find_noisy_measurements,
    find_slow_hosts,
    get_cpu_load_per_core,
)

QUIET = [0.1] * 2


def worker(*seconds: float) -> StepTimeSummary:
    return StepTimeSummary(seconds, (0.001,) * len(seconds), 0.3, ((1.0, 4_000_000),), 4_000_000)


def link(spread: float, rates: tuple[float, ...] = (2e8, 2e8)) -> LinkEstimate:
    return LinkEstimate(min(rates), 1e-3, spread, rates, ())


def told(steps: list[StepTimeSummary], probed: LinkProbeResult, loads: list[float] = QUIET) -> list[str]:
    return find_noisy_measurements(steps, probed, build_cluster_profile(steps, probed), loads)


STEADY = worker(*(0.1, 0.101, 0.102, 0.103) * 5)
UNSTEADY = worker(*(0.1, 0.12, 0.14, 0.2) * 5)


def test_a_steady_run_is_undisturbed():
    assert told([STEADY, STEADY], LinkProbeResult((0, 1), link(0.1))) == []


def test_an_unsteady_worker_is_named_and_the_load_of_its_host_where_it_is_high():
    (result,) = told([STEADY, UNSTEADY], LinkProbeResult((0, 1), link(0.1)))
    assert re.search(r"worker 1\b.*100 ms.*200 ms", result) and "load" not in result
    (result,) = told([STEADY, UNSTEADY], LinkProbeResult((0, 1), link(0.1)), [0.0, 2.5])
    assert "load" in result and "2.5" in result
    # One slow step of twenty is no spread: it is a part of the law.
    assert told([STEADY, worker(*(0.1,) * 19, 0.5)], LinkProbeResult((0, 1), link(0.1))) == []


def test_an_unsteady_link_is_named_with_the_host_that_is_odd():
    (result,) = told([STEADY, STEADY], LinkProbeResult((0, 1), link(0.5)))
    assert "links between hosts" in result and "50%" in result and "host 1" not in result
    (result,) = told([STEADY] * 3, LinkProbeResult((0, 1, 2), link(0.5, (2e8, 5e7, 2e8))), [0.1] * 3)
    assert re.search(r"host 1\b.*25%", result)


def test_a_link_that_takes_next_to_no_time_may_be_unsteady():
    assert told([STEADY, STEADY], LinkProbeResult((0, 1), link(0.5, (1e12, 1e12)))) == []


@pytest.mark.parametrize(
    ("rates", "odd"),
    [
        ((2e8, 2e8), {}),
        ((2e8, 1.7e8, 2e8), {}),
        ((2e8, 1e8, 2e8), {1: 0.5}),
        ((0.0, 2e8, 2e8), {}),
        ((0.0, 0.0, 2e8), {}),
        ((0.0, 0.0, 2e8, 2e8, 1e8), {4: 0.5}),
    ],
)
def test_slow_hosts_are_found(rates: tuple[float, ...], odd: dict[int, float]):
    assert find_slow_hosts(link(0.0, rates)) == odd


@pytest.mark.parametrize(("cores", "load"), [(4, 1.5), (None, 6.0)])
def test_the_load_is_that_of_the_last_minute_for_each_core(monkeypatch, cores, load):
    monkeypatch.setattr("psutil.getloadavg", lambda: (6.0, 2.0, 1.0))
    monkeypatch.setattr("psutil.cpu_count", lambda: cores)
    assert get_cpu_load_per_core() == load
