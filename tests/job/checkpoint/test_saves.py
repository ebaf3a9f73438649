"""Which save a run goes on from, and under which number it writes the next."""

from __future__ import annotations

import os
import shutil
import socket
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.folder import verify_file_checksums
from tests.job.checkpoint.numbered_folders import make_numbered_run
from tests.plugin.loops import Run, same
from tests.processes import run

pytestmark = pytest.mark.processes


def test_a_resumed_run_continues_the_numbering(tmp_path: Path) -> None:
    r = make_numbered_run(tmp_path)
    for _ in range(2):
        r.train(1)
        r.accelerator.save_state()
    r = make_numbered_run(tmp_path)
    r.accelerator.load_state()
    r.train(1)
    assert r.accelerator.save_state().name == "checkpoint_2"
    state = r.state()
    r = make_numbered_run(tmp_path)
    r.accelerator.load_state()
    assert same(state, r.state())
    r.accelerator.load_state(str(tmp_path / "checkpoints" / "checkpoint_0"))
    assert r.accelerator.save_state().name == "checkpoint_3"  # the last one is the newest
    assert (
        make_numbered_run(tmp_path).accelerator.save_state().name == "checkpoint_4"
    )  # a run that began anew


def _stopped_apart(rank: int, folder: str) -> dict[str, Any]:
    """Two hosts without a common disk; the second one has lost what was saved last."""
    host = f"host{rank // 2}"
    socket.gethostname = lambda: host
    mine = Path(folder) / host
    r = make_numbered_run(mine)
    states = []
    for _ in range(3):
        r.train(1)
        states.append(r.state())
        r.accelerator.save_state()
    r.plugin.gather(None)
    if rank == 2:
        shutil.rmtree(mine / "checkpoints" / "checkpoint_2")
    r.plugin.gather(None)
    text = ""
    before = r.state()
    try:
        r.accelerator.load_state(str(mine / "checkpoints" / f"checkpoint_{1 - rank // 2}"))
    except CheckpointError as error:
        text = str(error)
    unchanged = same(before, r.state())
    r.accelerator.load_state()
    second = same(states[1], r.state())
    return {"said": text, "unchanged": unchanged, "second": second, "next": r.accelerator.save_state().name}


def test_hosts_that_stopped_at_different_saves(tmp_path: Path) -> None:
    for r in run(4, _stopped_apart, str(tmp_path)):
        assert "workers 0, 1 found" in r["said"] and "workers 2, 3 found" in r["said"] and r["unchanged"]
        assert r["second"] and r["next"] == "checkpoint_2"
    assert (tmp_path / "host0/_skipped/checkpoint_2/decentral_worker_0.pt").is_file()


def _second_host_fails(rank: int, folder: str, in_place: bool) -> tuple[str, str, list[str]]:
    """Two hosts without a common disk save under one name twice; the second one's manifest fails then."""
    socket.gethostname = lambda: f"host{rank}"
    target = Path(folder) / f"host{rank}" / "checkpoint"
    gather, text = Run("ring").plugin.gather, ""
    for number in range(2):
        saving = CheckpointWriter(target, rank, gather, in_place)
        if rank == number == 1:
            saving._delete_previous_checkpoint = saving._write_manifest_and_rename = _fails  # type: ignore[assignment,method-assign]
        saving.elect_writers_and_create_folder()
        saving.run_on_all_ranks(partial((saving.path / "part").write_text, str(number)))
        try:
            saving.commit({"number": number})
        except CheckpointError as error:
            text = str(error)
    gather(None)
    verify_file_checksums(target, ("part",), is_local_main=True)
    return text, (target / "part").read_text(), os.listdir(target.parent)


@pytest.mark.parametrize("in_place", [True, False])
def test_a_manifest_that_fails_on_one_host_leaves_the_former_checkpoint_on_both(
    tmp_path: Path, in_place: bool
) -> None:
    for text, part, folders in run(2, _second_host_fails, str(tmp_path), in_place):
        assert "worker 1: PermissionError: not allowed" in text
        assert part == "0" and folders == ["checkpoint"]


def _unreadable(rank: int, folder: str) -> str:
    r = Run("ring")
    r.train(1)
    r.accelerator.save_state(folder)
    shutil.copytree(folder, Path(folder).parent / ".checkpoint.old") if rank == 0 else None
    if rank == 0:
        CheckpointWriter._delete_previous_checkpoint = _fails  # type: ignore[assignment,method-assign]
    try:
        r.accelerator.load_state(folder)
    except CheckpointError as error:
        r.train(1)
        return str(error)
    return ""


def _fails(*_: Any) -> None:
    raise PermissionError("not allowed")


def test_a_recovery_that_fails_is_reported_on_every_worker(tmp_path: Path) -> None:
    for text in run(2, _unreadable, str(tmp_path / "checkpoint")):
        assert "worker 0: PermissionError: not allowed" in text


@pytest.mark.parametrize("lost", ["rename", "rmtree"])
def test_a_recovery_that_another_host_finishes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    old, target = tmp_path / ".checkpoint.old", tmp_path / "checkpoint"
    old.mkdir()
    (old / "decentral.json").write_text("{}")
    if lost == "rmtree":
        shutil.copytree(old, target)
    rename, rmtree = Path.rename, shutil.rmtree

    def renamed(self: Path, there: Path) -> Path:
        rename(self, there)
        return rename(self, there)

    def removed(path: Path) -> None:
        rmtree(path)
        rmtree(path)

    monkeypatch.setattr(Path, "rename", renamed)
    monkeypatch.setattr(shutil, "rmtree", removed)
    CheckpointWriter(target, 0, lambda value: [value]).recover_interrupted_save()
    assert os.listdir(tmp_path) == ["checkpoint"]


def test_a_kill_in_the_middle_of_writing_in_place(tmp_path: Path) -> None:
    def begun() -> CheckpointWriter:
        saving = CheckpointWriter(tmp_path / "checkpoint", 0, lambda value: [value], in_place=True)
        saving.elect_writers_and_create_folder()
        return saving

    first = begun()
    (first.path / "part").write_text("first")
    first.commit({})
    (begun().path / "part").write_text("killed here")
    assert sorted(os.listdir(tmp_path)) == [".checkpoint.former", ".checkpoint.new", "checkpoint"]
    with pytest.raises(CheckpointError, match="not allowed"):
        begun().run_on_all_ranks(_fails)
    verify_file_checksums(first.path, ("part",), is_local_main=True)
    assert (first.path / "part").read_text() == "first" and os.listdir(tmp_path) == ["checkpoint"]
