"""Hosts that are network namespaces, made and removed for real."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.tools.bench import launch, namespaces
from hf_decentral.tools.bench.namespaces import NamespaceHosts, RootlessNamespaceHosts
from tests.tools.bench.hosts import left_by, shaped

pytestmark = pytest.mark.processes

SEND = """
import socket, sys
if sys.argv[1] == "take":
    with socket.create_server(("0.0.0.0", 5999)) as server:
        print("ready", flush=True)
        with server.accept()[0] as near:
            while near.recv(1 << 20):
                pass
else:
    with socket.create_connection((sys.argv[1], 5999), timeout=20) as near:
        near.sendall(bytes(300_000))
"""


def told(*words: str) -> str:
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout


@shaped
def test_hosts_reach_each_other_at_their_rates_and_count_what_they_send():
    with NamespaceHosts(["100mbit", "50mbit"]) as network:
        take = subprocess.Popen(
            network.wrap_command(1, [sys.executable, "-c", SEND, "take"]), stdout=subprocess.PIPE, text=True
        )
        assert take.stdout is not None and take.stdout.readline() == "ready\n"
        before = network.read_sent_bytes(0)
        told(*network.wrap_command(0, [sys.executable, "-c", SEND, network.get_ip_address(1)]))
        assert take.wait(20) == 0
        take.stdout.close()
        assert 300_000 < network.read_sent_bytes(0) - before < 400_000
        for host, rate in ((0, "100Mbit"), (1, "50Mbit")):
            # Out of the host, and into it at the bridge's port.
            assert f"rate {rate}" in told(*network.wrap_command(host, ["tc", "qdisc", "show", "dev", "eth0"]))
            assert f"rate {rate}" in told("tc", "qdisc", "show", "dev", f"hfd{os.getpid()}p{host}")
    assert not left_by(os.getpid())


@pytest.mark.needs("user namespaces", "iproute2")
def test_hosts_in_a_user_namespace_are_shaped_and_leave_nothing():
    before = set(psutil.Process().children())
    with RootlessNamespaceHosts(["100mbit", "50mbit"]) as hosts:
        command = hosts.wrap_command(1, [sys.executable, "-c", SEND, "take"])
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as receiver:
            try:
                assert receiver.stdout.readline() == "ready\n"
                told(*hosts.wrap_command(0, [sys.executable, "-c", SEND, hosts.get_ip_address(1)]))
                assert receiver.wait(20) == 0
            finally:
                receiver.kill()
        assert 300_000 < hosts.read_sent_bytes(0) < 400_000
        assert "rate 50Mbit" in told(*hosts.wrap_command(1, ["tc", "qdisc", "show", "dev", "eth0"]))
        assert not left_by(os.getpid())  # the machine's own network is untouched
    assert set(psutil.Process().children()) <= before


@shaped
def test_nothing_stays_after_an_error():
    results: list[str] = []

    def broken() -> None:
        with NamespaceHosts(["1gbit"] * 2):
            results.extend(left_by(os.getpid()))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        broken()
    assert len(results) == 2 + 2 + 1  # namespaces, ports, the bridge
    assert not left_by(os.getpid())


@shaped
def test_a_failed_setup_is_cleaned_up(monkeypatch: pytest.MonkeyPatch):
    def refuse(device: str, *_: object) -> tuple[str, ...]:
        return ("tc", "qdisc", "add", "dev", device, "root", "nonsense")

    monkeypatch.setattr(namespaces, "make_rate_limit_command", refuse)
    with pytest.raises(LaunchError, match="nonsense"), NamespaceHosts(["1gbit"] * 2):
        pass
    assert not left_by(os.getpid())


@shaped
def test_only_stale_namespaces_are_removed():
    # It lives until both exist, or another test's benchmark could remove one that is half made.
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as ended:
        told("ip", "netns", "add", f"hfd{ended.pid}n0")
        told("ip", "link", "add", f"hfd{ended.pid}b", "type", "bridge")
    told("ip", "link", "add", "hfdother", "type", "bridge")  # not a name of ours
    try:
        with NamespaceHosts(["1gbit"]):
            assert not left_by(ended.pid)
            assert "hfdother" in os.listdir("/sys/class/net")
            assert namespaces.remove_stale_namespaces() == []
            assert len(left_by(os.getpid())) == 3  # this process lives, so its own are no leftovers
    finally:
        told("ip", "link", "del", "hfdother")


@shaped
def test_two_at_once_have_networks_of_their_own():
    ask = (
        "from hf_decentral.tools.bench.namespaces import NamespaceHosts, RootlessNamespaceHosts\n"
        "with NamespaceHosts(['1gbit']) as made: print(made.get_ip_address(0), flush=True); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", ask], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout is not None and other.stdin is not None
        address = other.stdout.readline().strip()
        with NamespaceHosts(["1gbit"]) as network:
            assert left_by(other.pid)
            assert address and address.rpartition(".")[0] != network.get_ip_address(0).rpartition(".")[0]
        assert left_by(other.pid)
        other.stdin.write("\n")
        other.stdin.flush()
        assert other.wait(20) == 0
    assert not left_by(other.pid)


def test_addresses_are_private_and_differ():
    network = NamespaceHosts(["1gbit"] * namespaces.MAX_HOSTS)
    outcome = {network.get_ip_address(host) for host in range(network.hosts)}
    assert len(outcome) == network.hosts
    assert all(address.startswith("10.") and int(address.split(".")[3]) < 255 for address in outcome)


def test_names_fit_into_a_device():
    assert len(f"hfd{2**22}p{namespaces.MAX_HOSTS - 1}") <= 15  # the kernel's longest pid has 7 digits


def test_a_rate_that_is_none():
    with pytest.raises(SettingsError, match="200mbit"):
        NamespaceHosts(["1gbit", "quick"])


def test_without_iproute2(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(LaunchError, match="iproute2"):
        NamespaceHosts(["1gbit"]).__enter__()
    (tmp_path / "ip").write_text("#!/bin/sh\n")
    (tmp_path / "ip").chmod(0o755)
    with pytest.raises(LaunchError, match="'tc' was not found"):
        NamespaceHosts(["1gbit"]).__enter__()


def test_without_root(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(LaunchError, match="--link none"):
        NamespaceHosts(["1gbit"]).__enter__()


ECHO = """
import os, socket, time
if os.environ["RANK"] == "0":
    with socket.create_server((os.environ["MASTER_ADDR"], 5999)) as server, server.accept()[0] as peer:
        began = time.monotonic()
        peer.sendall(b"?")
        other = peer.recv(100).decode()
        print(time.monotonic() - began, os.environ["NCCL_HOSTID"], other, os.environ["NCCL_SOCKET_IFNAME"])
