"""A long link gets several connections, as far as its sshd allows, and large messages use them all."""

import json
import re
from types import SimpleNamespace

import pytest

from benchmarks import sshd
from hf_decentral.launch.cluster.bandwidth import (
    BandwidthTest,
    choose_retest_seconds,
    count_needed_connections,
    is_worth_compressing,
)
from hf_decentral.launch.messages import ConnectionTestResult
from tests.launch.rig import Machines, needs_namespaces, needs_sshd

EXCHANGES = """
import json, re, subprocess
import torch, torch.distributed as dist
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.sync.transport.link.core import Link

def count_received():
    table = subprocess.getoutput("ss -HOtni not dst 127.0.0.1")
    return {ends: int(n) for ends, n in re.findall(r"(\\S+:\\d+ +\\S+:\\d+).*bytes_received:(\\d+)", table)}

dist.init_process_group("gloo")
rank, info, before = dist.get_rank(), read_launch_info(), count_received()
channel = Channel(Link.open(dist.new_group()), compresses=info.compresses)
large = 4099 * info.connections + 1
for sizes in ([large, 3, large, 0], [5001, large, large, large]):  # then with early receives
    draw = torch.Generator().manual_seed(0)  # bits that cannot be compressed
    sent = [torch.randint(-2**31, 2**31 - 1, (2, n), generator=draw, dtype=torch.int32) + rank for n in sizes]
    received = list(map(torch.empty_like, sent))
    for transfer in list(map(channel.start_all_to_all, received, sent)):
        transfer.wait()
    assert all(got[1 - rank].equal(own[rank] + 1 - 2 * rank) for got, own in zip(received, sent))
    channel.post_receives_for_next_step()
used = sum(n - before.get(ends, 0) > 80_000 for ends, n in count_received().items())
before, sparse = count_received(), (torch.arange(2_000_000) % 1000 == 0).float().view(2, -1)
channel.start_all_to_all(received := torch.empty_like(sparse), sparse).wait()
assert received.equal(sparse)
sparse_bytes = sum(n - before.get(ends, 0) for ends, n in count_received().items())
open("seen.json", "w").write(json.dumps(vars(info) | {"used": used, "sparse_bytes": sparse_bytes}))
dist.barrier()
Link.open(dist.new_group())  # still connects when the script ends
"""
REPORTS = """
import json
from hf_decentral.utils.launched import read_launch_info
open("seen.json", "w").write(json.dumps(vars(read_launch_info())))
"""


def on_machines(test):
    return needs_namespaces(needs_sshd(pytest.mark.processes(test)))


def exchange(machines, flags, script=EXCHANGES, **variables):
    machines.write("exchanges.py", script)
    first = machines.launch_by_ssh(f"{flags} exchanges.py", **variables)
    assert first.end() == 0, first.output
    return json.loads((machines.folders[1] / "seen.json").read_text()), first.output


@pytest.mark.parametrize(
    ("rate", "round_trip", "loss", "expected"),
    [(1e10, 0.001, 0.01, 1), (1e7, 0.05, 0, 1), (9.5e7, 0.05, 0, 16), (9.5e7, 0.05, 0.001, 64), (0, 1, 0, 1)],
)
def test_only_long_links_get_more_connections(rate, round_trip, loss, expected):
    assert count_needed_connections(ConnectionTestResult("", "", round_trip, rate, loss=loss)) == expected


@pytest.mark.parametrize(
    ("tunnel", "cores", "expected"),
    [(True, (8, 4), 64), (True, (2, 8), 32), (True, (8, 2), 32), (None, (2, 2), 64)],
)
def test_a_machine_with_few_cores_gets_fewer_logins(tunnel, cores, expected):
    link, other = ConnectionTestResult("", "", 0.05, 9.5e7, loss=0.001), SimpleNamespace(cores=cores[1])
    assert BandwidthTest(1, None, tunnel, cores[0]).choose_connections(other, link) == expected


