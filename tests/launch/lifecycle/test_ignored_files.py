"""Files that git ignores stay on the local machine, and earlier copies of files do not go out of date."""

import os
import subprocess

import pytest

from hf_decentral.errors import LaunchError
from hf_decentral.launch.sync.upload.folder import IGNORED, WorkingFolder
from tests.launch.lifecycle.rig import MARKS, inside, write

pytestmark = MARKS
PRIVATE = ["conf/db.yaml", "conf/settings.json", "secrets.py"]


def git(*words):
    subprocess.run(["git", *map(str, words)], check=True, capture_output=True)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    top = tmp_path / "outer/work"
    for name in (*PRIVATE, "train.py", "conf/model.json", "conf/_version.py", "data/a.txt", "data/b/c.txt"):
        write(top / name, "x")
    write(top / ".gitignore", "secrets.py\n*.yaml\ndata/\n_version.py\n")
    write(top / "conf/.gitignore", "*.json\n!model.json\n")
    monkeypatch.chdir(top)
    return top


@pytest.mark.parametrize("clone", ["", ".", "..", "conf"])
def test_git_decides_in_any_folder(folder, clone):
    if clone:
        git("init", clone)
    if clone == "conf":  # the outer patterns do not reach into it
        write(folder / "conf/.git/info/exclude", "db.yaml")
    os.symlink("secrets.py", "link.py")
    found = WorkingFolder()
    assert sorted(found.stamps) == ["conf/_version.py", "conf/model.json", "train.py"]
    assert sorted(found.left_out[IGNORED]) == sorted([*PRIVATE, "data", "link.py"])


def test_a_tracked_file_goes_and_an_ignored_clone_stays(folder):
    git("init")
    git("add", "--force", "conf/db.yaml")
    git("init", "data")
    found = WorkingFolder()
    assert not found.leaves_out("conf/db.yaml") and found.leaves_out("data")


def test_what_the_user_names_goes_but_not_the_secrets_of_a_folder_of_code(folder):
    found = WorkingFolder(named=["data", "conf", os.path.abspath("conf/db.yaml")])
    assert found.left_out[IGNORED] == ["conf/settings.json", "secrets.py"]
    assert WorkingFolder(["conf", "secrets.py"]).left_out[IGNORED] == ["data"]


@pytest.mark.parametrize("problem", ["not installed", "bad config"])
def test_nothing_is_copied_if_git_gives_no_answer(folder, monkeypatch, problem):
    git("init")
    write(folder / ".git/config", "[")
    if problem == "not installed":
        monkeypatch.setenv("PATH", str(folder))
    with pytest.raises(LaunchError, match=problem):
        WorkingFolder()


@pytest.mark.exhaustive
def test_the_plan_lists_what_stays_and_a_deleted_or_changed_file_leaves_no_old_copy(project, machine):
    write(project.path / ".gitignore", "secrets.py\ncorpus/\n*.jsonl\n*.pt")
    for name in ("secrets.py", "corpus/a.txt", "corpus/b.txt", "shard.txt", "large.bin"):
        write(project.path / name, "x")

    def launch(**flags):
        outcome = project.launch(script=lambda run: run.torch_save("state.pt", "weights"), **flags)
        assert outcome.status == 0, outcome.text
        with inside(machine.home / "tune"):
            names = [os.path.join(root, name)[2:] for root, _, files in os.walk(".") for name in files]
        return outcome.text, sorted(
            name for name in names if ".hf-decentral" not in name and name != "state.pt"
        )

    text, there = launch(include=["corpus"])
    assert "Left out: secrets.py (ignored by git)" in text
    assert there == ["corpus/a.txt", "corpus/b.txt", "data.jsonl", "large.bin", "shard.txt", "train.py"]

    (project.path / "shard.txt").unlink()
    write(project.path / "corpus/b.txt", "changed")
    text, there = launch(exclude=["large.bin"])
    assert "corpus, secrets.py (ignored by git)" in text and "Warning" not in text
    assert there == ["corpus/a.txt", "data.jsonl", "large.bin", "train.py"]
    assert len(list(machine.home.glob("tune/**/.hf-decentral-replaced/*/*.txt"))) == 2

    project.start(folder="second")  # a downloaded result is no secret, and the script may resume from it
    assert (machine.home / "second/state.pt").read_text() == "weights"