else:
    for _ in range(200):
        if (peer := socket.socket()).connect_ex((os.environ["MASTER_ADDR"], 5999)) == 0:
            break
    peer.recv(1)
    peer.sendall(os.environ["NCCL_HOSTID"].encode())
"""


@shaped
def test_links_have_their_latency_and_nccl_sees_separate_hosts(capfd):
    with NamespaceHosts(["100mbit"] * 2, latency=0.05) as hosts:
        launch.run_workers(hosts, 1, [sys.executable, "-c", ECHO])
    round_trip, first, second, interface = capfd.readouterr().out.split()
    assert float(round_trip) >= 0.1  # load can only add to it
    assert first != second and interface == namespaces.DEVICE
    assert not left_by(os.getpid())


DATAGRAMS = """
import socket, sys, time
own = socket.socket(type=socket.SOCK_DGRAM)
for _ in range(1000):
    own.sendto(b"x", (sys.argv[1], 9))
    time.sleep(0.0005)
"""


@shaped
def test_links_lose_their_share_of_packets_and_use_cubic():
    with NamespaceHosts(["100mbit"] * 2, loss=0.3) as hosts:

        def run(host, *words):
            return subprocess.check_output(hosts.wrap_command(host, words), text=True).strip()

        address, device = hosts.get_ip_address(1), f"/sys/class/net/{namespaces.DEVICE}"
        hardware = run(1, "cat", f"{device}/address")  # a lost ARP request would hold back all
        run(0, "ip", "neigh", "replace", address, "lladdr", hardware, "dev", namespaces.DEVICE)
        run(0, sys.executable, "-S", "-c", DATAGRAMS, address)
        assert "congctl cubic" in run(0, "ip", "route", "get", address)
        assert 550 < int(run(1, "cat", f"{device}/statistics/rx_packets")) < 850
