"""What GPU providers and shared servers do differently from a plain sshd."""

from contextlib import closing

import pytest

from hf_decentral.errors import LaunchError
from hf_decentral.launch.remote.agent import idle, keys
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.ssh.target import parse_ssh_targets
from tests.launch.lifecycle.rig import write_program


@pytest.mark.parametrize("status", [0, 255])
def test_a_proxy_that_demands_a_terminal_is_named(tmp_path, status):
    ssh = write_program(
        tmp_path / "ssh", f'echo "Error: Your SSH client doesn\'t support PTY"; exit {status}'
    )
    machine = RemoteMachine(parse_ssh_targets(ssh, ["pod:tune"])[0])
    with closing(machine), pytest.raises(LaunchError, match="SSH over exposed TCP"):
        machine.list_open_runs()


def test_a_pod_offers_its_private_name(monkeypatch):
    monkeypatch.setenv("RUNPOD_POD_ID", "abc123")
    monkeypatch.setenv("SSH_CONNECTION", "203.0.113.7 50000 172.18.0.2 22")
    server = keys.describe_server()
    assert (server.address, server.port) == ("172.18.0.2", "22")
    assert server.other_addresses[0] == "abc123.runpod.internal"


@pytest.mark.parametrize(
    ("user", "answer", "ends"),
    [
        ("ada", "b true\nas 0\nas 0", True),
        ("ada", 'b false\nas 1 "ada"\nas 0', True),
        ("ada", "b false\nas 0\nas 0", False),
        ("ada", 'b true\nas 0\nas 2 "root" "ada"', False),
        ("root", "b true\nas 0\nas 0", False),
        ("ada", "", False),
    ],
)
def test_logind_is_asked_whether_a_run_survives_the_logout(tmp_path, monkeypatch, user, answer, ends):
    write_program(tmp_path / "busctl", f"echo '{answer}'")
    for name, value in {"PATH": str(tmp_path), "XDG_SESSION_ID": "1", "LOGNAME": user}.items():
        monkeypatch.setenv(name, value)
    assert idle.ends_processes_at_logout() == ends
