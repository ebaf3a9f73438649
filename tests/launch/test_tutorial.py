"""The tutorial's last command: LoRA from home, through ssh and a cut link, to the adapter of one process."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.launch.base_model import save_base_model
from tests.launch.rig import Machines, needs_namespaces, needs_sshd
from tests.launch.worker_scripts import PACED

pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes, pytest.mark.python313]
ROOT = Path(__file__).parents[2]


@pytest.mark.exhaustive
def test_lora_trains_through_a_cut_link_to_the_adapter_of_one_process(tmp_path):
    page = (ROOT / "docs/rented/two_machines.md").read_text().replace("\\\n    ", "")
    command = r"^hf-decentral launch --setup --ssh \S+ (.*--elastic) lora.py (.*)$"
    ((flags, arguments),) = re.findall(command, page, re.M)
    save_base_model(tmp_path / "base")
    arguments += f" --model {tmp_path}/base --block_size 8 --disable_dropout --optim sgd --learning_rate 0.1"
    arguments += " --logging_steps 1 --disable_tqdm true"
    with Machines(tmp_path, 2, "20mbit") as machines:
        machines.write("train.py", (ROOT / "scripts/examples/lora.py").read_text())
        machines.write("paced.py", PACED)
        machines.write("recipe.py", "")
        machines.write("text.txt", " ".join(str(k * k % 13) for k in range(1024)))
        machines.rent()
        first = machines.launch_by_ssh(
            f"{flags} --averaging plain --set comm_timeout=10 paced.py {arguments}"
        )
        first.expect("'loss'", times=2)
        machines.cut(1)
        first.expect("lost machine beta")
        first.expect("Reconnecting to beta")
        machines.allow_only_ssh(1)
        first.expect("machine beta joined")
        machines.write("hurry", "")
        assert first.end() == 0 and first.output.count("{'loss'") == 60, first.output

        line = f"train.py {arguments} --use_cpu --output_dir alone"
        stock = machines.start(0, [machines.python, *shlex.split(line)])
        assert stock.end() == 0 and "hf-decentral" not in stock.output, stock.output
    ours, theirs = (
        load_file(machines.folders[0] / name / "adapter_model.safetensors")
        for name in ("runs/elastic", "alone")
    )
    assert max(tensor.abs().max() for name, tensor in ours.items() if "lora_B" in name) > 1e-3
    torch.testing.assert_close(ours, theirs, atol=1e-5, rtol=0)
