"""``--ssh``, through a real sshd that listens inside a network namespace."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
from pathlib import Path

import pytest

from tests import warm
from tests.launch.rig import Machines, needs_namespaces, wait_until
from tests.launch.test_machines import RECORDS, WAITS

SSHD = "/usr/sbin/sshd"
needs_sshd = pytest.mark.skipif(not os.path.exists(SSHD), reason="needs root and iproute2, and sshd")
pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes]


def start_sshd(machines: Machines, folder: Path):
    """Start sshd on machine 1. Return it, and the ssh command that knows it as ``there``."""
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True)
    shared = {k: v for k, v in os.environ.items() if k.startswith(warm.READ_BY_IMPORTS)}
    variables = " ".join(f'"{name}={value}"' for name, value in (shared | {"OMP_NUM_THREADS": 1}).items())
    (folder / "sshd_config").write_text(
        f"ListenAddress {machines.address(1)}\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\n"
        f"PidFile none\nStrictModes no\nUsePAM no\nPasswordAuthentication no\nPermitUserRC no\n"
        f"SetEnv HOME={folder} {variables}\n"
    )
    (folder / "known_hosts").write_text(f"{machines.address(1)} {(folder / 'host.pub').read_text()}")
    (folder / "ssh_config").write_text(
        f"Host there stranger\nHostName {machines.address(1)}\nUserKnownHostsFile {folder}/known_hosts\n"
        f"IdentitiesOnly yes\nIdentityAgent none\n"
        f"Host there\nIdentityFile {folder}/user\nHost stranger\nIdentityFile {folder}/host\n"
    )
    # sshd wants an empty /run/sshd; this /run exists only in its mount namespace.
    line = "mount -t tmpfs -o mode=755 tmpfs /run && mkdir /run/sshd"
    line += f" && exec {SSHD} -D -e -f {folder}/sshd_config"
    server = machines.start(1, ["sh", "-c", line])
    server.expect("Server listening")
    return server, f"ssh -F {folder}/ssh_config"


def test_one_command_starts_stops_and_leaves_nothing(tmp_path):
    with Machines(tmp_path) as machines:
        machines.write("records.py", RECORDS)
        machines.write("waits.py", WAITS)
        server, ssh = start_sshd(machines, tmp_path)
        remote = machines.folders[1]

        def launch(target, *words):
            return machines.launch(0, shlex.join(["--ssh", target, "--ssh-command", ssh, *words]))

        def only_sshd_is_left():
            return not machines.processes(0) and machines.processes(1) == [server.process.pid]

        arguments = ["$(touch hacked)", "; touch hacked", "a  'b' \"c\" \\", "*", "", "two\nlines"]
        first = launch(f"there:{remote}", "--averaging", "int8", "records.py", *arguments)
        assert first.end() == 0, first.output
        seen = json.loads((remote / "worker1.json").read_text())
        assert (seen["arguments"], seen["DECENTRAL_AVERAGING"]) == (arguments, "int8")
        assert not list(tmp_path.rglob("hacked"))

        machines.write("may-save", "")
        first = launch(f"there:{remote}", "waits.py")
        first.expect(r"\[there\] worker 1 is ready")
        first.expect("worker 0 is ready")
        os.killpg(first.process.pid, signal.SIGINT)  # as a terminal does
        assert first.end() == 130 and (remote / "saved1").read_text() == "[2]"

        first = launch(f"there:{remote}", "waits.py")
        first.expect(r"\[there\] worker 1 is ready")
        first.process.kill()
        wait_until(only_sshd_is_left)

        for target, words in (("stranger", "ssh-copy-id"), ("there:/absent", "HOST:FOLDER names another")):
            first = launch(target, "records.py")
            assert first.end() == 2 and words in first.output, first.output
        wait_until(only_sshd_is_left)
