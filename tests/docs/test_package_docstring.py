"""The examples in the package's docstring work as written."""

import os
import re
import textwrap

import pytest
import torch
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

import hf_decentral
from tests.plugin.loops import accelerator
from tests.processes import run
from tests.sources import ROOT

BLOCKS = [
    textwrap.dedent(block).strip() for block in re.findall(r"::\n((?:\n|    .*\n)+)", hf_decentral.__doc__)
]
PYTHON = [block for block in BLOCKS if block.startswith("from ")]


def run_examples(rank, folder):
    """Run each example with the names that it leaves to the reader, and return its optimizer's horizon."""
    accelerator()  # sets the variables that a launcher would
    tokens = (torch.arange(32)[:, None] + torch.arange(8)) % 32
    dataset = [{"input_ids": row, "labels": row} for row in tokens]
    config = GPT2Config(vocab_size=32, n_positions=8, n_embd=32, n_layer=1, n_head=2)
    horizons = []
    for number, code in enumerate(PYTHON):
        os.chdir(folder / str(number))
        names = {"model": GPT2LMHeadModel(config), "dataset": dataset, "loader": DataLoader(dataset, 4)}
        exec(code, names)
        optimizer = names["trainer"].optimizer if "trainer" in names else names["optimizer"]
        horizons.append(optimizer.param_groups[0]["horizon"])
    return horizons


@pytest.mark.processes
def test_the_python_saves_models_trained_with_the_rule_for_short_runs(tmp_path):
    for name in ("0", "1"):
        (tmp_path / name).mkdir()
    assert run(2, run_examples, tmp_path) == [["short", "short"]] * 2
    assert len(list(tmp_path.glob("*/out/model/model.safetensors"))) == 2


def test_the_commands_name_a_config_file_that_exists_and_the_readmes_comparison():
    launch, _, reproduce = [block for block in BLOCKS if block not in PYTHON]
    assert (ROOT / re.search(r"--config_file (\S+)", launch)[1]).is_file()
    assert reproduce in (ROOT / "README.md").read_text(encoding="utf-8")
