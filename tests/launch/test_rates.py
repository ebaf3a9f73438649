"""The launcher measures each direction of a link, and opens only the logins that a run will use."""

import json

import pytest

from hf_decentral.launch.cluster.bandwidth import count_retest_connections
from hf_decentral.launch.cluster.checks import format_machine_table
from hf_decentral.launch.messages import (
    ConnectionTestRequest,
    ConnectionTestResult,
    MachineInfo,
    ScriptDescription,
)
from hf_decentral.launch.settings import stays_on_one_connection
from tests.launch.rig import Machines, needs_namespaces, needs_sshd

RECORDS = "import os; open('seen.json', 'w').write(os.environ['HF_DECENTRAL_LAUNCH'])"


def describe_script(arguments=""):
    files = {word: "digest" for word in arguments.split() if word.endswith(".yaml")}
    return ScriptDescription("train.py", "", arguments.split(), files, {}, {})


@pytest.mark.parametrize(
    ("settings", "arguments", "expected"),
    [
        ({"averaging": "plain"}, "--max_steps 3", True),
        ({"averaging": "bf16"}, "", True),
        ({"topology": "allreduce"}, "--optim adafactor", True),
        ({}, "", False),
        ({"averaging": "auto"}, "", False),
        ({"topology": "allreduce", "averaging": "int4"}, "", False),
        ({"topology": "ring", "averaging": "plain"}, "", False),
        ({"topology": "then(ring, 5, allreduce)"}, "", False),
        ({"averaging": "bf16", "optim": "accumadam"}, "", False),
        ({"averaging": "bf16", "algorithm": "diloco"}, "", False),
        ({"averaging": "bf16"}, "--optim accumadam", False),
        ({"averaging": "plain"}, "--averaging=int4", False),
        ({"averaging": "plain"}, "--config run.yaml", False),
    ],
)
def test_a_run_stays_on_one_connection_only_if_its_settings_say_so(settings, arguments, expected):
    assert stays_on_one_connection(settings, describe_script(arguments)) == expected


@pytest.mark.parametrize(
    ("upload", "download", "cell"),
    [(9e7, 9.5e7, "90 Mbit/s"), (1e9, 2e7, "1 Gbit/s to it, 20 Mbit/s back")],
)
def test_the_table_shows_both_rates_only_if_they_differ(upload, download, cell):
    machines = [MachineInfo(name, name, "", "", 0, [], 1, 1, describe_script()) for name in "ab"]
    link = ConnectionTestResult("", "", 0.05, min(upload, download), upload=upload, download=download)
    table = format_machine_table(ConnectionTestRequest("a", "", machines, []), {"a": {"b": link}})
    assert f"   {cell}   50.00 ms" in table


@pytest.mark.parametrize(
    ("rate", "round_trip", "is_full", "expected"),
    [(2e6, 0.05, False, 4), (2e6, 0.05, True, 1), (2e6, 0.001, False, 1), (2e8, 0.05, False, 1)],
)
def test_a_low_rate_is_believed_only_if_it_has_filled_a_queue(rate, round_trip, is_full, expected):
    assert count_retest_connections(ConnectionTestResult("", "", round_trip, rate), is_full) == expected


@needs_namespaces
@needs_sshd
@pytest.mark.processes
@pytest.mark.alone
def test_a_full_uplink_does_not_lower_the_measured_rate_back(tmp_path):
    machines = Machines(tmp_path, 2)
    network = machines.network  # with its queues outside the senders, as a modem's
    network.latency, network.rates, network.uploads = 0.025, ("200mbit", "20mbit"), ("10gbit", "10gbit")
    with machines:
        machines.rent()
        machines.write("records.py", RECORDS)
        first = machines.launch_by_ssh("--connections 1 records.py")
        assert first.end() == 0, first.output
    home = json.loads((machines.folders[0] / "seen.json").read_text())
    assert 0 < home["link"] == home["upload"] < 24e6 < home["download"]


@needs_namespaces
@needs_sshd
@pytest.mark.processes
@pytest.mark.alone
def test_workers_learn_each_direction_and_ddp_gets_no_further_login(tmp_path):
    machines = Machines(tmp_path, 2, "40mbit")
    machines.network.latency, machines.network.uploads = 0.05, ("10mbit", "40mbit")  # worth 4 connections
    with machines:
        (server,) = machines.rent()
        machines.write("records.py", RECORDS)
        first = machines.launch_by_ssh("--tunnel --averaging plain records.py")
        assert first.end() == 0, first.output
    home, rented = (json.loads((folder / "seen.json").read_text()) for folder in machines.folders)
    assert (home["upload"], home["download"]) == (rented["download"], rented["upload"])
    assert 0 < home["link"] == home["one_connection"] == home["upload"] < 12e6 < home["download"] < 48e6
    assert "Mbit/s to it, " in first.output and "uses one connection" in first.output
    assert home["connections"] == 1
    assert server.output.count("Accepted publickey") == 2  # the launcher with its heartbeats, and data
