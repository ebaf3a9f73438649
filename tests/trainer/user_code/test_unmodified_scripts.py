"""``python -m hf_decentral.run``: unmodified scripts that know of transformers only."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
from transformers import GPT2LMHeadModel

from hf_decentral.errors import LaunchError
from hf_decentral.script_patches import run_module
from tests.scripts.launches import accelerate, environment, write_cpu_config
from tests.warm import PYTHON

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]
EXAMPLES = Path(__file__).parents[1] / "examples"
SHORT = [
    "--max_steps=4",
    "--per_device_train_batch_size=2",
    "--report_to=none",
    "--logging_steps=2",
    "--save_steps=2",
]


def told(launcher: list[str], script: str, *arguments: str, code: int = 0) -> list[str]:
    """The lines that the script printed itself, one for each worker."""
    words = [*launcher, "-m", "hf_decentral.run", script, *arguments]
    ended = subprocess.run(words, capture_output=True, text=True, timeout=280, env=environment())
    assert ended.returncode == code, ended.stdout + ended.stderr
    return re.findall(r"^(?:Decentralized\w*Trainer|\w+Error) .*", ended.stdout + ended.stderr, re.MULTILINE)


def test_a_causal_language_model_gossips_and_resumes(tmp_path: Path) -> None:
    script, launcher = str(EXAMPLES / "causal_lm.py"), accelerate("decentralized_aer.yaml", 2)
    arguments = [
        *SHORT,
        "--do_train",
        "--do_eval",
        f"--output_dir={tmp_path}",
        "--optim=accumadam",
        "--topology=ring",
    ]
    lines = told(launcher, script, *arguments)
    assert len(lines) == 2 and len(set(lines)) == 1  # every worker ends with the consensus
    assert lines[0].startswith("DecentralizedTrainer True DistributedDataParallel")
    assert (tmp_path / "checkpoint-4" / "decentral_worker_1.pt").is_file()
    assert {"eval_results.json", "train_results.json", "trainer_state.json"} <= {
        p.name for p in tmp_path.iterdir()
    }
    GPT2LMHeadModel.from_pretrained(tmp_path)
    again = told(launcher, script, *arguments, "--max_steps=6")  # it finds its last checkpoint by itself
    assert len(set(again)) == 1 and again != lines


def test_a_stock_optimizer_without_a_topology_stays_stock(tmp_path: Path) -> None:
    launcher = [PYTHON, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    script = str(EXAMPLES / "causal_lm.py")
    lines = told(launcher, script, *SHORT, "--do_train", f"--output_dir={tmp_path}", "--optim=adamw_torch")
    assert lines[0].startswith("DecentralizedTrainer True DistributedDataParallel")
    assert not list(tmp_path.glob("*/decentral*"))


def test_a_translation_script_generates_with_the_consensus(tmp_path: Path) -> None:
    script, launcher = str(EXAMPLES / "translation.py"), accelerate("decentralized_aer.yaml", 2)
    arguments = [*SHORT, f"--output_dir={tmp_path}", "--optim=dadamw", "--predict_with_generate"]
    lines = told(launcher, script, *arguments)
    assert len(set(lines)) == 1 and lines[0].startswith("DecentralizedSeq2SeqTrainer rows 7 5 sum ")


def test_what_cannot_be_run_gives_a_short_error(tmp_path: Path) -> None:
    (line,) = told([PYTHON], "nowhere.py", code=1)
    assert line.startswith("LaunchError (worker 0): There is no file 'nowhere.py'")
    script = str(EXAMPLES / "causal_lm.py")
    (line,) = told([PYTHON], script, f"--output_dir={tmp_path}", "--optim=acumadam", code=1)
    assert line.startswith("SettingsError (worker 0): Unknown optimizer --optim 'acumadam'")


HARD_CODED = """
import torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