def test_only_a_link_that_is_known_to_be_slow_is_compressed():
    links = [ConnectionTestResult(bits_per_second=rate) for rate in (0, 1e8, 1e9)]
    assert list(map(is_worth_compressing, links)) == [False, True, False]


def test_a_longer_link_is_tested_for_longer_up_to_a_limit():
    assert list(map(choose_retest_seconds, (0.001, 0.05, 0.1, 0.2, 2.0))) == [10, 10, 20, 30, 30]


@pytest.mark.exhaustive
@on_machines
def test_a_shapers_burst_does_not_count_as_a_slow_links_bandwidth(tmp_path):
    machines = Machines(tmp_path, 2, "500kbit")  # its token bucket holds a second's bytes
    machines.network.latency = 0.025
    with machines:
        machines.start_sshd(1)
        seen, output = exchange(machines, "--tunnel", REPORTS)
    assert 0 < seen["upload"] < 600e3 and 0 < seen["download"] < 600e3, output


@pytest.mark.exhaustive
@on_machines
@pytest.mark.parametrize("route", ["--tunnel", "--no-tunnel"])
def test_loss_is_measured_and_every_connection_carries_its_share(tmp_path, route):
    machines = Machines(tmp_path, 2, "20mbit")
    machines.network.latency, machines.network.loss = 0.006, 0.03
    with machines:
        machines.start_sshd(1)
        seen, output = exchange(machines, f"{route} --connections 12")  # more than MaxStartups
    assert seen["used"] == seen["connections"] == 12 and "gets 12 connections" in output, output
    assert 0.003 < seen["loss"] < 0.2 and seen["round_trip"] >= 0.012 and seen["link"]
    assert seen["compresses"] and seen["sparse_bytes"] < 400_000  # of 4 MB


@pytest.mark.exhaustive
@on_machines
def test_logins_stop_when_the_machine_refuses_one(tmp_path):
    with Machines(tmp_path, 2, "20mbit") as machines:
        machines.rent()
        limit = f"tcp dport {sshd.PORT} limit rate 1/hour burst 6 packets accept"  # as `ufw limit` does
        machines.firewall(1, *sshd.FIREWALL, limit, "reject")
        seen, output = exchange(machines, "--tunnel --connections 12")
    assert seen["used"] == 5 and re.findall(r"refused a further ssh login: using (\d+)", output) == ["5"]


@on_machines
def test_a_login_that_is_dropped_among_many_is_tried_again_alone(tmp_path):
    with Machines(tmp_path, 2, "20mbit") as machines:
        machines.rent()
        fifth = f"tcp dport {sshd.PORT} numgen inc mod 100 == 4 reject with tcp reset"  # as MaxStartups does
        machines.firewall(1, *sshd.FIREWALL, fifth, f"tcp dport {sshd.PORT} accept", "reject")
        seen, output = exchange(machines, "--tunnel --connections 6")
    assert seen["used"] == 6 and "refused" not in output, output


@pytest.mark.exhaustive
@on_machines
def test_further_logins_never_prompt(tmp_path):
    with Machines(tmp_path, 2, "20mbit") as machines:
        (server,) = machines.rent()
        machines.run(0, f"ssh-keygen -q -p -a 1 -P '' -N secret -f {tmp_path}/user")
        askpass = tmp_path / "askpass"
        askpass.write_text(f"#!/bin/sh\necho asked >> {tmp_path}/prompts; echo secret")
        askpass.chmod(0o755)
        flags = (
            f"--tunnel --connections 4 --ssh-command '{sshd.make_client_command(tmp_path)} -oBatchMode=no'"
        )
        seen, _ = exchange(machines, flags, SSH_ASKPASS=str(askpass), SSH_ASKPASS_REQUIRE="force")
    assert seen["sparse_bytes"] < 400_000 and seen["used"] == 1 and server.output.count("[preauth]") == 1, (
        server.output
    )
    assert (tmp_path / "prompts").read_text().count(
        "asked"
    ) == 2  # the launcher with its heartbeats, and data
