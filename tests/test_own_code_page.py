"""The examples of docs/own_code.md and docs/sharded_workers.md run as they stand there."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import transformers

from tests import warm

ROOT = Path(__file__).resolve().parent.parent
PAGE = (ROOT / "docs" / "own_code.md").read_text(encoding="utf-8")
PYTHON = re.findall(r"```python\n(.*?)```", PAGE, flags=re.S)
CLEAN = {
    name: value for name, value in os.environ.items() if not name.startswith(("DECENTRAL_", "ACCELERATE_"))
}


def run(words: list[str], folder: Path) -> str:
    results = subprocess.run(
        words,
        cwd=folder,
        env={**CLEAN, "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "HF_HOME": warm.HF_HOME},
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert results.returncode == 0, results.stdout + results.stderr
    return results.stdout


def test_there_are_three_snippets():
    assert len(PYTHON) == 3


def test_the_imports_for_the_trainer():
    values: dict[str, type] = {}
    exec(PYTHON[0], values)
    assert issubclass(values["Trainer"], transformers.Trainer)
    assert issubclass(values["TrainingArguments"], transformers.TrainingArguments)


def test_the_plugin_snippet_under_the_launcher_and_alone(tmp_path: Path):
    (tmp_path / "train.py").write_text(PYTHON[1])
    config = str(ROOT / "accelerate_configs" / "cpu_one_host.yaml")
    launched = run(
        [warm.PYTHON, "-m", "accelerate.commands.launch", "--config_file", config, "train.py"], tmp_path
    )
    alone = run([warm.PYTHON, "train.py"], tmp_path)
    for output in (launched, alone):
        assert output.count("loss of the average:") == 1
        assert float(output.split("average:")[1].split()[0]) < 0.03  # the targets' variance is 8


def test_the_snippet_without_accelerate(tmp_path: Path):
    (tmp_path / "train.py").write_text(PYTHON[2])
    torchrun = [warm.PYTHON, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=3"]
    results = run([*torchrun, "train.py"], tmp_path)
    assert abs(float(results.split("bias of the average:")[1])) < 1.0


def test_the_page_about_sharded_workers(tmp_path: Path):
    page = (ROOT / "docs" / "sharded_workers.md").read_text(encoding="utf-8")
    arguments, script = re.findall(r"```python\n(.*?)```", page, flags=re.S)
    (tmp_path / "train.py").write_text(script)
    torchrun = [warm.PYTHON, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=4"]
    assert -20 < float(run([*torchrun, "train.py"], tmp_path).split("says")[1]) < 20
    (tmp_path / "arguments.py").write_text(f"{arguments}\nprint(arguments.averaging)")
    assert run([warm.PYTHON, "arguments.py"], tmp_path).split()[-1] == "int4"
