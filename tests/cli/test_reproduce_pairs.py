"""``hf-decentral reproduce`` with one file of sentence pairs, and with flags that belong to a script."""

import os
import re
import shlex
from pathlib import Path

import pytest
from transformers import T5Config
from typer.testing import CliRunner

from hf_decentral.cli.app import build_app
from hf_decentral.errors import DataError
from tests.cli.reproduce_command import commands, in_empty_folder, reproduce  # noqa: F401


def write_pairs(header="English,French", count=40):
    rows = "".join(f"Open the file {k}.,Ouvrez le fichier {k}.\n" for k in range(count))
    Path("pairs.csv").write_text(f"{header}\n{rows}")


def test_one_file_replaces_the_dataset_of_the_recipe():
    write_pairs()
    arguments = "translation --size quick --data pairs.csv"
    output = reproduce(f"--dry-run {arguments}")
    assert "# Translating English to French." in output
    assert all("the model" in line for line in output.splitlines() if "would fail" in line)  # it is offline
    assert ["--hold_out=True" in command for command in commands(arguments)] == [True] * 3


@pytest.mark.parametrize(("header", "is_noted"), [("English,French", False), ("English,Spanish", True)])
def test_a_model_without_a_prefix_for_the_languages_is_noted(header, is_noted):
    write_pairs(header)
    T5Config(task_specific_params={"translation_en_to_fr": {"prefix": "to French: "}}).save_pretrained("t5")
    output = reproduce("--dry-run translation --size quick --data pairs.csv --model t5")
    assert ("# t5 has no prefix for English to" in output) == is_noted


def test_nothing_is_held_out_beside_a_validation_file():
    write_pairs()
    assert "hold_out" not in reproduce(
        "--dry-run translation --data pairs.csv -- --validation_file pairs.csv"
    )


@pytest.mark.parametrize(
    ("header", "count", "message"),
    [("en,fr,es", 40, "--target_column fr"), ("a,b", 40, "columns are 'a'"), ("en,fr", 3, "is 3")],
)
def test_unusable_pairs_are_refused_before_any_work(header, count, message):
    write_pairs(header, count)
    assert message in reproduce("--dry-run translation --size quick --data pairs.csv")
    with pytest.raises(DataError, match=message):
        reproduce("translation --size quick --data pairs.csv")
    assert os.listdir() == ["pairs.csv"]


def test_a_table_without_a_header_is_refused_once_and_the_advice_works():
    rows = "".join(f"Go {k}.\tVa {k} !\tCC-BY 2.0 (France)\n" for k in range(40))
    Path("fra.txt").write_text(rows)
    T5Config(task_specific_params={"translation_en_to_fr": {"prefix": "to French: "}}).save_pretrained("t5")
    arguments = "translation --size quick --data fra.txt --model t5"
    with pytest.raises(DataError, match=r"1 \('Go 0.', 'Go 1.'\); 2 .*; 3 \('CC-BY") as caught:
        reproduce(arguments)
    flags = re.search("`(--source_column.*?)`", str(caught.value))[1]
    output = reproduce(f"--dry-run {arguments} -- {flags}")
    assert "# Translating English to French (column '1' to column '2')." in output
    assert "would fail" not in output


@pytest.mark.exhaustive
@pytest.mark.processes
def test_one_file_is_trained_and_scored_on_its_own_test_pairs():
    write_pairs()
    output = reproduce(
        "translation --data pairs.csv --workers 2 --steps 2 --variants aer --output-dir out -- "
        "--max_tokens 100 --max_target_length 8"
    )
    assert "English to French, scored on test pairs" in output
    assert "32 training, 4 validation, 4 test pairs" in Path("out/aer/log.txt").read_text()
    assert Path("out/aer/references.txt").read_text().count("Ouvrez le fichier") == 4


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("--topology ring", "Use --variants"),
        ("--averaging=int8", "Use --variants"),
        ("--max_steps 5", "Use --steps"),
        ("--train_file a.csv", "Use --data"),
        ("--lr 1", "--lr. A flag of the training script goes at the end, after `--`, as in: -- --lr VALUE"),
        ("--sise quick", "Did you mean --size?"),
    ],
)
def test_a_flag_of_a_script_gets_advice(flags, advice):
    result = CliRunner().invoke(build_app("reproduce"), ["reproduce", "gpt2", *shlex.split(flags)])
    assert result.exit_code == 2
    assert advice in " ".join(result.output.replace("│", " ").split())
