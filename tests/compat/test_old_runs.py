"""A run that a release began ends where that release ended it; see fixtures/write_runs.py."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from hf_decentral.job.checkpoint.deduplication import list_stream_states
from hf_decentral.job.checkpoint.position import read_position
from hf_decentral.job.checkpoint.shards import read_state
from hf_decentral.job.checkpoint.user_files import list_received_files
from hf_decentral.migrations.tensors import restore_shared_model
from hf_decentral.sync.gossip.clipping import RecentSteps
from tests.compat.floor import end_streams_as, use_floor_of
from tests.fixtures import write_packed
from tests.fixtures.write_moved_stream import train_on_stream
from tests.fixtures.write_runs import count_workers, run_script
from tests.fixtures.write_states import Net
from tests.processes import run
from tests.trainer import runs

pytestmark = pytest.mark.processes

STEPS_AFTER_RESUME = {
    "accumadam_gossip": [[7, 8, 9, 10, 11]],
    "second_call": [[1, 2, 3, 4, 5, 6], [3, 4]],
    "same_batch": [[6, 7, 8, 9, 10]],
    "auto_topology": [[14, 15, 16, 17]],
    "auto_topology_undecided": [[6, 7]],
    "stream": [[8, 9, 10]],
    "stream_factors_adapter": [[8, 9, 10]],
    "stream_2x2": [[8, 9, 10]],
    "stream_bf16": [[8, 9, 10]],
    "auto_stream": [[14, 15, 16, 17]],
    "auto_method": [[14, 15, 16, 17]],
    "nodes_plain": [[8, 9, 10]],
    "nodes_stream": [[8, 9, 10]],
    "nodes_owners": [[12, 13, 14]],
    "warmup": [[7, 8, 9, 10]],
    "no_workers": [[8, 9, 10]],
    "only_model": [[8, 9, 10]],
}
ARCHIVES = sorted(
    path
    for path in Path(__file__).parents[1].glob("fixtures/released_*/*")
    if path.stem in STEPS_AFTER_RESUME
)


def resume(rank, release, name, folder):
    if name == "stream_2x2":  # tests/features/nodes/test_trainer.py migrates it to a worker on each node
        os.environ["DECENTRAL_GOSSIP_BETWEEN"] = "gpus"
    if name == "only_model":  # without an optimizer's state, nothing records the release's clipping
        RecentSteps.is_used = False
    with use_floor_of(release), end_streams_as(release):
        return run_script(rank, name, folder, True)


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_auto_resumes_at_the_saved_call_and_step_and_ends_at_the_released_weights(archive, tmp_path):
    name = archive.stem
    shutil.unpack_archive(archive, tmp_path)
    for taken, weights in run(count_workers(name), resume, archive.parent.name, name, str(tmp_path)):
        assert taken == STEPS_AFTER_RESUME[name]
        # Processors round differently. Another horizon or kind of decay moves weights by more than 1e-3.
        tolerance = 2e-3 if weights.dtype == torch.bfloat16 else 1e-5  # the last bit of the largest weights
        torch.testing.assert_close(weights, torch.load(tmp_path / "expected.pt"), rtol=0, atol=tolerance)


def test_a_shared_model_is_found_in_a_renamed_model_file_and_missed_without_one(tmp_path):
    shutil.unpack_archive(Path(__file__).parents[1] / "fixtures/released_0.8.0/nodes_stream.zip", tmp_path)
    saved = tmp_path / "out/checkpoint-7"
    worker = saved / "decentral_worker_0.pt"
    renamed = (saved / "model.safetensors").rename(saved / "model-00001-of-00001.safetensors")
    assert restore_shared_model(list_stream_states(read_state(worker)), saved, [])
    renamed.unlink()
    assert not restore_shared_model(list_stream_states(read_state(worker)), saved, [])


def test_a_stream_that_sent_to_all_four_machines_resumes_with_owners(tmp_path):
    shutil.unpack_archive(Path(__file__).parents[1] / "fixtures/released_0.4.0/stream_4x1.zip", tmp_path)
    (saved := Net("stream")).load_state_dict(load_file(tmp_path / "out/checkpoint-7/model.safetensors"))
    expected = torch.load(tmp_path / "expected.pt")
    for taken, weights in run(4, resume, "released_0.4.0", "stream_4x1", str(tmp_path)):
        assert taken == [[8, 9, 10]]
        # The last steps quantize otherwise, so the weights only come near the released ones.
        assert torch.dist(weights, expected) < 0.5 * torch.dist(runs.weights(saved), expected)


def test_a_stream_that_has_changed_its_machines_and_batch_resumes_at_its_sample(tmp_path):
    shutil.unpack_archive(Path(__file__).parents[1] / "fixtures/released_0.3.0/moved_stream.zip", tmp_path)
    assert "model.safetensors" in list_received_files(tmp_path / "added/out/checkpoint-2")
    assert read_position(tmp_path / "added/out/checkpoint-3").hosts
    # Two steps of 4 samples and one of 6 have read 14.
    assert run(2, train_on_stream, str(tmp_path), ("first", "added"), 4, 1) == [[14], [15]]


def test_residuals_without_their_blocks_of_zeros_are_loaded(tmp_path):
    shutil.unpack_archive(Path(__file__).parents[1] / "fixtures/released_0.6.0/packed.zip", tmp_path)
    assert isinstance(torch.load(tmp_path / "checkpoint-3/decentral_owed_0.pt")[0]["hidden.weight"], tuple)
    states = run(write_packed.PROCESSES, write_packed.train, str(tmp_path), True)
    for (loaded, _), saved in zip(states, torch.load(tmp_path / "expected.pt"), strict=True):
        assert saved["residuals"][0]["hidden.weight"].count_nonzero() > 100
        torch.testing.assert_close(loaded, saved, rtol=0, atol=0)
