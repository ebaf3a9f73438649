"""The variants that ``reproduce`` shares with ``hf-decentral compare``."""

import json
import shutil
from pathlib import Path

import pytest

from hf_decentral.errors import DecentralizedError
from hf_decentral.tools.experiments.recipe import parse_flag_values
from hf_decentral.tools.experiments.report import load_comparison
from hf_decentral.trainer.arguments import resolve_training_settings
from tests.cli.reproduce_command import commands, in_empty_folder, reproduce  # noqa: F401
from tests.fixtures.write_auto_variant import ARGUMENTS
from tests.scripts.launches import ROOT, SMALL, script


def test_auto_is_the_method_and_the_others_get_the_baselines_hyperparameters():
    settings = script("finetune_translation").Settings
    runs = []
    for command in commands("translation --size paper --variants allreduce,auto,diloco,ddp_powersgd:4"):
        start = next(index for index, word in enumerate(command) if word.startswith("--recipe"))
        runs.append(parse_flag_values(settings, command[start:]))
    _, auto, diloco, powersgd = runs
    assert (resolve_training_settings(auto).method, auto.optim) == ("auto", "adam")
    assert (resolve_training_settings(diloco).averaging, diloco.optim) == ("diloco", "adamw")
    assert (resolve_training_settings(powersgd).topology, powersgd.powersgd_rank) == ("allreduce", 4)
    assert {(run.learning_rate, run.adam_beta1, run.adam_beta2) for run in runs} == {(7e-4, 0.9, 0.98)}


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--size paper --variants ddp_powersgd", "--mixed_precision bf16"),
        ("--variants aer -- --powersgd_rank 4", "only with --topology allreduce"),
        ("--variants allreduce,ad_psgd", "hf-decentral simulate"),
    ],
)
def test_a_method_that_cannot_run_is_named(flags, problem):
    assert problem in reproduce(f"gpt2 --dry-run {flags}").splitlines()[-1]


@pytest.mark.parametrize(("name", "message"), [("dilocco", "mean 'diloco'"), ("powersgd(0)", "rank of 1 to")])
def test_a_misspelt_method_is_refused(name, message):
    with pytest.raises(DecentralizedError, match=message):
        reproduce(f"gpt2 --variants {name}")


def test_in_a_folder_of_an_earlier_release_auto_stays_gossip(tmp_path):
    shutil.unpack_archive(ROOT / "tests/fixtures/released_0.9.0/auto_variant.zip", tmp_path)
    assert load_comparison([Path("out")]).methods[1].label == "AccumAdamW on auto"
    assert commands(ARGUMENTS) == []
    _, added = commands(f"--seeds 2 {ARGUMENTS}")
    assert {"--topology=auto", "--averaging=plain"} <= set(added)
    _, new = commands(ARGUMENTS.replace("--output-dir out", "--output-dir new"))
    assert "--decentral_method=auto" in new and "--topology=auto" not in new
    assert "Gossip (AccumAdamW on auto)" in reproduce(ARGUMENTS)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_auto_diloco_and_powersgd_train():
    variants = "allreduce,auto,diloco,powersgd(1)"
    reproduce(f"gpt2 --workers 2 --steps 17 --variants '{variants}' --output-dir out -- {' '.join(SMALL)}")
    ddp, auto, diloco, powersgd = runs = json.loads(Path("out/report.json").read_text())["runs"]
    assert [run["averaging"] for run in runs] == ["plain", "auto", "diloco", "powersgd(1)"]
    assert (auto["topology"], diloco["topology"]) == ("allreduce", "every(16, complete)")
    assert {run["optim"] for run in runs} == {"adamw"}
    assert powersgd["val_loss"] != pytest.approx(ddp["val_loss"], rel=1e-4)
    # Each matrix is sent as a row and a column, and each vector whole.
    elements = (300 + 16) + 2 * (16 + 16) + (16 + 48) + 2 * (16 + 64) + 240
    assert powersgd["sent_bytes"] == 17 * 4 * elements


def test_a_dry_run_flag_among_the_scripts_flags_is_named():
    with pytest.raises(DecentralizedError, match="ut it before"):
        reproduce("gpt2 --size paper -- --dry-run")
