"""The same command returns to a detached run that a release began; see fixtures/write_detached.py."""

import json
import os
import shutil
import time
from pathlib import Path

import pytest

from hf_decentral.launch.remote.agent.protocol import get_record_path
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from tests.fixtures.write_detached import CACHE, CHECKSUM, LINE, ROOT, replace_in_files
from tests.launch.rig import Machines, needs_namespaces, needs_sshd

ARCHIVES = sorted(Path(__file__).parents[1].glob("fixtures/released_*/detached.zip"))


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.parent.name)
def stored(request, tmp_path):
    shutil.unpack_archive(request.param, tmp_path / "stored")
    replace_in_files(tmp_path / "stored", ROOT, str(tmp_path))
    return tmp_path / "stored"


def move_start_before_results(stored):
    """Date the run a minute back, since its results have the time at which they were unpacked."""
    (record,), began = stored.rglob("run.json"), time.time() - 60
    replace_in_files(stored, repr(json.loads(record.read_text())["started"]), repr(began))
    for mark in stored.rglob("started"):
        os.utime(mark, (began, began))


def test_the_local_record_opens(stored, monkeypatch):
    monkeypatch.chdir(shutil.move(stored / "local", stored.parent / "alpha"))
    (record,) = LaunchFolder.list_earlier()
    assert record.has_command(["train.py", "--save_total_limit", "1"])
    assert (record.list_outputs(), record.read_checkpoint()) == (["runs/a"], "runs/a/checkpoint-2")


def test_a_remote_record_keeps_its_released_name():
    assert get_record_path("runs", "/rented/tune").parts[-2:] == ("runs", "5817344e45288821")


@needs_namespaces
@needs_sshd
@pytest.mark.processes
def test_the_same_command_fetches_the_results_and_starts_no_other_run(stored, tmp_path):
    move_start_before_results(stored)
    with Machines(tmp_path, 2, "50mbit") as two:
        (local, remote), _ = two.folders, two.rent_with_own_homes()
        shutil.copytree(stored / "local", local, dirs_exist_ok=True)
        shutil.copytree(stored / "remote", remote, dirs_exist_ok=True)
        for record in shutil.copytree(stored / "records", two.home(1) / CACHE).glob(f"*/{CHECKSUM}"):
            record.rename(record.with_name(get_record_path("runs", str(remote)).name))
        launcher = two.launch_by_ssh(LINE)
        assert launcher.end() == 0, launcher.output
    assert all(text in launcher.output for text in ("has ended", "step 4", "It is safe")), launcher.output
    assert "The run is on" not in launcher.output and "earlier version" not in launcher.output
    for name in ("runs/a/model.safetensors", "runs/a/checkpoint-4/optimizer.pt"):
        assert (local / name).read_bytes() == (stored / "remote" / name).read_bytes()
