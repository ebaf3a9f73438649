"""``--elastic`` through ssh at 5 Mbit/s, with a round trip of 200 ms and two seconds of queue each way."""

import re
import subprocess

import pytest

from tests.launch.listeners import assert_private
from tests.launch.rig import Machines, needs_namespaces, needs_sshd

pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes, pytest.mark.python313]

# Seeded apart, so that 3 MB of weights fill the link first, and then as many of gradients in each step.
FILLS = """
import os, torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
torch.manual_seed(os.getpid())
model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_positions=8, n_embd=256, n_layer=1, n_head=1))
rows = [{"input_ids": torch.arange(8) + k % 8, "labels": torch.arange(8) + k % 8} for k in range(48)]
trainer = Trainer(model, TrainingArguments("out", max_steps=2, logging_steps=1), train_dataset=rows)
trainer.train()
trainer.save_model()
"""


def bloat_queue(machines, host):
    listing = subprocess.check_output(machines.network.wrap_command(host, ["tc", "qdisc"]), text=True)
    (device,) = re.findall(r"qdisc tbf \S+ dev (\S+)", listing)
    machines.run(host, f"tc qdisc replace dev {device} root tbf rate 5mbit burst 16kb latency 2s")
    machines.run(host, "sh -c 'echo reno > /proc/sys/net/ipv4/tcp_congestion_control'")  # BBR spares queues


@pytest.mark.exhaustive
def test_a_full_link_drops_no_machine_and_only_the_first_shows_progress(tmp_path):
    machines = Machines(tmp_path, 2, "5mbit")
    machines.network.latency = 0.1
    with machines:
        for host in (0, 1):
            bloat_queue(machines, host)
        machines.write("fills.py", FILLS)
        machines.rent()
        first = machines.launch_by_ssh("--tunnel --elastic --connections 4 --averaging plain fills.py")
        first.expect(r"sending the training state to machine beta: .*3\.\d+ MB")
        assert_private(machines)
        assert first.end() == 0, first.output
    output = first.output
    assert re.search(r"faults +none", output) and re.search(r"start +3\.\d+ MB", output), output
    assert not re.search(r"No answer|not answer|could not join|slot|lighthouse", output), output
    assert output.count("{'loss'") == 2 and not re.search(
        r"\[(beta|[\d.]+)\] .*(%\||hf-decentral:)", output
    ), output
    assert (machines.folders[0] / "out/model.safetensors").exists()
