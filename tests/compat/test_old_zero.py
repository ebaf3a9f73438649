"""A ZeRO job that a release began ends where that release ended it; see fixtures/write_zero.py."""

import shutil
from pathlib import Path

import pytest
import torch

from tests.fixtures.write_zero import JOBS, run_jobs
from tests.plugin.deepspeed.runs import assert_close

pytestmark = pytest.mark.processes
ARCHIVES = sorted(Path(__file__).parents[1].glob("fixtures/released_*/zero.zip"))


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.parent.name)
def test_flat_shards_resume_and_end_at_the_released_weights(archive, tmp_path):
    shutil.unpack_archive(archive, tmp_path)
    results = run_jobs(tmp_path, resumes=True)
    for name in JOBS:
        for first_step, weights in results[name]:
            assert first_step == 3
            assert_close(weights, torch.load(tmp_path / f"{name}.pt"), 1e-5)
