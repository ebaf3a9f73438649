"""``calibrate -- script.py`` measures a script's first steps and stops it."""

from __future__ import annotations

import shlex
import subprocess
import sys

import pytest

from hf_decentral.job.planner.measured import read_cluster_file
from hf_decentral.tools.bench.launch import reserve_port

pytestmark = pytest.mark.processes
MODEL = """
import sys, torch
assert sys.argv[1:] == ["a", "b", "--out", "c"]
class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}
model = Net(9, 10)
"""
LOOP = """
from accelerate import Accelerator
accelerator = Accelerator(cpu=True)
if accelerator.is_main_process:
    torch.save(model.state_dict(), "start.pt")
accelerator.wait_for_everyone()
model.load_state_dict(torch.load("start.pt"))
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
for step in range(50):
    accelerator.backward(model(torch.randn(9))["loss"])
    optimizer.step()
    accelerator.save_state("checkpoint")
"""
TRAINER = """
from transformers import Trainer, TrainingArguments
args = TrainingArguments(".", topology="allreduce", max_steps=50, save_steps=2, use_cpu=True,
    report_to="none")
Trainer(model, args, train_dataset=[{"x": x} for x in torch.ones(64, 9)]).train()
"""


def calibrate(folder):
    launcher = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--nproc-per-node=2",
        f"--master-port={reserve_port()}",
    ]
    words = shlex.split("-m hf_decentral.cli calibrate --out own.json -- train.py a b --out c")
    return subprocess.run([*launcher, *words], cwd=folder, capture_output=True, text=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize("script", [LOOP, TRAINER], ids=["accelerate", "trainer"])
def test_it_writes_the_cluster_file_and_no_checkpoint(script, tmp_path):
    (tmp_path / "train.py").write_text(MODEL + script + "sys.exit('not stopped')")
    ended = calibrate(tmp_path)
    assert ended.returncode == 0, ended.stderr
    measured = read_cluster_file(tmp_path / "own.json")
    assert (measured.workers, measured.work.parameter_bytes) == (2, 400)
    assert {path.name for path in tmp_path.iterdir()} == {"train.py", "own.json"}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("script", "message"),
    [
        (LOOP.replace("50", "2"), "was not written"),
        ("torch.optim.SGD([model.bias]).step()", "without Accelerate"),
    ],
    ids=["short", "plain"],
)
def test_an_earlier_file_does_not_hide_a_failure(script, message, tmp_path):
    (tmp_path / "train.py").write_text(MODEL + script)
    (tmp_path / "own.json").write_text("earlier")
    assert message in calibrate(tmp_path).stderr
    assert (tmp_path / "own.json").read_text() == "earlier"
