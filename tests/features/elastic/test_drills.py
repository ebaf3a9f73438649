"""A stock Trainer script under ``hf_decentral.run``, with real hosts that are killed and stopped."""

from __future__ import annotations

import multiprocessing
import sys

import pytest

from benchmarks.fault_drill import Fault, FaultDrillSettings, run_drill
from hf_decentral.errors import SettingsError
from tests import warm

pytestmark = [pytest.mark.processes, pytest.mark.python313]


@pytest.fixture(autouse=True)
def warm_hosts(monkeypatch):
    """Start the drills' fork server as a warm interpreter, so that no host imports torch."""
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    multiprocessing.set_executable(warm.PYTHON)
    yield
    multiprocessing.set_executable(sys.executable)


def drill(*faults, **settings):
    settings = {
        "steps": 20,
        "width": 16,
        "sleep": 0.0,
        "comm_timeout": 90.0,
        "heartbeat_timeout": 8.0,
        **settings,
    }
    result = run_drill(
        FaultDrillSettings(faults=[Fault.parse(*fault.split()) for fault in faults], **settings)
    )
    assert not [event["message"] for event in result["events"] if event["event"] == "failed"]
    assert {host["steps"] for host in result["finished"]} == {20}
    assert len({host["checksum"] for host in result["finished"]}) == 1
    assert result["repeated_steps"] == 0
    return result


def publishers(result):
    return {host["slot"]: host["publishes"] for host in result["finished"]}


@pytest.mark.ci_cells("1")
@pytest.mark.parametrize("processes", [1, 2])
def test_a_killed_host_returns_with_the_weights_moments_and_schedule_of_the_others(processes):
    result = drill("kill 0@3", "join 0@6", averaging="int4", processes=processes)
    assert result["replicas_equal"]
    assert publishers(result) == {0: True, 1: False, 2: False}
    log = " ".join(event.get("message", "") for event in result["events"])
    assert "lost slot 0" in log and "data of slot 0 goes unread" in log and "slot 0 joined" in log


@pytest.mark.exhaustive
def test_gossip_survives_a_host_and_then_the_lighthouse():
    result = drill("kill 0@3", "kill lighthouse@12", topology="ring")
    assert not result["replicas_equal"]
    assert publishers(result) == {1: True, 2: False}


@pytest.mark.parametrize("text", ["3@5", "0@30", "0", "x@1"])
def test_a_fault_that_cannot_happen_is_refused(text):
    with pytest.raises(SettingsError, match="--kill"):
        run_drill(FaultDrillSettings(faults=[Fault.parse("kill", text)]))
