"""A run that a release began ends where that release ended it; see fixtures/write_runs.py."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch

from tests.fixtures.write_runs import run_script
from tests.processes import run

RELEASE = Path(__file__).parent / "fixtures/released_e906e03"
STEPS_AFTER_RESUME = {
    "accumadam_gossip": [[7, 8, 9, 10, 11]],
    "second_call": [[1, 2, 3, 4, 5, 6], [3, 4]],
}


@pytest.mark.parametrize("name", STEPS_AFTER_RESUME)
def test_auto_resumes_at_the_saved_call_and_step_and_ends_at_the_released_weights(name, tmp_path):
    shutil.unpack_archive(RELEASE / f"{name}.zip", tmp_path)
    for taken, weights in run(2, run_script, name, str(tmp_path), True):
        assert taken == STEPS_AFTER_RESUME[name]
        # Processors round differently. Another horizon or kind of decay moves weights by more than 1e-3.
        torch.testing.assert_close(weights, torch.load(tmp_path / "expected.pt"), rtol=0, atol=1e-5)