args = TrainingArguments("out", max_steps=2, optim="adamw_torch", save_strategy="no", disable_tqdm=True)
trainer = Trainer(Model(2, 1), args, train_dataset=[{"x": [1.0, 2.0]}] * 32)
trainer.train()
optimizer = trainer.optimizer.optimizer
names = type(trainer).__name__, type(optimizer).__name__, trainer.plugin.topology
print(f"\\n{' '.join(names)} {optimizer.defaults['accum']}\\n", end="")
"""


@pytest.mark.parametrize(
    "words", ["train.py --optim accumadam --accum=3", "--optim accumadam --accum=3 train.py"]
)
def test_optim_reaches_a_script_that_parses_no_flags(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(HARD_CODED)
    lines = told(accelerate(write_cpu_config(tmp_path)), *words.split())
    assert lines == ["DecentralizedTrainer TrainerAccumAdam aer 3"] * 2


OWN_METHOD = """
from dataclasses import dataclass
from transformers import HfArgumentParser, TrainingArguments
from trl import SFTConfig

@dataclass
class Options:
    method: str = "lora"

@dataclass
class Config(SFTConfig):
    method: str = "lora"

options, args = HfArgumentParser((Options, TrainingArguments)).parse_args_into_dataclasses()
(config,) = HfArgumentParser(Config).parse_args_into_dataclasses()
stock = TrainingArguments(use_cpu=True, optim="adamw_torch", method="off")
print(options.method, config.method, args.optim, config.optim, stock.optim.value)
"""


def test_a_script_keeps_its_own_method_beside_ours(tmp_path):
    (tmp_path / "train.py").write_text(OWN_METHOD)
    words = [PYTHON, "-m", "hf_decentral.run", "train.py", "--method", "off", "--use_cpu", "--bf16=false"]
    variables = environment(DECENTRAL_METHOD="gossip")
    ended = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=200, env=variables)
    assert ended.stdout.split() == ["off", "off", "accumadam", "accumadam", "adamw_torch"], ended.stderr


def test_help() -> None:
    words = [PYTHON, "-m", "hf_decentral.run", "--help"]
    shown = subprocess.run(words, capture_output=True, text=True, timeout=100, env=environment()).stdout
    assert "SCRIPT" in shown and "accelerate launch" in shown


def surroundings(python: str, *words: str, code: int) -> dict[str, Any]:
    """What a script says of itself: its arguments, its file, where it imports from, what Trainers it got."""
    ended = subprocess.run([python, *words], capture_output=True, text=True, timeout=100, env=environment())
    assert ended.returncode == code, ended.stderr
    assert code == 1 or "Traceback" not in ended.stderr
    content: dict[str, Any] = json.loads(ended.stdout)
    return content


@pytest.mark.parametrize(
    ("named", "code"),
    [
        (["examples/surroundings.py", "-m", "--help"], 3),
        (["-m", "tests.trainer.examples.surroundings", "--interrupt"], 130),
    ],
    ids=["script", "module"],
)
def test_a_script_finds_what_python_gives_it_and_our_trainers(
    monkeypatch: pytest.MonkeyPatch, named: list[str], code: int
) -> None:
    root = EXAMPLES.parents[2]
    monkeypatch.setenv("PYTHONPATH", str(root), prepend=os.pathsep)
    monkeypatch.chdir(root if named[0] == "-m" else EXAMPLES.parent)
    ours = surroundings(PYTHON, "-m", "hf_decentral.run", *named, code=code)
    # without the last word: what python itself makes of an interrupt is a signal
    theirs = surroundings(PYTHON, *named[:-1], code=3)
    assert [f"Decentralized{name}" for name in theirs.pop("names")] == ours.pop("names")
    assert ours["argv"].pop() == named[-1]
    assert ours == theirs


def test_a_module_that_is_not_there() -> None:
    for name in ("nowhere.train", "hf_decentral.nowhere"):
        with pytest.raises(LaunchError, match=f"no module '{name}'"):
            run_module(name, [])
