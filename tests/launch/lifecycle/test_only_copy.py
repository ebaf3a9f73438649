"""The only copy of a result is never deleted or overwritten, and no launch changes a running job's files."""

import shutil

import pytest

from hf_decentral.errors import LaunchError
from hf_decentral.launch.remote.agent.records import RunRecord, StoredRun
from hf_decentral.launch.remote.agent.runs import DetachedLauncher
from tests.launch.lifecycle.rig import (
    BELOW_LARGE_MB,
    LARGE,
    MARKS,
    REFUSED,
    Project,
    Worker,
    list_steps,
    read,
    write,
)

pytestmark = MARKS


def save_checkpoints(run, *steps, **rotation):
    for step in steps:
        run.save_checkpoint(step, f"step {step}", **rotation)


@pytest.mark.ci_cells("2")
@pytest.mark.parametrize("keep", [None, 2])
def test_freeing_the_rented_disk_deletes_no_local_checkpoint(project, keep):
    save_checkpoints(run := project.start(), 2, 4, keep=keep)
    project.fetch()
    shutil.rmtree(run.folder / "out/checkpoint-2")
    run.end()
    assert project.launch().says_safe
    assert list_steps(project.path) == [2, 4]


def test_local_copies_follow_save_total_limit_but_for_the_best_and_the_users_own(project):
    save_checkpoints(run := project.start(), 2, 4, 6, keep=3, best=2)
    project.fetch()
    write(project.path / "out/checkpoint-4/notes.txt", "the user's")
    save_checkpoints(run, 8, 10, keep=3, best=2)
    shutil.rmtree(run.folder / "out/checkpoint-2")
    project.fetch()
    assert list_steps(project.path) == [2, 4, 8, 10]


def test_an_earlier_runs_higher_step_does_not_count_as_the_latest_checkpoint(project, tmp_path):
    Worker(project.path, tmp_path / "outputs").save_checkpoint(100, "earlier")
    save_checkpoints(run := project.start("--output_dir=out"), 2, 4)
    run.declare("out", keep=2)
    project.fetch()
    assert list_steps(project.path) == [2, 4, 100]  # the Trainer has not rotated yet
    shutil.rmtree(run.folder / "out/checkpoint-100")  # as it does, by age
    shutil.rmtree(run.folder / "out/checkpoint-2")  # as the user does
    project.fetch()
    assert list_steps(project.path) == [2, 4]


def test_a_checkpoint_of_another_run_is_kept_and_a_partial_one_displaces_none(project, tmp_path):
    run = project.start()
    for step in (2, 4):
        Worker(project.path, tmp_path / "outputs").save_checkpoint(step, f"earlier {step}")
    save_checkpoints(run, 2, 4)
    run.write("out/checkpoint-4/trainer_state.json", '{"glo')
    run.end(None)
    project.fetch()
    assert project.read("out/checkpoint-2/model.safetensors") == "step 2"
    assert project.read_kept("replaced/out/*/model.safetensors") == ["earlier 2"]
    assert project.read("out/checkpoint-4/model.safetensors") == "earlier 4"


def test_the_next_launch_cannot_overwrite_a_large_result(project):
    run = project.start("--lr=1", max_copy_mb=BELOW_LARGE_MB)
    run.torch_save("best.pt", "first", LARGE)
    run.end()
    outcome = project.launch("--lr=2", max_copy_mb=BELOW_LARGE_MB)
    assert outcome.status == REFUSED and "best.pt" in outcome.text and "hf-decentral fetch" in outcome.text
    assert project.launch(setup=False, trains_here=True, max_copy_mb=BELOW_LARGE_MB).status == REFUSED
    assert project.launch("--lr=2", script=lambda run: run.torch_save("best.pt", "second")).has_run_on_finish
    assert (project.read("best.pt"), project.read_kept("replaced/best.pt")) == ("second", ["first"])


def test_a_launch_in_another_folder_cannot_overwrite_a_result_on_a_shared_volume(project):
    run = project.start("--merged_dir", "../volume/merged")
    run.save_pretrained("../volume/merged", "first")
    run.end()
    outcome = project.launch("--merged_dir", "../volume/merged", folder="other")
    assert outcome.status == REFUSED and run.id in outcome.text
    assert project.launch("--merged_dir", "../volume/second", folder="other").run


def test_after_a_restart_the_same_command_fetches_the_finished_run(project, machine):
    run = project.start()
    run.declare("out")
    project.fetch()  # which notes the output folder, while nothing is in it
    run.save_pretrained("out", "model")
    run.end()
    machine.restart()
    outcome = project.launch()
    assert (outcome.run, outcome.status, outcome.has_run_on_finish) == (None, 0, True)
    assert project.read("out/model.safetensors") == read(run.folder / "out/model.safetensors") == "model"


