"""The training scripts finish a release's run folders as it did; see fixtures/write_script_runs.py."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.fixtures.write_script_runs import RUNS, find_final_weights, train

ARCHIVES = sorted(
    path for path in Path(__file__).parents[1].glob("fixtures/released_*/*") if path.stem in RUNS
)


@pytest.mark.processes
@pytest.mark.ci_cells("released_0.7.0-gpt2_gossip", "released_0.8.0-*", "released_0.9.0-gpt2_accumadam")
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_a_resumed_run_ends_with_the_released_results(archive, tmp_path, monkeypatch):
    shutil.unpack_archive(archive, tmp_path)
    monkeypatch.chdir(tmp_path)
    flag = "--resume" if archive.stem.startswith("gpt2") else "--resume_from_checkpoint=true"
    summary = train(archive.stem, flag)

    expected = json.loads(Path("expected/summary.json").read_text())
    for name in ("steps", "tokens", "identity"):
        assert summary[name] == expected[name]
    assert summary["val_loss"] == pytest.approx(expected["val_loss"], abs=1e-4)
    # Processors round differently. Another horizon or kind of decay moves weights by more than 1e-4.
    weights = load_file(find_final_weights())
    torch.testing.assert_close(weights, load_file("expected/model.safetensors"), rtol=0, atol=2e-5)
    for text in Path("expected").glob("references.txt"):
        assert Path("out", text.name).read_text() == text.read_text()
