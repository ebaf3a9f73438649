"""The launcher measures each direction of a link, and opens only the logins that a run will use."""

import json
import math
from types import SimpleNamespace

import pytest

from hf_decentral.launch.cluster import probe
from hf_decentral.launch.cluster.bandwidth import BandwidthTest, count_retest_connections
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


def test_each_direction_has_its_own_ssh_connection_and_the_other_one_looks_for_a_queue(monkeypatch):
    data, second, rates, tested, idle = 1, 2, {probe._UPLOAD: 2e7, probe._DOWNLOAD: 2e8}, [], []

    def probe_direction(paths, test, seconds, round_trip):
        tested.append((test, *(path.port for path in paths)))
        return probe.Throughput(rates[test], rates[test] / 2, packets=1000, lost=0)

    monkeypatch.setattr(probe, "_probe_direction", probe_direction)
    monkeypatch.setattr(probe, "_measure_later_round_trip", lambda path, _: idle.append(path.port) or 0.25)
    tunnel = SimpleNamespace(open_second_path=lambda index, port: second)
    machine = MachineInfo("b", "b", "", "", data, [], 1, 1, describe_script())
    link = BandwidthTest(1, 1, tunnel, 1).run(machine, ConnectionTestResult("", "", 0.05), is_start=True)
    assert tested == [(probe._UPLOAD, data), (probe._DOWNLOAD, second)] and idle == [second, data]
    assert (link.upload, link.download, link.bits_per_second, link.one_connection) == (2e7, 2e8, 2e7, 2e7)


class SimulatedStream:
    """Blocks that arrive at a fixed rate by the stream's own clock, which also counts one pause."""

    def __init__(self, rate, pause_at):
        self.now, self.arrived, self._rate, self._pause_at = 0.0, 0, rate, pause_at

    def advance(self, window, blocks):
        if self.now >= self._pause_at:
            self.now, self._pause_at = self.now + 0.2, math.inf
        self.now += 8 * 8192 / self._rate
        self.arrived += 8192
        return True


@pytest.mark.parametrize("pause_at", [math.inf, 0.1, 0.45, 0.9])
def test_a_pause_in_any_third_of_the_test_does_not_change_the_rate(monkeypatch, pause_at):
    stream = SimulatedStream(1e7, pause_at)
    monkeypatch.setattr(probe, "time", SimpleNamespace(perf_counter=lambda: stream.now))
    rates = probe._measure_rates(stream, seconds=1.2, round_trip=0.1, growth=3)
    assert probe.Throughput(*rates, packets=0, lost=0).best == pytest.approx(1e7)


def launch_and_record(machines, flags):
    """Return what the workers of each machine were told, the launcher's output, and the number of logins."""
    with machines:
        (server,) = machines.rent()
        machines.write("records.py", RECORDS)
        first = machines.launch_by_ssh(f"{flags} records.py")
        assert first.end() == 0, first.output
    home, rented = (json.loads((folder / "seen.json").read_text()) for folder in machines.folders)
    return home, rented, first.output, server.output.count("Accepted publickey")


def launch_ddp_on_a_long_link(folder):
    machines = Machines(folder, 2, "40mbit")
    machines.network.latency, machines.network.uploads = 0.05, ("10mbit", "40mbit")  # worth 4 connections
    return launch_and_record(machines, "--tunnel --averaging plain")


@pytest.mark.exhaustive
@needs_namespaces
@needs_sshd
@pytest.mark.processes
def test_workers_learn_each_direction(tmp_path):
    """The uplink is so slow that each direction is tested for seconds, which outlasts a busy moment."""
    machines = Machines(tmp_path, 2, "20mbit")
    machines.network.latency, machines.network.uploads = 0.025, ("500kbit", "20mbit")
    home, rented, output, _ = launch_and_record(machines, "--tunnel --averaging plain")
    assert (home["upload"], home["download"]) == (rented["download"], rented["upload"])
    assert 0 < home["link"] == home["one_connection"] == home["upload"] < 2e6 < home["download"]
    assert "bit/s to it, " in output


@pytest.mark.exhaustive
@needs_namespaces
@needs_sshd
@pytest.mark.processes
def test_ddp_gets_no_further_login(tmp_path):
    home, _, output, logins = launch_ddp_on_a_long_link(tmp_path)
    assert home["connections"] == 1 and "uses one connection" in output
    assert logins == 2  # the launcher with its heartbeats, and data


# These two measure how far TCP speeds up in a second, which a busy machine changes.


@needs_namespaces
@needs_sshd
@pytest.mark.processes
@pytest.mark.exhaustive
@pytest.mark.alone
def test_a_full_uplink_does_not_lower_the_measured_rate_back(tmp_path):
    machines = Machines(tmp_path, 2)
    network = machines.network  # with its queues outside the senders, as a modem's
    network.latency, network.rates, network.uploads = 0.025, ("200mbit", "20mbit"), ("10gbit", "10gbit")
    home, *_ = launch_and_record(machines, "--connections 1")
    assert 0 < home["link"] == home["upload"] < 24e6 < home["download"]


@needs_namespaces
@needs_sshd
@pytest.mark.processes
@pytest.mark.exhaustive
@pytest.mark.alone
def test_both_rates_of_a_long_link_are_measured(tmp_path):
    home, *_ = launch_ddp_on_a_long_link(tmp_path)
    assert 0 < home["link"] == home["one_connection"] == home["upload"] < 12e6 < home["download"] < 48e6
