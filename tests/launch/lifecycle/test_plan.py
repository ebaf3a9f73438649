"""What the plan of a set-up says about checkpoints and Pythons, and which checkpoint it uploads."""

import json
import shutil

import pytest

from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
from hf_decentral.launch.remote.agent.additions import Additions
from hf_decentral.launch.remote.agent.environment import Package
from tests.launch.lifecycle.rig import MARKS, make_empty_environment

pytestmark = MARKS


def train(project, output, *arguments):
    """Complete a run that saves a checkpoint in ``output``."""

    def save(run):
        run.declare(output)
        run.write(f"{output}/checkpoint-2/model.safetensors", output)
        run.write(f"{output}/checkpoint-2/trainer_state.json", json.dumps({"global_step": 2}))

    assert project.launch(*arguments, script=save).status == 0


@pytest.mark.ci_cells("runs/a-*")
@pytest.mark.parametrize(
    ("command", "sent"), [("runs/a", ["a"]), ("--output_dir=runs/new", []), ("runs/new", ["b"])]
)
def test_a_known_output_folder_decides_the_upload_and_otherwise_the_last_one(project, machine, command, sent):
    for earlier in ("runs/a", "runs/b"):
        train(project, earlier, earlier)
    assert "not copied" not in project.launch(command, folder="second", dry_run=True).text
    project.start(command, folder="second")
    assert [path.parent.name for path in machine.home.glob("second/runs/*/checkpoint-2")] == sent


def test_a_hard_coded_output_folder_still_resumes_and_the_plan_says_why(project, machine):
    train(project, "out", "--logging_dir=out")
    plan = project.launch("--logging_dir=logs", folder="second", dry_run=True).text
    assert "send out/checkpoint-2 (" in plan and "the last launch wrote" in plan
    assert "--exclude out/checkpoint-2 leaves it out" in plan
    plan = project.launch(folder="second", dry_run=True, exclude=["out/checkpoint-2"]).text
    assert "send out" not in plan and "matches nothing" not in plan
    project.start("--logging_dir=logs", folder="second")
    assert (machine.home / "second/out/checkpoint-2/model.safetensors").exists()


def test_no_include_is_advised_for_a_folder_whose_checkpoint_the_workers_send(project, monkeypatch):
    train(project, "runs/two", "runs/two")
    flags = {"trains_here": True, "dry_run": True, "folder": "second"}
    assert "names runs/two, which is not copied" in project.launch("--model=runs/two", **flags).text
    for value in ("runs/two/checkpoint-2", "auto"):
        monkeypatch.setenv(RESUME_VARIABLE, value)
        assert "not copied" not in project.launch("runs/two", **flags).text
    assert "names runs/two, which is not copied" in project.launch("--model=runs/two", **flags).text


@pytest.mark.parametrize("trains_here", [True, False])
def test_a_sent_checkpoint_does_not_hide_that_the_rest_of_its_folder_stays(project, monkeypatch, trains_here):
    train(project, "runs/two", "runs/two")
    monkeypatch.setenv(RESUME_VARIABLE, "runs/two/checkpoint-2")
    flags = {"trains_here": trains_here, "dry_run": True, "folder": "second"}
    assert "give --include" not in project.launch("--models=runs/two", **flags).text
    shutil.copytree("runs/two/checkpoint-2", "runs/two/checkpoint-1")
    plan = project.launch("--models=runs/two", **flags).text
    assert "Of runs/two, only the checkpoint to resume from is sent" in plan


def test_a_named_folder_whose_checkpoint_is_excluded_is_called_not_copied(project):
    train(project, "runs/two", "runs/two")
    plan = project.launch("runs/two", folder="second", dry_run=True, exclude=["runs/two/checkpoint-2"]).text
    assert "names runs/two, which is not copied" in plan


def test_a_named_file_in_an_uploaded_checkpoint_gets_no_warning(project, machine):
    train(project, "out")
    weights = "out/checkpoint-2/model.safetensors"
    assert "give --include" not in project.launch(f"--weights={weights}", folder="second").text
    assert (machine.home / "second" / weights).exists()


def test_a_python_that_lacks_an_added_package_is_not_called_complete(project, monkeypatch):
    monkeypatch.setattr(make_empty_environment(), "additions", Additions(requested=["flash-attn"]))
    plan = project.launch(dry_run=True).text
    assert "flash-attn" in plan and "has all your packages" not in plan


def test_the_plan_tells_a_reused_python_from_an_installation_of_torch(project, machine, monkeypatch):
    plan = project.launch(dry_run=True).text
    assert f"reuse {machine.python}" in plan and "install" not in plan
    assert "finds no GPU on rented, so the run trains on CPUs" in plan
    monkeypatch.setattr(make_empty_environment(), "packages", [Package("torch", "2.0", "torch==2.0", True)])
    plan = project.launch(dry_run=True).text
    assert "torch is installed for CPUs" in plan and "reuse /" not in plan
