"""Each disk gets one writer of a checkpoint. Threads stand in for the ranks."""

import os
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from hf_decentral.checkpoint.folder import Saving, read_manifest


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
    values, barrier = [None] * 4, Barrier(4, timeout=60)

    def save(rank):
        def gather(value):
            values[rank] = value
            barrier.wait()
            gathered = list(values)
            barrier.wait()
            return gathered

        saving = Saving(tmp_path / targets[rank], rank, gather, in_place)
        saving.open()
        saving.together((saving.path / str(rank)).touch)
        saving.commit({})
        return saving.keeper, saving.disks

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(save, range(4))) == [(rank in writers, len(writers)) for rank in range(4)]
    for target in targets:
        ranks = [str(rank) for rank in range(4) if targets[rank] == target]
        assert list(read_manifest(tmp_path / target)["files"]) == ranks
        assert not any(name.startswith(".") for name in os.listdir((tmp_path / target).parent))
