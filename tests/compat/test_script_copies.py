"""A user's copies of the last release's training scripts still run."""

import math
import zipfile

import pytest

from tests.scripts import launches
from tests.sources import ROOT
from tests.warm import PYTHON

pytestmark = pytest.mark.processes


def run_copy(script, folder, *arguments):
    [archive] = ROOT.glob("tests/fixtures/released_*/scripts.zip")
    (folder / script).write_text(zipfile.Path(archive, script).read_text())
    output = folder / "run"
    words = [PYTHON, str(folder / script), f"--output_dir={output}", "--max_steps=2", *arguments]
    return launches.summary_of(launches.begin(words, output), output)


def test_a_copy_of_the_pretraining_script_runs(tmp_path):
    summary = run_copy("pretrain_gpt2.py", tmp_path, *launches.SMALL, "--save_every=1")
    assert summary["steps"] == 2 and math.isfinite(summary["val_loss"])


def test_a_copy_of_the_translation_script_runs(tmp_path):
    flags = (
        "--size=tiny --vocabulary_size=600 --max_tokens=300 --max_samples=20 --max_source_length=12 "
        "--max_target_length=12 --report_to=none --save_steps=1 --average_last=2 --generation_num_beams=1"
    )
    summary = run_copy("finetune_translation.py", tmp_path, *flags.split())
    assert 0 <= summary["bleu"] <= 100 and (tmp_path / "run" / "predictions.txt").is_file()
