"""The state that the processes of a DDP node share in a checkpoint."""

import shutil
from pathlib import Path

import torch

from hf_decentral.features.nodes.checkpoints import add_common_state
from hf_decentral.job.checkpoint.deduplication import narrow_stream_storages
from hf_decentral.job.checkpoint.folder import MANIFEST, WORKER
from hf_decentral.job.checkpoint.shards import MOMENTS_ARE_LOST, read_state, write_state
from hf_decentral.sync.gossip.registry import STATE_KEY


def test_a_nodes_second_process_reports_that_it_could_not_read_the_moments(tmp_path):
    shutil.unpack_archive(Path(__file__).parents[2] / "fixtures/released_0.7.0/nodes_plain.zip", tmp_path)
    folder = min(tmp_path.rglob(MANIFEST)).parent

    def read():
        return add_common_state(read_state(folder / WORKER.format(1)), folder, torch.device("cpu"))

    assert read()["optimizers"][0]["state"] and MOMENTS_ARE_LOST not in read()
    (folder / "optimizer.pt").unlink()
    assert read()[MOMENTS_ARE_LOST]


def test_views_of_a_pinned_block_are_saved_without_the_rest_of_it(tmp_path):
    block = torch.arange(100_000.0)
    tensors = {"values": [block[:0].view(0, 4), block[8:16].view(2, 4)], "residuals": {"0": block[16:20]}}
    stream = dict(tensors)
    state = {"optimizers": [{STATE_KEY: {"states": [stream]}}]}
    narrow_stream_storages(state)
    assert stream["values"][1].data_ptr() == block[8:].data_ptr()  # a copy would take host memory
    write_state(state, path := tmp_path / "state.pt")
    assert path.stat().st_size < block.nbytes / 100
    (loaded,) = read_state(path)["optimizers"][0][STATE_KEY]["states"]
    torch.testing.assert_close(loaded, tensors, rtol=0, atol=0)
