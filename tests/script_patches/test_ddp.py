"""Scripts that wrap their model in DistributedDataParallel, with neither Accelerate nor the Trainer."""

import subprocess
import sys

import pytest
import torch

from hf_decentral import AccumAdamW
from tests.scripts.launches import environment, torchrun

pytestmark = pytest.mark.processes

SCRIPT = """
import copy, os
from unittest import mock
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook, bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel as DDP

dist.init_process_group("gloo")
rank = dist.get_rank()

def train(prepare, steps):
    torch.manual_seed(0)
    model = DDP(torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 1)))
    prepare(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.03)
    torch.manual_seed(rank)
    for step in range(steps):
        x = torch.randn(32, 64)
        loss = (model(x) - x[:, :1]).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    size = model._get_ddp_logging_data()["bucket_cap_bytes"] / 2**20
    return {"weight": copy.deepcopy(model).module[0].weight, "loss": loss.item(), "bucket_mb": size}

def refusal(**variables):
    with mock.patch.dict(os.environ, variables):
        try:
            DDP(torch.nn.Linear(1, 1))
        except Exception as error:
            return type(error).__name__, str(error)

def attach(model):
    coded = getattr(__import__("hf_decentral"), "Quantized" + "AllReduce")("int4")
    coded.attach(model)

results = {
    "lighthouse": refusal(DECENTRAL_LIGHTHOUSE="127.0.0.1:29510", DECENTRAL_SLOT="0", DECENTRAL_SLOTS="2"),
    "other averaging": refusal(DECENTRAL_AVERAGING=["int4", "int2"][rank]),
    "other hosts": refusal(DECENTRAL_HOSTS=["1,1", "1"][rank]),
    "unmodified": train(lambda model: None, 40),
    "by hand": train(attach, 40),
    "torch's hook": train(lambda model: model.register_comm_hook(None, bf16_compress_hook), 40),
    "own hook": train(lambda model: model.register_comm_hook(None, allreduce_hook), 40),
}
torch.save(results, f"results{rank}.pt")
dist.destroy_process_group()
"""


def launch(folder, script=SCRIPT, **variables):
    (folder / "train.py").write_text(script)
    words, variables = [*torchrun(2), "train.py"], environment(DECENTRAL_HOSTS="1,1", **variables)
    return subprocess.run(words, cwd=folder, env=variables, capture_output=True, text=True, timeout=200)


def test_gradients_are_quantized_unless_the_script_has_its_own_hook(tmp_path):
    ended = launch(tmp_path, DECENTRAL_TOPOLOGY="allreduce", DECENTRAL_AVERAGING="int4")
    assert ended.returncode == 0, ended.stderr
    first, second = (torch.load(tmp_path / f"results{rank}.pt") for rank in range(2))
    ours, exact = first["unmodified"], first["own hook"]
    assert torch.equal(ours["weight"], second["unmodified"]["weight"])
    assert torch.equal(ours["weight"], first["by hand"]["weight"])
    assert torch.equal(ours["weight"], first["torch's hook"]["weight"])
    assert ended.stderr.count("replaces the script's bf16 hook") == 1
    assert 0 < (ours["weight"] - exact["weight"]).abs().max() < 0.01
    assert ours["loss"] < 0.1  # from about 1
    assert ours["bucket_mb"] == 0.25  # as under Accelerate
    for worker in (first, second):
        for case, kind, value in (
            ("lighthouse", "LaunchError", "lighthouse"),
            ("other averaging", "MismatchError", "int2"),
            ("other hosts", "MismatchError", "(0, 0)"),
        ):
            assert worker[case][0] == kind and value in worker[case][1], worker[case]
    assert ended.stderr.count("its own communication hook") == 1 and "was not used" not in ended.stderr
    assert "do not share" not in ended.stderr and "do not train together" not in ended.stderr


WARNED = """
import os, torch
os.chdir(os.environ["RANK"])
model = torch.nn.Linear(2, 2)
torch.optim.SGD(model.parameters()).step()
torch.distributed.init_process_group("gloo")
torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
optimizer.load_state_dict(torch.load("../accumadam.pt"))
optimizer.step()
assert "accum" not in optimizer.param_groups[0]
torch.distributed.destroy_process_group()
"""
BYPASSING = """
import torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
model.module(torch.ones(2) * torch.distributed.get_rank()).sum().backward()
torch.optim.SGD(model.parameters()).step()
"""


def test_training_alone_and_separate_disks_are_pointed_out_and_a_loaded_state_is_converted(tmp_path):
    torch.save(AccumAdamW(torch.nn.Linear(2, 2).parameters()).state_dict(), tmp_path / "accumadam.pt")
    for rank in "01":
        (tmp_path / rank).mkdir()
    ended = launch(tmp_path, WARNED, DECENTRAL_AVERAGING="int4")
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count("The 2 workers do not train together") == 1
    assert ended.stderr.count("copy the script's checkpoint to every machine") == 1
    assert not list(tmp_path.glob("[01]/*"))


def test_workers_that_never_synchronize_fail_the_run(tmp_path):
    script = "import torch\ntorch.optim.SGD(torch.nn.Linear(2, 2).parameters()).step()"
    ended = launch(tmp_path, script, DECENTRAL_AVERAGING="int4")
    assert ended.returncode and "has trained a separate model" in ended.stderr


def test_a_script_that_trains_past_its_wrapper_is_stopped(tmp_path):
    ended = launch(tmp_path, BYPASSING, DECENTRAL_AVERAGING="int4")
    assert ended.returncode and "calls the model inside the wrapper" in ended.stderr


def test_a_ctrl_c_that_saved_nothing_is_pointed_out(tmp_path):
    (tmp_path / "train.py").write_text("raise KeyboardInterrupt")
    words = [sys.executable, "-m", "hf_decentral.run", "train.py"]
    ended = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert ended.returncode == 130 and "expect no new checkpoint" in ended.stderr


def test_gossip_is_refused(tmp_path):
    ended = launch(tmp_path, DECENTRAL_TOPOLOGY="ring")
    assert ended.returncode and "SettingsError" in ended.stderr and "'ring'" in ended.stderr
    assert not list(tmp_path.glob("results*"))
