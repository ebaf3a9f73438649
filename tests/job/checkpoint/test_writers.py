"""One rank per disk writes a checkpoint, and recovers it after a kill. Threads stand in for the ranks."""

import os
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.folder import read_manifest


def run_ranks(function):
    values, barrier = [None] * 4, Barrier(4, timeout=60)

    def run(rank):
        def gather(value):
            values[rank] = value
            barrier.wait()
            gathered = list(values)
            barrier.wait()
            return gathered

        return function(rank, gather)

    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(run, range(4)))


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize(
    ("targets", "writers"),
    [
        (["a/save"] * 4, [0]),
        (["a/save", "b/save", "a/save", "b/save"], [0, 1]),
        (["a/one", "a/one", "a/two", "b/two"], [0, 2, 3]),
    ],
)
def test_the_first_rank_of_each_target_commits_the_files_of_all(tmp_path, targets, writers, in_place):
    def save(rank, gather):
        saving = CheckpointWriter(tmp_path / targets[rank], rank, gather, in_place)
        saving.elect_writers_and_create_folder()
        saving.run_on_all_ranks((saving.path / str(rank)).touch)
        saving.commit({})
        return saving.is_writer, saving.disks

    assert run_ranks(save) == [(rank in writers, len(writers)) for rank in range(4)]
    for target in targets:
        ranks = [str(rank) for rank in range(4) if targets[rank] == target]
        assert list(read_manifest(tmp_path / target)["files"]) == ranks
        assert not any(name.startswith(".") for name in os.listdir((tmp_path / target).parent))


@pytest.mark.parametrize(("committed", "kept"), [((), "first"), ((0,), "first"), ((0, 2), "second")])
def test_a_killed_rewrite_is_kept_only_if_every_disk_committed_it(tmp_path, committed, kept):
    def rewrite_and_recover(rank, gather):
        directory = CheckpointDir(tmp_path / f"disk{rank // 2}", TRAINER_PREFIX)
        for text in ("first", "second"):
            saving = CheckpointWriter(directory.get_checkpoint_path(3), rank, gather, in_place=True)
            saving.elect_writers_and_create_folder()
            (saving.path / str(rank)).write_text(text)
            gather(None)
            if text == "first":
                saving.commit({})
            elif rank in committed:
                saving._write_manifest_and_rename({})
        gather(None)
        found = directory.find_latest()
        directory.restore_backups(rank, gather)
        latest = directory.find_latest_on_all_ranks(gather)
        return found == latest, (latest / str(rank)).read_text(), os.listdir(directory.root)

    assert run_ranks(rewrite_and_recover) == [(True, kept, ["checkpoint-3"])] * 4
