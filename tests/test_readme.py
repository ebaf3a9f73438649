"""What the README shows works as it stands there."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import typer

from hf_decentral.cli.app import VERBS, build_app
from hf_decentral.optimizers import algorithms
from tests import warm
from tests.scripts.launches import environment

ROOT = Path(__file__).resolve().parent.parent
README = (ROOT / "README.md").read_text(encoding="utf-8")
COMMANDS = [
    shlex.split(line, comments=True)
    for block in re.findall(r"```bash\n(.*?)```", README, flags=re.S)
    for line in block.splitlines()
]


def test_it_is_short():
    assert len(README.splitlines()) <= 150


@pytest.mark.parametrize(
    ("folder", "python", "synchronization"),
    [
        ("runs/gossip", warm.PYTHON, "gossip on aer"),
        ("runs/baseline", warm.PYTHON, "plain All-Reduce"),
        ("runs/accumadam", sys.executable, "gossip on aer"),  # the real Python, with the installed hook
    ],
    ids=["gossip", "baseline", "accumadam"],
)
def test_the_launch_files_train_the_example(tmp_path, folder, python, synchronization):
    [words] = [words for words in COMMANDS if words[:2] == ["accelerate", "launch"] and folder in words]
    for name in ("scripts", "accelerate_configs"):
        (tmp_path / name).symlink_to(ROOT / name)
    launcher = [python, "-m", "accelerate.commands.launch", "--num_processes=2"]  # two are quicker than four
    ended = subprocess.run(
        [*launcher, *words[2:]], cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=240
    )
    assert ended.returncode == 0, ended.stderr
    assert "2 workers on 1 host" in ended.stderr and synchronization in ended.stderr
    assert float(re.search(r"Validation loss ([\d.]+)", ended.stdout)[1]) < 1.5  # guessing gives 2.3
    last = tmp_path / folder / "checkpoint-150"
    groups = torch.load(last / "optimizer.pt")["param_groups"]
    assert ("accum" in groups[0]) == ("accumadam" in words)
    if "gossip" in synchronization:
        assert json.loads((last / "decentral.json").read_text())["topology"] == "aer"


def test_every_command_it_names_takes_its_flags():
    assert set(re.findall(r"hf-decentral (\w+)", README)) <= set(VERBS)
    app = typer.main.get_command(build_app())
    typed = [words[1:] for words in COMMANDS if words[0] == "hf-decentral"]
    assert {verb for verb, *_ in typed} == {"launch", "reproduce"}
    for verb, *arguments in typed:
        app.commands[verb].make_context(verb, arguments)  # parses without running


@pytest.mark.parametrize("target", ["demo", "test"])
def test_every_make_target_is_there(target):
    assert ["make", target] in COMMANDS
    assert f"\n{target}:" in (ROOT / "Makefile").read_text()


def test_it_counts_the_algorithms():
    assert f"[{len(algorithms.names())} algorithms](docs/algorithms/README.md)" in README
