"""Finding and deleting numbered checkpoints, in each layout."""

import json

import pytest

from hf_decentral.job.checkpoint.directory import (
    ACCELERATE_PREFIX,
    RUN_FOLDER_PREFIX,
    TRAINER_PREFIX,
    CheckpointDir,
)
from hf_decentral.job.checkpoint.folder import JIT_MARKER, MANIFEST


def write(directory, number, name=MANIFEST, **content):
    path = directory.get_checkpoint_path(number)
    path.mkdir(parents=True, exist_ok=True)
    (path / name).write_text(json.dumps({"token": "a", **content}))
    return path


@pytest.mark.parametrize(
    ("prefix", "digits", "name"),
    [
        (TRAINER_PREFIX, 1, "checkpoint-10"),
        (ACCELERATE_PREFIX, 1, "checkpoints/checkpoint_10"),
        (RUN_FOLDER_PREFIX, 8, "checkpoints/step_00000010"),
    ],
)
def test_lists_numbered_folders_in_numeric_order(tmp_path, prefix, digits, name):
    root = tmp_path / "run [1]"
    directory = CheckpointDir(root, prefix)
    assert (
        directory.list_all_checkpoints() == {}
        and directory.find_latest() is None
        and directory.list_host_directories() == []
    )
    (root / name).mkdir(parents=True)
    nine = write(directory, 9)
    (root / f"{prefix}best").mkdir()
    (root / f"{prefix}11").write_text("a file")
    assert list(directory.list_all_checkpoints().items()) == [(9, nine), (10, root / name)]
    assert directory.get_checkpoint_path(10, digits) == root / name
    assert directory.list_complete_checkpoints() == {9: nine}


def test_latest_skips_interrupted_saves(tmp_path):
    directory = CheckpointDir(tmp_path, TRAINER_PREFIX)
    write(directory, 1)
    stock = write(directory, 2, "trainer_state.json")
    for number, leftover in enumerate((JIT_MARKER, "0" * 32, "decentral_worker_0.pt"), 3):
        (write(directory, number, "trainer_state.json") / leftover).touch()
    (write(directory, 6, "trainer_state.json") / "trainer_state.json").write_text('{"torn')
    assert directory.find_latest() == stock


def test_latest_on_all_ranks_comes_from_one_save(tmp_path):
    own, other = (CheckpointDir(tmp_path / host, TRAINER_PREFIX) for host in "ab")

    def find():
        sent = []
        other.find_latest_on_all_ranks(lambda value: sent.append(value) or [value])
        return own.find_latest_on_all_ranks(lambda value: [value, *sent])

    for number in (1, 2, 3, 4):
        write(own, number)
    assert find() is None
    for number in (1, 2, 5):
        write(other, number)
    write(other, 3, token="another save")
    assert find() == own.get_checkpoint_path(2)


def test_slots_are_searched_only_on_request_and_the_caller_wins_a_tie(tmp_path):
    directory = CheckpointDir(tmp_path, RUN_FOLDER_PREFIX)
    slot = directory.get_host_directory(1)
    outside, inside = write(directory, 4), write(slot, 4)
    assert inside == tmp_path / "slot-1/checkpoints/step_4"
    assert (
        directory.find_latest(*directory.list_host_directories()) == outside
        and slot.find_latest(directory) == inside
    )
    newer = write(directory.get_host_directory(0), 10)
    assert (
        directory.find_latest(*directory.list_host_directories()) == newer
        and directory.find_latest() == outside
    )


@pytest.mark.parametrize(
    ("limit", "left"), [(None, [1, 2, 3, 4, 5, 6]), (5, [1, 3, 4, 5, 6]), (1, [1, 3, 4, 6])]
)
def test_rotation_keeps_the_best_and_the_latest_usable_ones(tmp_path, limit, left):
    directory = CheckpointDir(tmp_path, ACCELERATE_PREFIX)
    for number, content in enumerate(({}, {}, {}, {"replicas": {}}, {"finite": False}, {"finite": False}), 1):
        write(directory, number, **content)
    directory.rotate_checkpoints(limit, best=directory.get_checkpoint_path(1))
    assert list(directory.list_all_checkpoints()) == left


@pytest.mark.parametrize(("limit", "left"), [(1, []), (3, [9, 10]), (9, [8, 9, 10])])
def test_make_room_leaves_space_for_one_more(tmp_path, limit, left):
    directory = CheckpointDir(tmp_path, ACCELERATE_PREFIX)
    for number in (8, 9, 10):
        write(directory, number)
    directory.delete_oldest_to_make_room(limit)
    assert list(directory.list_all_checkpoints()) == left
