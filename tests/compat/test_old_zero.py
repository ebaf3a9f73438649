"""A sharded job that a release began ends where that release ended it."""

import shutil
from pathlib import Path

import pytest
import torch

from tests.compat.floor import end_streams_as, use_floor_of
from tests.features.sharded.deepspeed.runs import assert_close, run_on_nodes
from tests.fixtures import write_nodes, write_zero

pytestmark = pytest.mark.processes
WRITERS = {"zero": write_zero, "sharded": write_nodes}
ARCHIVES = sorted(
    path for name in WRITERS for path in Path(__file__).parents[1].glob(f"fixtures/released_*/{name}.zip")
)


def resume_zero_job(folder, release, name):
    with use_floor_of(release), end_streams_as(release):
        return write_zero.run_job(folder, name, resumes=True)


def resume_node_job(folder, release, name):
    with end_streams_as(release):
        return write_nodes.run_job(folder, name, resumes=True)


@pytest.mark.ci_cells("released_0.5.0/sharded", "released_0.6.0/zero")
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_flat_shards_resume_and_end_at_the_released_weights(archive, tmp_path):
    shutil.unpack_archive(archive, tmp_path)
    resume = resume_zero_job if archive.stem == "zero" else resume_node_job
    release = archive.parent.name
    cases = {name: (resume, {"release": release, "name": name}) for name in WRITERS[archive.stem].JOBS}
    results = run_on_nodes(2, tmp_path, cases)
    for name in WRITERS[archive.stem].JOBS:
        for first_step, weights in results[name]:
            assert first_step == 3
            assert_close(weights, torch.load(tmp_path / f"{name}.pt"), 1e-5)