@pytest.mark.parametrize("trains_here", [False, True])
def test_no_launch_changes_the_data_of_a_running_job(project, machine, trains_here):
    save_checkpoints(run := project.start(trains_here=trains_here), 2)
    copy = Project(project.path.with_name("copy"), machine)
    outcome = copy.launch("--lr=2", trains_here=True)
    assert outcome.status == REFUSED and run.id in outcome.text and not outcome.says_safe
    assert read(run.folder / "data.jsonl") == "samples of tune"
    assert not list(copy.path.rglob("checkpoint-2"))


def test_a_running_job_shares_neither_its_folder_nor_a_changed_file_beside_it(project, machine):
    write(project.path / "../common.csv", "first")
    project.start("../common.csv")
    assert project.launch("../common.csv", "--lr=2", trains_here=True).status == REFUSED
    write(project.path / "../common.csv", "second")
    assert project.launch(folder="other", include=["../common.csv"]).status == REFUSED
    assert read(machine.home / "common.csv") == "first"


def test_a_failed_save_on_a_full_disk_displaces_no_good_model(project, machine):
    def script(run):
        run.torch_save("out/model.pt", "stump")
        run.write("out/settings.json", "of the stump")
        machine.fill_disk()
        run.end(1)

    write(project.path / "out/model.pt", "good")
    outcome = project.launch(script=script)
    assert (outcome.status, outcome.has_run_on_finish) == (1, False)
    assert "The disk of rented is full" in outcome.text and "restart" not in outcome.text
    assert [read(path) for path in project.path.glob("out/*")] == ["good"]
    assert project.read_kept("1-rented/out/*") == ["of the stump", "stump"]


def test_a_file_that_is_being_written_displaces_nothing(project):
    write(project.path / "best.pt", "good")
    project.start().torch_save("best.pt", "half")
    project.fetch()
    project.fetch("best.pt")
    assert (project.read("best.pt"), project.read_kept("1-rented/best.pt")) == ("good", ["half"])


def test_a_file_that_was_damaged_on_the_way_does_not_count(project):
    run = project.start()
    run.torch_save("best.pt", "best")
    run.end()
    with project.wrap_rsync(
        '"$rsync" "$@"; for last; do :; done; [ $# = 1 ] || printf bust >"$last/best.pt"'
    ):
        outcome = project.fetch()
    assert (outcome.status, outcome.says_safe, project.read("best.pt")) == (1, False, None)


def test_a_run_that_another_folder_has_collected_gets_no_files_of_a_later_run(project, machine):
    first = project.start()
    first.torch_save("best.pt", "first")
    first.end()
    copy = Project(project.path.with_name("copy"), machine)
    copy.start("--lr=2").torch_save("best.pt", "half of the second")
    project.attach(first)
    assert (copy.read("best.pt"), project.read("best.pt")) == ("first", None)


def test_a_run_that_is_being_prepared_keeps_its_packages_and_its_machine(project):
    with project.connect("tune") as first, project.connect("other") as second:
        assert first.claim(RunRecord("aaaaaa"), [], changes_packages=False) is None
        assert second.claim(RunRecord("bbbbbb"), [], changes_packages=True).record.id == "aaaaaa"
        assert not project.fetch().says_safe


def test_a_launch_whose_claim_has_lapsed_neither_joins_nor_closes_the_next_run(project):
    run = project.start()
    StoredRun.create(RunRecord("aaaaaa", str(run.folder)))
    with project.connect("tune") as remote:
        with pytest.raises(LaunchError, match="another launch has just started"):
            remote.start_run("aaaaaa", DetachedLauncher(["true"], {}))
        assert not remote.close_run(run.id)


def test_a_place_that_is_taken_twice_keeps_both_earlier_files(project):
    run = project.start()
    for version in ("first", "second"):
        write(project.path / "out/checkpoint-2/notes.txt", version)
        run.save_checkpoint(2, version)
        project.fetch()
    assert project.read_kept("replaced/out/*/notes.txt") == ["first", "second"]


def test_another_runs_download_is_not_taken_for_the_local_workers_copy(project):
    def save(run, text):
        run.save_pretrained("merged", text)
        run.save_checkpoint(2, text)
        run.end()

    save(project.start("--output_dir=out", trains_here=True), "first")
    project.launch(script=lambda run: save(run, "second"), folder="other")
    assert project.fetch().says_safe
    assert project.read_kept("1-rented/**/model.safetensors") == ["first", "first"]
