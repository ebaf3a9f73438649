"""Training through ssh, between a machine that accepts no connection and others that accept only ssh."""

from __future__ import annotations

import re
import signal
from contextlib import suppress

import psutil
import pytest

from tests.launch.listeners import assert_private
from tests.launch.rig import Machines, needs_namespaces, needs_sshd, wait_until
from tests.launch.worker_scripts import RECORDS, SLOT, WAITS

pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes]

EVERY_MODE = """
import os, time
import torch, torch.distributed as dist
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
from hf_decentral.sync.codecs.gradients.formats import FORMATS

rows = [{"input_ids": torch.arange(8) + k % 8, "labels": torch.arange(8) + k % 8} for k in range(48)]
modes = [{"topology": "allreduce", "averaging": name} for name in FORMATS]
for mode in [*modes, {"topology": "ring"}, {"topology": "allreduce", "balance": "3,1,2"}]:
    torch.manual_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_positions=8, n_embd=16, n_layer=1, n_head=1))
    before = model.lm_head.weight.sum().item()
    args = TrainingArguments(
        "out", max_steps=2, per_device_train_batch_size=2, save_strategy="no", disable_tqdm=True, **mode
    )
    Trainer(model, args, train_dataset=rows).train()
    sums = [None] * 6
    dist.all_gather_object(sums, model.lm_head.weight.sum().item())
    assert len(set(sums)) == 1 and before not in sums, (mode, sums)
far, total = dist.new_group([2, 5]), torch.tensor(dist.get_rank())  # the first machine relays
if dist.get_rank() in (2, 5):
    dist.all_reduce(total, group=far)
    print("the sum is", total.item())
while not os.path.exists("finish"):
    time.sleep(0.05)
"""


@pytest.mark.exhaustive
def test_three_machines_of_two_workers_train_in_every_mode_and_listen_only_on_loopback(tmp_path):
    with Machines(tmp_path, 3, "50mbit") as machines:
        machines.write("modes.py", EVERY_MODE)
        servers = machines.rent()
        first = machines.launch_by_ssh("--processes 2 --connections 4 modes.py")
        first.expect("the sum is 7", times=2)
        assert_private(machines)
        machines.write("finish", "")
        assert first.end() == 0, first.output
        assert first.output.count("goes through ssh") == 1 and "6 workers on 3 machines" in first.output
        left = [[], *([server.process.pid] for server in servers)]
        wait_until(lambda: [machines.processes(host) for host in range(3)] == left)


def count_tunnel_connections(machines):
    names = []
    for pid in machines.processes(1):
        with suppress(psutil.NoSuchProcess):
            names.append(psutil.Process(pid).name())
    return names.count("cat")


@pytest.mark.exhaustive
@pytest.mark.python313
def test_a_lost_machine_is_dialled_again_although_its_sshd_still_holds_the_ports(tmp_path):
    with Machines(tmp_path, 2, "20mbit") as machines:
        machines.write("slot.py", SLOT.replace("os._exit(143)", "None"))  # a worker that does not end
        (server,) = machines.rent()
        first = machines.launch_by_ssh("--elastic --connections 3 --set comm_timeout=4 slot.py")
        first.expect("slot 1 of 2 runs")
        # Logins go on while workers start. One that is cut holds no port, and is left to sshd.
        wait_until(lambda: count_tunnel_connections(machines) == 1 + 3)
        assert_private(machines)
        earlier = set(machines.processes(1)) - {server.process.pid}
        # As when a router forgets its connections: neither side ever learns that they have ended.
        for host in (0, 1):
            machines.firewall(host, "iif lo accept", "tcp flags & syn == syn ct mark set 1", "ct mark 0 drop")
        first.expect("beta does not answer")
        first.expect("slot 1 of 2 runs", times=2)
        assert len(earlier & set(machines.processes(1))) <= 1  # the sshd of the launcher's own connection
        machines.write("finish", "")
        assert first.end() == 0 and first.output.count("slot 0 of 2 runs") == 1, first.output


@pytest.mark.exhaustive
@pytest.mark.python313
def test_a_machine_that_is_lost_during_the_logins_returns_with_all_its_connections(tmp_path):
    logins, held = tmp_path / "logins", tmp_path / "held"
    # The first two connections of the tunnel pass, and a further one hangs.
    (tmp_path / "login.sh").write_text(
        f'case "$SSH_ORIGINAL_COMMAND" in *"exec cat"*) echo >> {logins}\n'
        f"[ $(wc -l < {logins}) = 3 ] && touch {held} && exec sleep 100;; esac\n"
        'eval "$SSH_ORIGINAL_COMMAND"\n'
    )
    with Machines(tmp_path, 2, "20mbit") as machines:
        machines.write("slot.py", SLOT)
        (server,) = machines.rent(f"ForceCommand sh {tmp_path}/login.sh")
        first = machines.launch_by_ssh("--tunnel --elastic --connections 3 --set comm_timeout=4 slot.py")
        first.expect("slot 1 of 2 runs")
        wait_until(held.exists)
        for login in sorted(psutil.Process(server.process.pid).children(), key=psutil.Process.create_time):
            with suppress(psutil.NoSuchProcess):
                login.kill()  # as a reboot does
        first.expect("slot 1 of 2 runs", times=2)
        assert count_tunnel_connections(machines) == 1 + 3, first.output


def test_an_outage_is_named_and_waited_for(tmp_path):
    with Machines(tmp_path, 2, "20mbit") as machines:
        machines.write("waits.py", WAITS)
        machines.write("may-save", "")
        machines.rent()
        first = machines.launch_by_ssh("--tunnel waits.py")
        first.expect("is ready", times=2)
        machines.cut(1)
        first.expect("beta does not answer.* 600 s")
        machines.allow_only_ssh(1)
        first.expect("beta answers again")
        first.process.send_signal(signal.SIGUSR1)  # a scheduler's notice
        assert first.end() == 143 and (machines.folders[1] / "saved1").read_text() == "[15]"


@pytest.mark.exhaustive
def test_an_sshd_that_does_not_fit_and_a_taken_port_are_named(tmp_path):
    with Machines(tmp_path) as machines:
        machines.write("records.py", RECORDS)
        for option, cure in (
            ("AllowTcpForwarding local", "AllowTcpForwarding yes"),
            ("AllowTcpForwarding remote", "AllowTcpForwarding yes"),
            ("GatewayPorts yes", "GatewayPorts clientspecified"),
        ):
            machines.rent(option)
            first = machines.launch_by_ssh("--tunnel records.py")
            assert first.end() == 2 and cure in first.output, first.output
            # Only a refused remote forward may also mean that the port is in use.
            assert ("--no-tunnel" in first.output) == (option == "AllowTcpForwarding local"), first.output
            machines.kill(1)
        machines.rent("ListenAddress 127.0.0.1:29400")
        first = machines.launch_by_ssh("--tunnel --port 29400 records.py")
        assert first.end() == 2 and f"29400 is taken on {machines.address(1)}" in first.output, first.output


@pytest.mark.exhaustive
@pytest.mark.python313
def test_an_elastic_run_ends_if_it_cannot_start_without_a_machine_that_has_given_up(tmp_path):
    with Machines(tmp_path, 2, "20mbit") as machines:
        machines.write("slot.py", f"open('prompt.txt')\n{SLOT}")
        (machines.folders[0] / "prompt.txt").touch()
        machines.rent()
        first = machines.launch_by_ssh("--tunnel --elastic slot.py")
        assert first.end() == 1 and "Restarting" in first.output, first.output
        assert len(re.findall(r"copy 1 file .*prompt\.txt", first.output)) == 1
