"""What a launch knows about its run, later commands know too."""

import json
import shutil
from unittest import mock

import pytest

from hf_decentral.errors import LaunchError
from hf_decentral.launch.job import control
from hf_decentral.launch.job.status import read_status
from hf_decentral.launch.remote.agent.records import StoredRun
from hf_decentral.launch.remote.launch_folder import Launch, LaunchFolder
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.utils import launched
from tests.launch.lifecycle.rig import REFUSED

pytestmark = pytest.mark.quick


@pytest.mark.processes
@pytest.mark.parametrize("has_saved", [True, False])
def test_a_stopped_runs_file_takes_its_place_if_the_workers_have_finished_it(project, has_saved):
    def stop(run):
        run.torch_save("last.pt", "step 200")
        if has_saved:
            StoredRun.find(str(run.folder), run.id).mark_saved()
        run.end(143)

    project.launch(script=lambda run: run.torch_save("last.pt", "step 100"))
    outcome = project.launch(script=stop)
    assert project.read("last.pt") == ("step 200" if has_saved else "step 100")
    assert ("last.pt may be incomplete" in outcome.text) != has_saved


@pytest.mark.processes
def test_a_run_without_a_known_result_is_not_safe_until_the_user_names_one(project):
    assert not project.launch(script=lambda run: run.write("../model.npy", "weights")).says_safe
    assert not project.read_status()["safe_to_stop"] and not project.fetch().says_safe
    assert project.fetch("../model.npy").says_safe and project.read_status()["safe_to_stop"]


@pytest.mark.processes
def test_a_machine_that_lacks_the_runs_disk_is_not_safe(project):
    run = project.start()
    run.torch_save("best.pt", "weights")
    run.end()
    shutil.move(run.folder, project.machine.root / "unmounted")
    status = project.read_status()
    assert not status["safe_to_stop"] and status["runs"][0]["not_downloaded"] is None
    assert f"--forget {run.id}" in project.fetch().text
    project.forget(run.id)
    assert project.fetch().says_safe and not project.read_status()["runs"]


def save_model(run):
    run.torch_save("best.pt", f"weights of {run.id}")


@pytest.mark.ci_cells("True")
@pytest.mark.processes
@pytest.mark.parametrize("is_disk_gone", [False, True])
def test_a_later_launch_does_not_settle_a_doubt_but_forget_does(project, is_disk_gone):
    earlier = [project.start(folder=f"volume/{name}") for name in "ab"]
    for run in earlier:
        run.end()
        if is_disk_gone:
            shutil.rmtree(run.folder)
        else:
            project.attach(run)
    later = project.launch(script=save_model, folder="volume/a")
    assert not (later.says_safe or later.has_run_on_finish or project.read_status()["safe_to_stop"])
    before_training = later.text.partition("The run is on")[0]
    assert all(f"--forget {run.id}" in before_training for run in earlier)
    assert project.clean("volume/a").status == REFUSED

    ids = ",".join(run.id for run in earlier)
    with pytest.raises(LaunchError, match="No run 'absent'"):
        project.forget(f"{ids},absent")
    assert len(project.read_status()["runs"]) == 3
    assert "It is safe" in project.forget(ids).output
    assert project.clean("volume/a").status == 0


@pytest.mark.processes
def test_a_named_path_settles_only_the_runs_of_one_command(project):
    for name in "abb":
        project.launch(f"--name={name}", script=lambda run, name=name: run.write(f"../{name}.npy", "weights"))
    assert not project.fetch("../b.npy").says_safe
    assert project.fetch("../a.npy").says_safe


@pytest.mark.processes
def test_a_launch_that_never_trained_leaves_no_doubt(project):
    run = project.launch(script=save_model).run
    error = LaunchError("the scripts differ", "expected the same", "copy it")
    with mock.patch.object(StopSignalRecorder, "limit_time", side_effect=error):
        assert project.launch(script=lambda run: None, trains_here=True).status == REFUSED
    shutil.rmtree(run.folder)
    assert project.launch(script=save_model).has_run_on_finish


@pytest.mark.processes
def test_fetch_and_attach_say_that_on_finish_was_not_run(project):
    run = project.start()
    run.torch_save("best.pt", "weights")
    run.end()
    assert all("may still be rented" in outcome.text for outcome in (project.fetch(), project.attach(run)))


@pytest.mark.processes
def test_a_new_port_is_remembered(project):
    project.launch(script=lambda run: run.torch_save("best.pt", "weights"))
    new = shutil.move(project.machine.ssh, f"{project.machine.ssh}-new")
    assert read_status("", control.choose_machines("", new)).is_safe
    assert project.read_status()["safe_to_stop"]


@pytest.mark.processes
def test_a_launch_is_the_latest_run_during_its_setup_and_none_if_that_fails(project):
    earlier, folder = project.start(), LaunchFolder()
    with folder.keep_output(["train.py"]):
        folder.save(Launch(started=LaunchFolder.find_run("").launch.started + 1, is_preparing=True))
        assert [run["state"] for run in project.read_status()["runs"]] == ["preparing", "running"]
    assert LaunchFolder.find_run("").id == earlier.id


def test_a_save_through_a_link_in_an_output_folder_is_declared(tmp_path, monkeypatch):
    monkeypatch.setenv(launched.OUTPUTS_VARIABLE, str(outputs := tmp_path / "outputs"))
    (out := tmp_path / "out").mkdir()
    (out / "large").symlink_to(tmp_path / "volume")
    launched.declare_output_folder(out)
    for name in ("model.pt", "large/model.pt"):
        launched.declare_output_file(out / name)
    paths = [json.loads(line)["path"] for line in outputs.read_text().splitlines()]
    assert paths == [str(out), str(out / "large/model.pt")]
