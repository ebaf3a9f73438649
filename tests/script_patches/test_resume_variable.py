"""HF_DECENTRAL_RESUME reaches a stock script under any launcher, and leaves other programs alone."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from hf_decentral.hook import marker, restart
from tests.features.sharded.deepspeed.launches import find_free_port
from tests.scripts.launches import environment
from tests.warm import PYTHON

STOCK = "from transformers import Trainer"
TRAINING = """
import os, signal, sys, torch, transformers

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}

class Steps(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        print("step", state.global_step)
        if state.global_step == 1 and os.environ.get("RANK") == "0":
            os.kill(os.getpid(), signal.SIGINT)

def main():
    args = transformers.TrainingArguments(
        "out", max_steps=int(sys.argv[1]), save_total_limit=1, use_cpu=True, disable_tqdm=True
    )
    rows = [{"x": torch.ones(1)}] * 64
    transformers.Trainer(Model(1, 1), args, train_dataset=rows, callbacks=[Steps()]).train()
"""
# It stands for an installed program, whose Trainer the hook cannot see.
HIDDEN = """
import accelerate, importlib, torch

accelerator = accelerate.Accelerator()
for train in (lambda: accelerator.backward(torch.ones(())), importlib.import_module("training").main):
    try:
        train()
    except RuntimeError as error:
        print(error)
"""


@pytest.fixture
def variables(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {"HF_DECENTRAL_RESUME": "auto"})
    return os.environ


@pytest.mark.parametrize(
    ("words", "files", "is_restarted"),
    [
        ("train.py", {"train.py": STOCK}, True),
        ("train.py", {"train.py": "import trl; trl.SFTTrainer()"}, True),
        ("train.py", {"train.py": "from a.b import f", "a/b.py": "from . import c", "a/c.py": STOCK}, True),
        ("-m a", {"a/__main__.py": "import a.b", "a/b.py": STOCK}, True),
        ("-m a.b", {"a/b.py": STOCK}, True),
        ("plot.py", {"plot.py": "import plot, transformers  # Trainer", "train.py": STOCK}, False),
        ("broken.py", {"broken.py": "("}, False),
        ("train.py", {"train.py": "import lightning; lightning.Trainer()"}, False),
        ("train.py", {"train.py": f"{STOCK}; from hf_decentral import DecentralizedTrainer"}, False),
        ("-m pip install x", {}, False),
        ("-c pass", {}, False),
        ("torchrun train.py", {"torchrun": STOCK, "train.py": STOCK}, False),
    ],
)
def test_only_a_script_with_a_stock_trainer_is_restarted(variables, words, files, is_restarted):
    for name, source in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(source)
    expected = ["-m", "hf_decentral.run", *words.split()] if is_restarted else None
    assert restart.build_reexec_arguments(words.split()) == expected
    assert "HF_DECENTRAL_RUNNING" not in variables


def test_a_child_of_the_training_process_is_left_alone(variables, monkeypatch):
    Path("score.py").write_text(STOCK)
    marker.mark_worker({})
    marker.mark_as_training_process(True)
    monkeypatch.setattr(os, "getpid", os.getppid)
    assert restart.build_reexec_arguments(["score.py"]) is None and not restart._may_ignore_resume_request()


def test_deepspeeds_launcher_passes_the_variable_to_other_nodes(variables):
    Path("train.py").write_text(STOCK)
    restart.build_reexec_arguments(["deepspeed", "train.py"])
    del variables["HF_DECENTRAL_RESUME"]  # pdsh forwards only some prefixes
    assert restart.build_reexec_arguments(["train.py"]) and variables["HF_DECENTRAL_RESUME"] == "auto"


def launch(folder, *words, **variables):
    return subprocess.run(words, cwd=folder, env=environment(**variables), capture_output=True, text=True)


@pytest.mark.processes
def test_an_unrelated_program_imports_nothing_of_ours(tmp_path):
    source = "import json, sys; print(json.dumps([name for name in sys.modules if 'decentral' in name]))"
    (tmp_path / "other.py").write_text(source)
    ended = launch(tmp_path, sys.executable, "other.py", HF_DECENTRAL_RESUME="auto")
    assert json.loads(ended.stdout) == ["hf_decentral_startup"] and not ended.stderr


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_stock_script_resumes_and_a_hidden_training_is_refused(tmp_path):
    (tmp_path / "training.py").write_text(TRAINING)
    (tmp_path / "train.py").write_text("from training import main; main()")
    (tmp_path / "hidden.py").write_text(HIDDEN)
    launch(tmp_path, PYTHON, "train.py", "2")

    refused = launch(tmp_path, sys.executable, "hidden.py", "3", HF_DECENTRAL_RESUME="out/checkpoint-2")
    assert "without having loaded out/checkpoint-2" in refused.stdout, refused.stderr
    assert "put `-m hf_decentral.run`" in refused.stdout.lower() and "step 1" not in refused.stdout

    resumed = launch(tmp_path, PYTHON, "train.py", "3", HF_DECENTRAL_RESUME="out/checkpoint-2")
    assert "step 3" in resumed.stdout and "step 1" not in resumed.stdout, resumed.stderr


@pytest.mark.processes
def test_each_node_says_how_to_resume_after_ctrl_c(tmp_path):
    (tmp_path / "train.py").write_text(f"{TRAINING}\nmain()")
    port = find_free_port()
    nodes = [
        subprocess.Popen(
            [PYTHON, "-m", "torch.distributed.run", "--nnodes=2", f"--node-rank={node}",
             "--master-addr=127.0.0.1", f"--master-port={port}", "train.py", "100000"],
            cwd=tmp_path, env=environment(DECENTRAL_TOPOLOGY="ring"), text=True,
            stdout=subprocess.DEVNULL, stderr=subprocess.PIPE,
        )
        for node in range(2)
    ]  # fmt: skip
    outputs = [node.communicate(timeout=150)[1] for node in nodes]
    (checkpoint,) = (tmp_path / "out").glob("checkpoint-*")
    for output in outputs:
        worker_lines, launcher_report = output.split("FAILED")
        for text in (worker_lines, launcher_report):
            assert f"Stopped by SIGINT on worker 0, and saved out/{checkpoint.name}." in text, output
            assert f"with HF_DECENTRAL_RESUME=out/{checkpoint.name} before it" in text


LOOP = """
import accelerate, hf_decentral, torch

accelerator = accelerate.Accelerator(cpu=True)
hf_decentral.DecentralizedPlugin().attach(accelerator)
model = accelerator.prepare(torch.nn.Linear(1, 1))
accelerator.backward(model(torch.ones(1)).sum())
print("trained")
accelerator.save_state("elsewhere/last")
"""


@pytest.mark.processes
def test_a_loop_that_ignores_its_checkpoint_is_refused_before_step_1_wherever_it_saves(tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    variables = {"HF_DECENTRAL_RESUME": "auto", "XDG_CACHE_HOME": str(tmp_path / "cache")}
    first, second = (launch(tmp_path, PYTHON, "loop.py", **variables) for _ in range(2))
    assert "trained" in first.stdout and not first.returncode, first.stderr
    assert "trained" not in second.stdout and "elsewhere/last" in second.stderr, second.stderr
