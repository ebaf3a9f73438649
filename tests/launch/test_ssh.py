"""``--ssh``, through a real sshd that listens inside a network namespace."""

from __future__ import annotations

import json
import os
import shlex
import signal
import tempfile

import pytest

from benchmarks.sshd import make_client_command
from tests.launch.rig import Machines, needs_namespaces, needs_sshd, wait_until
from tests.launch.worker_scripts import RECORDS, WAITS

pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes]


def test_one_command_starts_stops_and_leaves_nothing(tmp_path):
    with Machines(tmp_path) as machines:
        machines.write("records.py", RECORDS)
        machines.write("waits.py", WAITS)
        server, remote = machines.start_sshd(1), machines.folders[1]
        ssh = f"{make_client_command(tmp_path)} -oHostName={machines.address(1)}"

        def launch(target, *words):
            return machines.launch(0, shlex.join(["--ssh", target, "--ssh-command", ssh, *words]))

        def only_sshd_is_left():
            return not machines.processes(0) and machines.processes(1) == [server.process.pid]

        arguments = ["$(touch hacked)", "; touch hacked", "a  'b' \"c\" \\", "*", "", "two\nlines"]
        first = launch(f"there:{remote}", "--averaging", "int8", "records.py", *arguments)
        assert first.end() == 0, first.output
        seen = json.loads((remote / "worker1.json").read_text())
        assert (seen["arguments"], seen["DECENTRAL_AVERAGING"]) == (arguments, "int8")
        assert seen["MASTER_ADDR"] == machines.address(0)  # one subnet keeps its direct path
        assert not list(tmp_path.rglob("hacked"))

        machines.write("may-save", "")
        first = launch(f"there:{remote}", "waits.py")
        first.expect(r"\[beta\] worker 1 is ready")
        first.expect("worker 0 is ready")
        os.killpg(first.process.pid, signal.SIGINT)  # as a terminal does
        assert first.end() == 130 and (remote / "saved1").read_text() == "[2]"

        first = launch(f"there:{remote}", "waits.py")
        first.expect(r"\[beta\] worker 1 is ready")
        first.process.kill()
        wait_until(only_sshd_is_left)

        for target, words in (
            ("stranger@there", "ssh-copy-id"),
            ("there:/absent", "HOST:FOLDER names another"),
        ):
            first = launch(target, "records.py")
            assert first.end() == 2 and words in first.output, first.output
        wait_until(only_sshd_is_left)


@pytest.mark.exhaustive
def test_a_missing_package_and_an_unknown_host_key_are_explained(tmp_path):
    with Machines(tmp_path) as machines:
        (machines.folders[0] / "train.py").touch()
        machines.rent(PYTHONHOME="/absent", PATH="/usr/bin:/bin")  # no Python there can import anything
        first = machines.launch_by_ssh("train.py")
        assert first.end() == 2, first.output
        for words in ("is not installed", "--setup installs it", "No Python was found"):
            assert words in first.output

        (tmp_path / "known_hosts").write_text("")
        first = machines.launch_by_ssh("train.py")
        assert first.end() == 2 and "accept its host key" in first.output, first.output


@pytest.mark.exhaustive
@pytest.mark.parametrize(("refusal", "commands"), [("", 4), ("exit 1", 5)])
def test_the_login_that_stands_by_becomes_the_launcher_or_is_replaced(tmp_path, refusal, commands):
    # An earlier release fails on that task.
    (tmp_path / "login.sh").write_text(
        f'echo Welcome; case "$SSH_ORIGINAL_COMMAND" in *"task standby"*) {refusal};; esac\n'
        'eval "$SSH_ORIGINAL_COMMAND"\n'
    )
    with Machines(tmp_path) as machines:
        machines.write("records.py", RECORDS)
        server = machines.start_sshd(1, f"ForceCommand sh {tmp_path}/login.sh", "LogLevel VERBOSE")
        first = machines.launch_by_ssh("records.py")
        assert first.end() == 0 and first.output.count("] Welcome") == 1, first.output
        assert server.output.count("Accepted publickey") == 1
        # With the master, the route's test, and the agent that records the run.
        assert server.output.count("Starting session") == commands


def test_a_connection_that_the_user_has_opened_is_used_in_place_of_a_login(tmp_path):
    with Machines(tmp_path) as machines, tempfile.TemporaryDirectory() as short:
        machines.write("records.py", RECORDS)
        server = machines.start_sshd(1)
        with (tmp_path / "ssh_config").open("a") as file:
            file.write(f"ControlPath {short}/master\n")
        machines.start(0, [*shlex.split(make_client_command(tmp_path)), "-MN", machines.address(1)])
        wait_until(lambda: os.listdir(short))
        (tmp_path / "user").unlink()  # as if the login had needed a password
        first = machines.launch_by_ssh("records.py")
        assert first.end() == 0 and server.output.count("Accepted publickey") == 1, first.output
