"""What a stranger can learn of a run, and where its ports listen."""

from __future__ import annotations

import base64
import os
import re
import shlex
import socket
import subprocess
from contextlib import closing
from dataclasses import replace

import pytest
from torch.distributed import TCPStore

from hf_decentral.errors import SettingsError
from hf_decentral.launch import messages
from hf_decentral.launch.cluster.join_key import choose_key, make_cipher
from hf_decentral.launch.cluster.store import SharedMessageLog, serve_tcp_store
from hf_decentral.launch.credentials import expand_secrets_in_shell, hide_secrets, list_secret_words
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.script import build_script_description
from hf_decentral.launch.ssh import shell
from tests.launch.credentials import KEY, TOKEN
from tests.launch.offers import FIRST, OTHER, problems
from tests.launch.rig import Machines, needs_namespaces, needs_sshd, wait_until
from tests.launch.worker_scripts import RECORDS, WAITS

OTHER_KEY = KEY[::-1]


def test_the_store_shows_nothing_and_takes_nothing_without_the_key():
    failure = messages.WorkerFailureNotice("a", "status 2", f"unrecognized arguments: --hub_token {TOKEN}")
    stop = messages.encode(messages.StopSignalNotice("a", 2, True)).encode()
    listener = socket.create_server(("127.0.0.1", 0))
    endpoint = listener.getsockname()
    with serve_tcp_store(listener, "127.0.0.1"), closing(SharedMessageLog(*endpoint, "a", KEY)) as log:
        store = TCPStore(*endpoint)
        altered = make_cipher(KEY).encrypt(stop)[:-8] + b"AAAAAAA="
        forged = [stop, make_cipher(OTHER_KEY).encrypt(stop), altered, b"\xff", b"unfinished"]
        store.append("hf_decentral/launch/log", b"\n".join(forged))
        log.post(failure)
        assert wait_until(lambda: list(log.receive())) == [failure]
        line = store.get("hf_decentral/launch/log").split()[-1]
    content = base64.urlsafe_b64decode(line)
    assert b"hub_token" not in line + content and TOKEN.encode() not in line + content
    assert TOKEN.encode() in make_cipher(KEY).decrypt(line)


def test_only_an_elastic_run_that_is_joined_by_hand_keeps_its_key(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".hf-decentral").mkdir()

    def count_keys(**flags):
        return len({choose_key(LaunchOptions(["train.py"], **flags)) for _ in range(2)})

    assert count_keys(machines=2, elastic=True) == 1
    assert (tmp_path / ".hf-decentral/key").stat().st_mode & 0o777 == 0o600
    assert count_keys(machines=2) == count_keys(ssh=["rented"], elastic=True) == 2


@pytest.mark.parametrize(
    ("theirs", "words"),
    [
        ("--password other --lr=1", "another value of --password"),
        ("--password hunter2 --lr=2", "another value of --lr"),
        ("--password hunter2", "nothing as the script's argument 3.\n  Expected --lr"),
        ("other", "a value as the script's argument 1.\n  Expected --password"),
    ],
)
def test_only_checksums_of_values_are_compared(tmp_path, theirs, words):
    (tmp_path / "train.py").touch()
    first, other = (
        build_script_description(LaunchOptions([str(tmp_path / "train.py"), *line.split()], machines=2))
        for line in ("--password hunter2 --lr=1", theirs)
    )
    found = problems(replace(OTHER, program=other), first=replace(FIRST, program=first))
    assert words in found and "hunter2" not in repr(first) and first.arguments[1] not in found


@needs_namespaces
@pytest.mark.processes
def test_joining_takes_the_key_and_no_refusal_shows_a_token(tmp_path):
    with Machines(tmp_path) as machines:
        machines.write("records.py", RECORDS)
        first = machines.launch(0, f"--machines 2 --allow-different versions records.py --hub_token {TOKEN}")
        line = first.join_line().replace(TOKEN, "mine")
        key = re.search(r"--key (\w+)", line)[1]
        for typed, words in (
            (line.replace(key, OTHER_KEY), "has another --key"),
            (line, "another value of --hub_token"),
        ):
            refused = machines.launch(1, typed)
            assert refused.end() == 2 and words in refused.output, refused.output
            assert TOKEN not in refused.output
        assert (machines.launch(1, first.join_line()).end(), first.end()) == (0, 0)
        status = machines.launch(0, "--json", "status")
        assert status.end() == 0 and "--hub_token" in status.output and TOKEN not in status.output


@needs_namespaces
@pytest.mark.processes
@pytest.mark.parametrize(
    "flags",
    ["--address 127.0.0.1", pytest.param("--address 127.0.0.1 --elastic", marks=pytest.mark.python313), ""],
)
def test_every_port_listens_at_the_address_of_the_run(tmp_path, flags):
    with Machines(tmp_path) as machines:
        machines.write("waits.py", WAITS)
        first = machines.launch(0, f"--machines 2 --allow-different versions {flags} waits.py")
        host = 0 if flags else 1
        for launcher in (machines.launch(host, first.join_line()), first):
            launcher.expect("is ready")
        found = {own.rpartition(":")[0] for own in machines.listeners(host)}
        assert found == {"127.0.0.1" if flags else machines.address(1)}
        if not flags:  # the launchers' store and the probes take the key, but the workers' store does not
            assert [own.startswith(machines.address(0)) for own in machines.listeners(0)].count(True) == 1


