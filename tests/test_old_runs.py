"""A run that a release began ends where that release ended it; see fixtures/write_runs.py."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch

from tests.fixtures.write_runs import run_script
from tests.processes import run

STEPS_AFTER_RESUME = {
    "accumadam_gossip": [[7, 8, 9, 10, 11]],
    "second_call": [[1, 2, 3, 4, 5, 6], [3, 4]],
    "same_batch": [[6, 7, 8, 9, 10]],
}
ARCHIVES = sorted(
    path for path in Path(__file__).parent.glob("fixtures/released_*/*") if path.stem in STEPS_AFTER_RESUME
)


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_auto_resumes_at_the_saved_call_and_step_and_ends_at_the_released_weights(archive, tmp_path):
    name = archive.stem
    shutil.unpack_archive(archive, tmp_path)
    for taken, weights in run(2, run_script, name, str(tmp_path), True):
        assert taken == STEPS_AFTER_RESUME[name]
        # Processors round differently. Another horizon or kind of decay moves weights by more than 1e-3.
        torch.testing.assert_close(weights, torch.load(tmp_path / "expected.pt"), rtol=0, atol=1e-5)
