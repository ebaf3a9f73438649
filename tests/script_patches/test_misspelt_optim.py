"""The start-up hook's hint for an ``--optim`` that is nearly our optimizer's name."""

import subprocess
import sys

import pytest

from hf_decentral.hook import restart
from tests.scripts.launches import environment


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("accum_adam", "accumadam"),
        ("Accum-AdamW", "accumadamw"),
        ("acumadam", "accumadam"),
        ("AccumAdam", ""),
        ("adamw_torch", ""),
        ("adam", ""),
        ("dadam", ""),
    ],
)
def test_only_a_misspelt_optimizer_gets_a_hint(given, meant):
    hint = restart.describe_misspelt_optim(["train.py", "--optim", given])
    assert hint.endswith(f"Did you mean {meant}?\n") if meant else not hint


@pytest.mark.processes
def test_the_hint_at_the_optimizers_name_follows_the_parsers_error(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import argparse; argparse.ArgumentParser().parse_args()")
    launched = environment() | {"ACCELERATE_MIXED_PRECISION": "no"}
    words = [sys.executable, script, "--optim", "accum_adam"]
    ended = subprocess.run(words, env=launched, capture_output=True, text=True)
    assert ended.returncode == 2 and ended.stderr.endswith("Did you mean accumadam?\n")
