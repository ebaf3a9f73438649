"""The same command returns to a detached run that a release began; see fixtures/write_detached.py."""

import json
import shutil
import time
from pathlib import Path

import pytest

from hf_decentral.launch.remote.agent.protocol import get_record_path
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from tests.fixtures.write_detached import CACHE, CHECKSUM, LINE, ROOT, replace_in_files
from tests.launch.rig import Machines, needs_namespaces, needs_sshd

ARCHIVE = Path(__file__).parent / "fixtures/released_7e5d9ba/detached.zip"


@pytest.fixture
def stored(tmp_path):
    shutil.unpack_archive(ARCHIVE, tmp_path / "stored")
    replace_in_files(tmp_path / "stored", ROOT, str(tmp_path))
    return tmp_path / "stored"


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
    started = json.loads((stored / "records/runs" / CHECKSUM / "run.json").read_text())["started"]
    replace_in_files(stored / "records", repr(started), repr(time.time() - 60))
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
