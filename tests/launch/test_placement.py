"""Where another machine's files may go, whatever it calls them."""

import json
import os
from pathlib import Path

import pytest

from hf_decentral.launch.results.placement import FarFile, Placement, is_well_formed

SIDE = Path(".hf-decentral/1/far")


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    (tmp_path / "home/out").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "home")
    for name in ("train.py", "out/taken", "out/model.py"):
        Path(name).write_text("mine")
    os.symlink(tmp_path, "out/link")


def place(path, declared=(), is_first=False):
    placement = Placement(["out"], declared, SIDE, is_first)
    (transfer,) = placement.list_transfers([FarFile(*os.path.split(path), 1, 1, "")], {})
    return transfer.destination


@pytest.mark.parametrize("name", ["../a", "/etc/a", "b/../../a", "", ".", "a\0"])
def test_a_name_that_leaves_its_root_is_malformed(name):
    assert not is_well_formed(FarFile("out", name, 1, 1, ""))
    assert is_well_formed(FarFile("out", "a b/-c", 1, 1, ""))
    assert not is_well_formed(FarFile("out", "a", 1, 1, "elsewhere"))


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize(
    "path",
    [
        *("out/link/a", "out/taken/a", "out/.git/config", "out/model.py", "torch/__init__.py"),
        *("yaml.py", "train.py", ".envrc", "../a", "../model.safetensors", "/elsewhere/a"),
    ],
)
def test_a_file_that_could_do_harm_in_its_place_goes_aside(path, is_first):
    destination = place(path, [".", "torch", "..", "/elsewhere"], is_first)
    assert destination.is_relative_to(SIDE) and ".." not in destination.parts


def test_only_the_first_workers_files_take_an_earlier_runs_place():
    assert place("out/new") == Path("out/new")
    assert place("out/taken") == SIDE / "out/taken" and place("out/taken", is_first=True) == Path("out/taken")
    assert place("final/model.safetensors", is_first=True) == Path("final/model.safetensors")
    assert place("results.json", is_first=True) == SIDE / "results.json"


@pytest.mark.parametrize(
    ("checkpoint", "token", "folder"),
    [
        ("out/checkpoint-2", "same", "out/checkpoint-2"),
        ("out-1544/checkpoint-2", "same", "out/checkpoint-2"),
        ("out/checkpoint-2", "of another save", SIDE / "out/checkpoint-2"),
    ],
)
def test_a_workers_part_joins_only_the_same_save(checkpoint, token, folder):
    os.mkdir("out/checkpoint-2")
    Path("out/checkpoint-2/decentral.json").write_text(json.dumps({"token": "same"}))
    names = ["decentral.json", "rng_state_1.pth", "decentral_owed_1.pt", "decentral_worker_1.pt"]
    files = [FarFile(checkpoint, name, 1, 1, checkpoint) for name in names]
    transfers = Placement(["out"], [], SIDE).list_transfers(files, {checkpoint: token})
    assert [own.destination for own in transfers] == [Path(folder, "decentral_worker_1.pt")]
