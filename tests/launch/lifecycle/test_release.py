"""The word "safe", --on-finish and clean need a machine with no active run and no result only there."""

import shutil

import pytest

from hf_decentral.launch.job import cleaning
from hf_decentral.launch.job.status import read_status
from tests.launch.lifecycle.rig import BELOW_LARGE_MB, LARGE, MARKS, REFUSED, Project, read, write
from tests.launch.rig import wait_until

pytestmark = MARKS


def save_model(run):
    run.save_pretrained("out", "model")


def assert_held_back(outcome):
    assert not outcome.says_safe and not outcome.has_run_on_finish
    assert outcome.text.endswith("It is not safe yet to stop renting rented.\n")


def test_a_finished_run_releases_its_machine_and_clean_keeps_what_is_only_there(project, machine):
    outcome = project.launch(script=save_model)
    assert (outcome.status, outcome.says_safe, outcome.has_run_on_finish) == (0, True, True)
    assert project.read("out/model.safetensors") == "model"
    (project.path / "data.jsonl").unlink()
    assert project.clean().status == 0
    assert sorted(path.name for path in machine.home.glob("tune/[!.]*")) == ["data.jsonl", "out"]


@pytest.mark.ci_cells("True")
@pytest.mark.parametrize("trains_here", [False, True])
def test_a_run_in_another_folder_keeps_the_machine(project, machine, trains_here):
    other = Project(project.path.with_name("other"), machine)
    run = other.start(folder="volume/other", trains_here=trains_here)
    outcome = project.launch(script=save_model)
    assert_held_back(outcome)
    assert outcome.status == 0 and run.id in outcome.text
    save_model(run)
    assert_held_back(other.fetch("out", folder="volume/other"))
    run.write("results.json", "scores")
    run.end()
    assert project.clean().status == REFUSED
    assert other.fetch(folder="volume/other").says_safe


@pytest.mark.parametrize(("launcher", "folder"), [("other", "beside"), ("tune", "volume/elsewhere")])
def test_results_in_another_folder_are_found_after_a_restart(project, machine, launcher, folder):
    save_model(Project(project.path.with_name(launcher), machine).start(folder=folder))
    machine.restart()
    assert_held_back(project.fetch())


def test_what_is_saved_outside_the_working_folder_arrives_before_on_finish(project):
    def script(run):
        save_model(run)
        run.save_pretrained("../volume/merged.tmp", "merged")
        (run.folder / "../volume/merged.tmp").rename(run.folder / "../volume/merged")
        run.torch_save("../volume/best.pt.tmp", "best")
        (run.folder / "../volume/best.pt.tmp").rename(run.folder / "../volume/best.pt")
        run.write("../volume/named/scores.csv", "scores")

    assert project.launch("--report=../volume/named", script=script).has_run_on_finish
    assert project.read_kept("1-rented/parent/volume/**/*.*") == ["best", "merged", "scores", "{}"]
    assert not project.path.with_name("volume").exists()


def test_a_model_beside_the_download_cache_arrives(project):
    def script(run):
        run.write("models/CACHEDIR.TAG", "Signature")
        run.write("models/models--org--base/blobs/0", "base")
        run.write("models/merged/model.safetensors", "merged")

    assert project.launch(script=script).has_run_on_finish
    assert [path.name for path in project.path.glob("models/*")] == ["merged"]
    shutil.rmtree(project.path / "models")
    assert project.fetch("models").says_safe
    assert project.read("models/merged/model.safetensors") == "merged"


def test_a_launch_that_leaves_a_result_says_so_last_and_status_tells_a_script(project):
    outcome = project.launch(
        script=lambda run: run.torch_save("best.pt", "best", LARGE), max_copy_mb=BELOW_LARGE_MB
    )
    assert_held_back(outcome)
    status = project.read_status()
    assert outcome.status == 0 and not status["safe_to_stop"]
    assert status["runs"][0]["not_downloaded"] == {"best.pt": LARGE}


def test_a_run_that_has_saved_where_nobody_looks_keeps_the_machine(project):
    assert_held_back(project.launch(script=lambda run: run.write("../unknown/model.gguf", "model")))


def test_a_lost_machine_is_not_called_safe(project):
    assert_held_back(project.launch(script=lambda run: run.end(None), trains_here=True))


def test_a_full_local_disk_holds_everything_back_until_the_command_is_repeated(project):
    write(project.path / "out/config.json", "earlier")
    write(project.path / "out/model.safetensors", "earlier")
    with project.fill_disk():
        outcome = project.launch(script=lambda run: run.save_pretrained("out", "model", LARGE))
    assert (outcome.status, outcome.says_safe, outcome.has_run_on_finish) == (REFUSED, False, False)
    assert project.read("out/config.json") == project.read("out/model.safetensors") == "earlier"
    assert project.launch().has_run_on_finish
    assert project.read("out/model.safetensors") == "model"


def test_clean_keeps_a_copy_that_is_edited_during_its_question(project, monkeypatch):
    run = project.launch(script=save_model).run
    monkeypatch.setattr(cleaning, "confirm", lambda question: run.write("data.jsonl", "edited") or True)
    assert cleaning.clean_machines(project.reach("tune").parse_targets(), is_confirmed=False) == 0
    assert (read(run.folder / "train.py"), read(run.folder / "data.jsonl")) == (None, "edited")


def test_clean_notices_a_run_that_starts_during_its_question(project, machine, monkeypatch):
    monkeypatch.setattr(cleaning, "confirm", lambda question: project.start())
    with pytest.raises(cleaning.LaunchError, match="has a run that is active"):
        cleaning.clean_machines(project.reach("tune").parse_targets(), is_confirmed=False)
    assert read(machine.home / "tune/train.py")


@pytest.mark.parametrize("trains_here", [False, True])
def test_an_edit_of_the_script_while_attached_holds_on_finish_back(project, trains_here):
    def script(run):
        save_model(run)
        write(project.path / "train.py", "# corrected")
        write(project.path / "data.jsonl", project.read("data.jsonl"))  # saved again, unchanged

    outcome = project.launch(script=script, trains_here=trains_here)
    assert not outcome.has_run_on_finish and "an earlier version of train.py.\n" in outcome.text


def test_an_edit_of_the_data_after_an_unseen_end_holds_on_finish_back(project):
    save_model(run := project.start())
    run.end()
    write(project.path / "data.jsonl", "corrected")
    outcome = project.launch()
    assert not outcome.has_run_on_finish and "an earlier version of data.jsonl.\n" in outcome.text
    assert project.read("out/model.safetensors") == "model"


@pytest.mark.ci_cells("1")
@pytest.mark.parametrize("status", [0, 1])
def test_on_idle_is_repeated_and_shown_while_the_machine_still_runs(project, machine, status):
    def count_shown_attempts():
        return project.read_status()["machines"][0]["idle_attempts"]

    run = project.start(on_idle=f"echo refused; exit {status}", idle_time=0.1)
    log = machine.home / "tune/.hf-decentral/on-idle.log"
    assert count_shown_attempts() == 0
    run.end()
    wait_until(lambda: read(log).count("refused") > 3)
    assert count_shown_attempts() > 3
    shown = read_status("", None).format()
    assert "rented is still running" in shown and str(log) in shown

    # A stop ends the watcher, and a machine that was started again has not refused anything.
    (machine.home / ".cache/hf-decentral/idle/owner.json").unlink()
    wait_until(lambda: count_shown_attempts() == 0)
