"""Which of a worker's time counts as idle, and which as disturbed."""

import time
from types import SimpleNamespace

import pytest

from hf_decentral.tools.experiments import core_usage
from hf_decentral.tools.experiments.core_usage import DISTURBED, IDLE, CoreUsage


@pytest.fixture
def spend(tmp_path, monkeypatch):
    """A function that advances simulated clocks, by the seconds that the training thread spends each way."""
    clocks = {"wall": 100.0, "thread": 7.0, "process": 20.0, "queued": 3.0}

    def advance(running=0, asleep=0, behind_own_threads=0, behind_others=0):
        clocks["wall"] += running + asleep + behind_own_threads + behind_others
        clocks["thread"] += running
        clocks["process"] += running + behind_own_threads
        clocks["queued"] += behind_own_threads + behind_others
        (tmp_path / "schedstat").write_text(f"0 {clocks['queued'] * 1e9:.0f} 1\n")

    simulated = SimpleNamespace(
        perf_counter=lambda: clocks["wall"],
        thread_time=lambda: clocks["thread"],
        process_time=lambda: clocks["process"],
    )
    monkeypatch.setattr(core_usage, "time", simulated)
    monkeypatch.setattr(core_usage, "_SCHEDULER_COUNTERS", tmp_path / "schedstat")
    advance()
    return advance


def test_only_other_processes_disturb_and_only_during_the_steps(spend):
    usage = CoreUsage(is_on_cpu=True)
    spend(running=5, asleep=4, behind_own_threads=2)
    usage.update()
    assert usage.get_totals() == {IDLE: 4, DISTURBED: 0}
    spend(asleep=50, behind_others=50)  # a validation
    usage.start()
    spend(running=5, behind_own_threads=1, behind_others=3)
    usage.update()
    assert usage.get_totals() == {IDLE: 4, DISTURBED: 3}
    usage.take_maximum([usage.disturbed, 8])
    assert usage.get_totals() == {IDLE: 4, DISTURBED: 8}


@pytest.mark.parametrize(
    ("saved", "expected"),
    [({"seconds": 9, IDLE: 2, DISTURBED: 1}, {IDLE: 3, DISTURBED: 2}), ({"seconds": 9}, {})],
)
def test_a_resumed_run_continues_the_totals_if_it_has_them(spend, saved, expected):
    usage = CoreUsage(is_on_cpu=True)
    usage.restore(saved)
    spend(asleep=1, behind_others=1)
    usage.update()
    assert usage.get_totals() == expected


def test_nothing_is_reported_beside_a_gpu_or_without_the_counters(spend, tmp_path):
    on_gpu = CoreUsage(is_on_cpu=False)
    (tmp_path / "schedstat").unlink()
    for usage in (on_gpu, CoreUsage(is_on_cpu=True)):
        usage.update()
        assert usage.get_totals() == {}


@pytest.mark.skipif(not core_usage._SCHEDULER_COUNTERS.exists(), reason="the system does not count waits")
def test_a_real_sleep_is_idle():
    usage = CoreUsage(is_on_cpu=True)
    time.sleep(0.05)
    usage.update()
    assert usage.get_totals()[IDLE] > 0.025
