"""``reproduce --link`` on several hosts. Only the devices of emulated hosts are ever limited here."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hf_decentral.errors import CheckpointError, LaunchError
from hf_decentral.tools.bench.namespaces import DEVICE, RootlessNamespaceHosts
from hf_decentral.tools.experiments import link_limit
from hf_decentral.tools.experiments.slurm import SlurmTrainer
from tests.cli.reproduce_command import in_empty_folder, reproduce  # noqa: F401
from tests.scripts.launches import SMALL, environment
from tests.tools.experiments.saved_states import make_state

PYTHON = sys.executable  # the tests' usual stand-in would start its processes outside the namespaces
HOLD = f"""
from hf_decentral.tools.experiments.link_limit import limit_link
with limit_link({DEVICE!r}, "25gbit"):
    exec(input())
"""
WITHOUT_RIGHT = ("setpriv", "--bounding-set=-net_admin")
in_namespaces = pytest.mark.needs("user namespaces", "iproute2")


@pytest.fixture
def hosts():
    """Two hosts without any queueing discipline."""
    with RootlessNamespaceHosts(["1gbit", "1gbit"]) as hosts:
        for host in range(2):
            run_tc(hosts, f"del dev {DEVICE} root", host)
        yield hosts


def run_tc(hosts, words, host=0):
    command = hosts.wrap_command(host, ["tc", "-json", "qdisc", *words.split()])
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def read_queue(hosts, host=0):
    (queue,) = json.loads(run_tc(hosts, f"show dev {DEVICE}", host))
    return queue["kind"], 8 * queue["options"].get("rate", 0)


def hold(hosts, *prefix):
    return subprocess.Popen(
        hosts.wrap_command(0, [*prefix, PYTHON, "-c", HOLD]),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


@in_namespaces
@pytest.mark.processes
@pytest.mark.parametrize("end", ["pass", "1 / 0", signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=str)
def test_the_limit_is_removed_however_the_run_ends(hosts, end):
    with hold(hosts) as process:
        assert "is limited to 25gbit" in process.stdout.readline()
        assert read_queue(hosts) == ("tbf", 25e9)
        if isinstance(end, str):
            process.communicate(end)
        else:
            os.killpg(process.pid, end)
            process.wait()
    deadline = time.monotonic() + 60  # a killed process cannot wait for the removal
    while read_queue(hosts)[0] == "tbf" and time.monotonic() < deadline:
        time.sleep(0.05)
    assert read_queue(hosts) == ("noqueue", 0)


@in_namespaces
@pytest.mark.processes
def test_the_discipline_of_somebody_else_is_left_alone(hosts):
    other = f"replace dev {DEVICE} root handle 1: tbf rate 1gbit burst 1mb latency 1ms"
    with hold(hosts) as process:  # it replaces the limit during the run
        process.stdout.readline()
        run_tc(hosts, other)
        process.communicate("pass")
    with hold(hosts) as process:
        assert "--link never replaces one" in process.communicate("pass")[0]
    assert process.returncode and read_queue(hosts) == ("tbf", 1e9)


@in_namespaces
@pytest.mark.processes
def test_a_second_run_does_not_rely_on_the_limit_of_the_first(hosts):
    run_tc(hosts, f"add dev {DEVICE} root handle 6866: tbf rate 25gbit burst 1mb latency 10ms")
    with hold(hosts) as process:
        assert "nother run has limited" in process.communicate("pass")[0]
    assert process.returncode and read_queue(hosts)[0] == "tbf"


@pytest.mark.exhaustive
@in_namespaces
@pytest.mark.processes
def test_without_the_right_it_prints_commands_that_work(hosts):
    with hold(hosts, *WITHOUT_RIGHT) as process:
        output = process.communicate("pass")[0]
    assert process.returncode and read_queue(hosts) == ("noqueue", 0)
    _, add, _, remove, _ = output.rpartition("have root run")[2].split("`")
    run_tc(hosts, add.removeprefix("tc qdisc"))
    with hold(hosts, *WITHOUT_RIGHT) as process:
        assert "has 25gbit already" in process.communicate("pass")[0]
    assert process.returncode == 0 and read_queue(hosts) == ("tbf", 25e9)
    run_tc(hosts, remove.removeprefix("tc qdisc"))

    dry_run = [
        PYTHON,
        "-m",
        "hf_decentral.cli",
        "reproduce",
        "gpt2",
        "--hosts=2",
        "--link=25gbit",
        "--dry-run",
    ]
    assert "have root run" in subprocess.check_output(
        hosts.wrap_command(0, [*WITHOUT_RIGHT, *dry_run]), text=True
    )


@pytest.mark.exhaustive
@in_namespaces
@pytest.mark.processes
def test_two_hosts_train_on_the_limited_link(hosts, monkeypatch):
    monkeypatch.setattr(sys, "executable", PYTHON)
    same = f"gpt2 --hosts 2 --workers 2 --steps 3 --variants allreduce --output-dir out -- {' '.join(SMALL)}"
    reproduce(f"--link 50mbit {same}")
    processes = [
        subprocess.Popen(
            hosts.wrap_command(host, ["sh", "out/commands.sh"]),
            env=environment(MACHINE_RANK=str(host), MASTER_ADDR=hosts.get_ip_address(0)),
            stdout=subprocess.PIPE,
            text=True,
        )
        for host in range(2)
    ]
    for host, process in enumerate(processes):
        assert f"{DEVICE} is limited to 50mbit" in process.communicate()[0] and process.returncode == 0
        assert read_queue(hosts, host) == ("noqueue", 0)
    reproduce(f"--link 50mbit {same}")
    report = json.loads(Path("out/report.json").read_text())
    assert report["about"].endswith("2 hosts at 50mbit") and report["times"] == "measured"
    with pytest.raises(CheckpointError, match="was 2 hosts at 50mbit and is 2 hosts"):
        reproduce(same)


def test_only_link_asks_for_a_limit():
    class Job:
        nodes = 2

        def build_machine_flags(self, nodes):
            return []

    for link in (None, "25gbit"):
        experiment, _ = make_state(hosts=2, link=link)
        step = SlurmTrainer(Job(), experiment)._build_command([], None)
        script = reproduce(f"gpt2 --hosts 2 --link {link or 'none'} --dry-run")
        assert (link_limit.MODULE in step) == (link_limit.MODULE in script) == bool(link)


def test_a_card_is_only_ever_slowed(monkeypatch):
    for name, speed in {"card0": "10000", "unplugged0": "-1", "virtual0": "400000"}.items():
        Path(name, "device" if name != "virtual0" else "").mkdir(parents=True)
        Path(name, "speed").write_text(speed)
    monkeypatch.setattr(link_limit, "_DEVICES", Path())
    assert link_limit.read_card_bandwidths() == {"card0": 10e9}
    assert link_limit._has_link_already("card0", "10gbit")
    with pytest.raises(LaunchError, match="card0 has only 10gbit"):
        link_limit._has_link_already("card0", "25gbit")


def test_loopback_is_never_limited(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    with pytest.raises(LaunchError, match="over 'lo'"):
        link_limit._find_training_interface("127.0.0.1")
