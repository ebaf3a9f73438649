"""The README's commands and Python work as written."""

from __future__ import annotations

import json
import os
import re
import runpy
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import GPT2Config, GPT2LMHeadModel

from tests import warm
from tests.manual import find_example, make_anchor, read_blocks, read_page
from tests.plugin.loops import accelerator
from tests.processes import run
from tests.scripts.launches import environment

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
COMMANDS = [
    shlex.split(line, comments=True)
    for page in (ROOT / "README.md", "start/quickstart.md")  # the second has the baseline
    for block in read_blocks(page, "bash")
    for line in block.replace("\\\n", " ").splitlines()
    if not line.startswith("#")
]
TOKENS = (torch.arange(32)[:, None] + torch.arange(8)) % 32


def measure_accuracy(model):
    """Return the share of digits that a model gets right when it reverses numbers that it has not seen."""
    example = runpy.run_path(str(ROOT / "scripts/examples/train.py"))
    tokens = torch.stack([row["input_ids"] for row in example["make_rows"](128, seed=2)])
    digits = example["DIGITS"]
    predictions = model.eval()(tokens).logits[:, digits:-1].argmax(-1)
    return (predictions == tokens[:, -digits:]).float().mean().item()


@pytest.mark.processes
@pytest.mark.parametrize(
    ("folder", "python", "synchronization"),
    [
        pytest.param("runs/gossip", warm.PYTHON, "gossip on aer", marks=pytest.mark.quick),
        ("runs/baseline", warm.PYTHON, "plain All-Reduce"),
        ("runs/accumadam", sys.executable, "gossip on aer"),  # the real Python, with the installed hook
    ],
    ids=["gossip", "baseline", "accumadam"],
)
def test_the_launch_files_train_the_example(tmp_path, folder, python, synchronization):
    [words] = {
        tuple(words) for words in COMMANDS if words[:2] == ["accelerate", "launch"] and folder in words
    }
    steps = 150  # the example's own, which the launch with the real Python keeps
    if python == warm.PYTHON:
        steps, words = 100, [*words, "--max_steps=100"]
    for name in ("scripts", "accelerate_configs"):
        (tmp_path / name).symlink_to(ROOT / name)
    launcher = [python, "-m", "accelerate.commands.launch", "--num_processes=2"]  # two are quicker than four
    ended = subprocess.run(
        [*launcher, *words[2:]], cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=240
    )
    assert ended.returncode == 0, ended.stderr
    assert "2 workers on 1 machine" in ended.stderr and synchronization in ended.stderr
    assert float(re.search(r"Validation loss ([\d.]+)", ended.stdout)[1]) < 1.5  # guessing gives 2.3
    saved = GPT2LMHeadModel.from_pretrained(tmp_path / folder)
    assert measure_accuracy(GPT2LMHeadModel(saved.config)) < 0.2  # guessing gives 0.1
    assert measure_accuracy(saved) > 0.9
    last = tmp_path / folder / f"checkpoint-{steps}"
    groups = torch.load(last / "optimizer.pt")["param_groups"]
    assert ("accum" in groups[0]) == ("accumadam" in words)
    if "gossip" in synchronization:
        promised = "Optimizer: accumadam" if "accumadam" in words else "workers on 1 machine gossip on aer"
        assert promised in README and promised in ended.stderr
        assert json.loads((last / "decentral.json").read_text())["topology"] == "aer"


def build_model():
    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 32, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))


def measure_loss(model):
    with torch.no_grad():
        return model.eval()(TOKENS, labels=TOKENS).loss.item()


def apply_diff(sign):
    """Return the README's loop before (``-``) or after (``+``) its change."""
    [diff] = read_blocks(ROOT / "README.md", "diff")
    return "".join(f"{line[2:]}\n" for line in diff.splitlines() if line[:1] in ("", " ", sign))


EXAMPLES = {
    "stock loop": apply_diff("-"),
    "plugin": apply_diff("+"),
    "trainer": find_example(ROOT / "README.md", "DecentralizedTrainer"),
}


def run_example(rank, folder, code):
    """Run the code with only the two names that the README leaves to the reader.

    Returns:
        Whether its optimizer is AccumAdam.
    """
    os.chdir(folder)
    accelerator()  # sets the variables that a launcher would
    names = {"model": build_model(), "dataset": [{"input_ids": row, "labels": row} for row in TOKENS]}
    exec(code, names)
    optimizer = names["trainer"].optimizer if "trainer" in names else names["optimizer"]
    return "accum" in optimizer.param_groups[0]


@pytest.mark.processes
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("name", EXAMPLES)
def test_the_python_saves_a_trained_model(tmp_path, name, workers):
    uses_accumadam = name != "stock loop"
    assert run(workers, run_example, str(tmp_path), EXAMPLES[name]) == [uses_accumadam] * workers
    model = build_model()
    before = measure_loss(model)
    # Not strict, since the file has only one of the two tied weights.
    loaded = model.load_state_dict(load_file(tmp_path / "out/model/model.safetensors"), strict=False)
    assert len(loaded.missing_keys) <= 1 and not loaded.unexpected_keys
    assert measure_loss(model) < before


def test_every_block_of_python_is_run():
    assert read_blocks(ROOT / "README.md", "python") == [EXAMPLES["trainer"]]


def test_the_first_screen_has_the_demo_the_tests_and_the_main_limit():
    screen = "\n".join(README.splitlines()[:30])
    assert "make demo" in screen and "make test" in screen and "Nothing has run on a GPU" in screen
    assert "hf-decentral compare" in screen


def test_the_first_table_has_the_figures_of_the_guide_to_compare():
    printed = read_blocks("guides/compare.md", "text")[0].split("\n\n")[0].splitlines()[1:]
    expected = [re.split(r"  +", line)[1:4] for line in printed]
    rows = re.search(r"(^\|.*\n)+", README, flags=re.M)[0].splitlines()[2:]
    assert [[cell.strip() or "-" for cell in row.split("|")[2:5]] for row in rows] == expected


@pytest.mark.processes
@pytest.mark.quick
def test_every_make_target_exists():
    targets = [words[1] for words in COMMANDS if words[0] == "make"]
    assert targets
    ended = subprocess.run(["make", "--dry-run", *targets], cwd=ROOT, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr


def test_a_figure_in_a_table_stands_in_the_section_that_its_row_links_to():
    rows = re.findall(r"^\|.*\]\(docs/reference/results\.md#([\w-]+)\)(.*)", README, flags=re.M)
    sections = re.split(r"^##+ ", read_page("reference/results.md"), flags=re.M)
    by_anchor = {make_anchor(section.splitlines()[0]): section for section in sections}
    assert rows
    for anchor, cells in rows:
        assert all(figure in by_anchor[anchor] for figure in re.findall(r"\d[\d.]*\d", cells)), anchor
