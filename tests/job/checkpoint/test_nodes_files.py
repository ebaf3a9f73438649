"""The state that the processes of a DDP node share in a checkpoint."""

import shutil
from pathlib import Path

import torch

from hf_decentral.job.checkpoint.folder import MANIFEST, WORKER
from hf_decentral.job.checkpoint.nodes import add_common_state
from hf_decentral.job.checkpoint.shards import MOMENTS_ARE_LOST, read_state


def test_a_nodes_second_process_reports_that_it_could_not_read_the_moments(tmp_path):
    shutil.unpack_archive(Path(__file__).parents[2] / "fixtures/released_0.7.0/nodes_plain.zip", tmp_path)
    folder = min(tmp_path.rglob(MANIFEST)).parent

    def read():
        return add_common_state(read_state(folder / WORKER.format(1)), folder, torch.device("cpu"))

    assert read()["optimizers"][0]["state"] and MOMENTS_ARE_LOST not in read()
    (folder / "optimizer.pt").unlink()
    assert read()[MOMENTS_ARE_LOST]
