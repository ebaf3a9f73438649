"""A sharded job that a release began ends where that release ended it."""

import shutil
from pathlib import Path

import pytest
import torch

from tests.fixtures import write_nodes, write_zero
from tests.plugin.deepspeed.runs import assert_close

pytestmark = pytest.mark.processes
WRITERS = {"zero": write_zero, "sharded": write_nodes}
ARCHIVES = sorted(
    path for name in WRITERS for path in Path(__file__).parents[1].glob(f"fixtures/released_*/{name}.zip")
)


@pytest.mark.ci_cells("released_0.5.0/sharded", "released_0.6.0/zero")
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_flat_shards_resume_and_end_at_the_released_weights(archive, tmp_path):
    shutil.unpack_archive(archive, tmp_path)
    results = WRITERS[archive.stem].run_jobs(tmp_path, resumes=True)
    for name in WRITERS[archive.stem].JOBS:
        for first_step, weights in results[name]:
            assert first_step == 3
            assert_close(weights, torch.load(tmp_path / f"{name}.pt"), 1e-5)
