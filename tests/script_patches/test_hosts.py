"""``accelerate launch`` of an unmodified script on two hosts, with no interface named."""

import os

import psutil
import pytest
from safetensors.torch import load_file

from hf_decentral.utils import network
from tests.launch.rig import Machines, needs_namespaces
from tests.scripts.launches import ROOT, accelerate, write_int4_config

SCRIPT = ROOT / "scripts" / "examples" / "train.py"


@needs_namespaces
@pytest.mark.processes
def test_two_hosts_with_their_own_addresses_and_disks(tmp_path):
    config = write_int4_config(tmp_path, "auto.yaml")
    with Machines(tmp_path) as machines:
        hosts = [
            machines.start(
                host,
                [
                    *accelerate(config, 2),
                    *("--machine_rank", str(host), "--main_process_ip", first),
                    *(str(SCRIPT), "--max_steps=4", "--save_steps=4", "--output_dir=out"),
                ],
            )
            # The first host knows itself by a name that resolves to loopback.
            for host, first in enumerate(["alpha", machines.address(0)])
        ]
        assert [host.end() for host in hosts] == [0, 0], hosts[0].output + hosts[1].output
    assert "2 workers on 2 machines" in hosts[0].output and "int4" in hosts[0].output
    first, second = (load_file(folder / "out/checkpoint-4/model.safetensors") for folder in machines.folders)
    assert all(first[name].equal(second[name]) for name in first)


SEVERAL = {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "first"}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, ("eth1", "=eth1")),
        ({"GLOO_SOCKET_IFNAME": "wg0"}, ("wg0", "=wg0")),
        ({"NCCL_SOCKET_IFNAME": "=wg0"}, ("wg0", "=wg0")),
        ({"NCCL_SOCKET_IFNAME": "^docker,lo"}, ("eth1", "^docker,lo")),
        ({"NCCL_CONF_FILE": "nccl.conf"}, ("wg0", None)),
        ({"LOCAL_WORLD_SIZE": "4"}, (None, None)),
    ],
)
def test_an_interface_that_the_user_named_stays(monkeypatch, tmp_path, given, expected):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "nccl.conf").write_text("NCCL_DEBUG=WARN\nNCCL_SOCKET_IFNAME=wg0\n")
    monkeypatch.setattr(os, "environ", SEVERAL | given)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"eth1": [], "wg0": []})
    monkeypatch.setattr(network, "_find_interface_to_host", {"first": "eth1"}.get)
    network.configure_socket_ifname()
    assert tuple(map(os.environ.get, network.INTERFACE_VARIABLES)) == expected