@needs_namespaces
@needs_sshd
@pytest.mark.processes
def test_machines_on_public_addresses_connect_directly_only_with_no_tunnel(tmp_path):
    with Machines(tmp_path) as machines:
        machines.write("records.py", RECORDS)
        public = "11.0.0.1", "12.0.0.1"  # no packet leaves the namespaces
        for host in (0, 1):
            machines.run(host, "ip link del aaa0")
            machines.run(host, "ip addr flush dev eth0")
            machines.run(host, f"ip addr add {public[host]}/24 dev eth0")
            machines.run(host, f"ip route add {public[1 - host]} dev eth0")
        machines.address = public.__getitem__
        machines.start_sshd(1, "AllowTcpForwarding no")

        # The tunnel fails; or it is not tried, since a machine is to join by hand.
        for flags, cause in (("", "forbids port forwarding"), ("--machines 3", "across a public network")):
            first = machines.launch_by_ssh(f"--allow-different versions {flags} records.py")
            assert first.end() == 2 and cause in first.output and "--no-tunnel" in first.output, first.output
        assert not list(tmp_path.glob("*/worker*.json"))
        first = machines.launch_by_ssh("--allow-different versions --no-tunnel records.py")
        assert first.end() == 0 and (machines.folders[1] / "worker1.json").exists(), first.output


@pytest.mark.parametrize(
    ("flags", "place"),
    [
        ({"command": ["train.py", "--hub_token", TOKEN]}, "argument --hub_token"),
        ({"command": ["train.py", f"--login={TOKEN}"]}, "argument --login"),
        ({"command": ["train.py", "a", TOKEN]}, "argument 2"),
        ({"command": ["train.py", "--db-password", "hunter2"]}, "argument --db-password"),
        ({"command": ["train.py", "wandb.api_key=hunter2"]}, "argument wandb.api_key"),
        ({"command": ["train.py", "--data", "postgres://me:hunter2@db/samples"]}, "argument --data"),
        ({"env": ["DB_PASSWORD=hunter2"]}, "--env DB_PASSWORD"),
        ({"on_idle": f"curl -H 'Authorization: Bearer {TOKEN}' stop"}, "--on-idle"),
        ({"with_packages": ["mine @ git+https://me:hunter2@git.example/mine"]}, "--with"),
    ],
)
def test_one_rule_refuses_a_secret_in_whatever_a_rented_machine_gets(flags, place):
    with pytest.raises(SettingsError, match=f"{place} holds what looks like a token") as raised:
        LaunchOptions(**{"command": ["train.py"], "ssh": ["rented"], "setup": True, **flags})
    assert TOKEN not in str(raised.value) and "hunter2" not in str(raised.value)


def test_a_named_secret_is_hidden_under_any_flag(monkeypatch):
    monkeypatch.setenv("TRACKER", "correct-horse")
    words = ["train.py", "--login", "correct-horse", "--phrase=correct-horse", "correct-horse.csv"]
    hidden = ["train.py", "--login", "<secret:TRACKER>", "--phrase=<secret:TRACKER>", "correct-horse.csv"]
    assert hide_secrets(words, ["TRACKER"]) == hidden
    line = expand_secrets_in_shell(shlex.join(["echo", *hidden]))
    assert subprocess.check_output(["sh", "-c", line], text=True).split() == words


@pytest.mark.parametrize("flag", ["--neptune_token", "--comet_key", "--openai-key"])
def test_a_random_value_is_a_secret_for_any_service(flag):
    assert list_secret_words([flag, "Zx81KqPw03LmVb72TgYh45NcRd"]) == {1: flag}
    assert not list_secret_words([flag, "wikitext-103-raw-v1-validation", flag, "internationalizationtext"])


def test_ordinary_arguments_are_no_secrets():
    line = "--eos_token </s> --token sks --use_auth_token --hub_token None --max_tokens 4096 --api_key EMPTY"
    command = ["train.py", *line.split(), "--revision", "0123456789abcdef" * 2, "--url", "http://host:80/a@b"]
    on_idle = "vastai stop instance $CONTAINER_ID --api-key $CONTAINER_API_KEY"
    assert LaunchOptions(command, ssh=["rented"], setup=True, on_idle=on_idle).command == command


@pytest.mark.processes
def test_the_script_of_a_runs_key_takes_no_command_from_its_client(tmp_path):
    start = 'printf "%s|" "$@" "$ALPHA" "$MY_TOKEN" "${OTHER-unset}"; exit'
    script = shell.make_restricted_login(
        [start], ["train.py", "a b"], {"ALPHA": "64"}, ["MY_TOKEN"], ["true"]
    )
    secret = "it's $(touch made) %s \\n\n"

    def ask(request):
        variables = {"SSH_ORIGINAL_COMMAND": request, "HOME": tmp_path, "SHELL": "sh", "PATH": os.defpath}
        sent = shell.format_secrets({"MY_TOKEN": secret, "ALPHA": "1", "OTHER": "1"})
        done = subprocess.run(
            ["sh", "-c", script], input=sent, env=variables, cwd=tmp_path, capture_output=True, text=True
        )
        return done.returncode, done.stdout

    started = f"launch|--attached|--join=$(touch|--key=k|train.py|a b|64|{secret}|unset|"
    assert ask("1 {} launch --attached --join $(touch --key k -m other.py") == (0, started)
    for request in ("", "touch made", "true; touch made", "1 {} --ssh-task standby", "1 {} launch other.py"):
        assert ask(request) == (1, "")
    assert not (tmp_path / "made").exists()
