"""Results arrive where the script would have written them, but never in place of code or outside."""

from hf_decentral.launch.remote.agent.results import Listing, RemoteFile
from hf_decentral.launch.remote.machine import RemoteMachine
from tests.launch.lifecycle.rig import BELOW_LARGE_MB, LARGE, MARKS, Worker, write

pytestmark = MARKS


def save_results(worker, text):
    worker.save_pretrained("merged", text)
    worker.write("results.json", text)


def test_results_replace_those_of_a_local_trial_which_are_kept(project, tmp_path):
    save_results(Worker(project.path, tmp_path / "outputs"), "trial")
    assert project.launch(script=lambda run: save_results(run, "real")).has_run_on_finish
    assert project.read("merged/model.safetensors") == project.read("results.json") == "real"
    assert project.read("merged/config.json") == "{}"
    assert project.read_kept("replaced/merged/*") == ["trial", "{}"]
    assert project.read_kept("replaced/results.json") == ["trial"]
    assert not project.read_kept("1-rented/*")


def test_another_workers_file_does_not_displace_the_local_workers(project):
    def script(run):
        run.local.write("results.json", "rank 0")
        run.write("results.json", "rank 1")
        run.write("predictions-1.json", "its share")

    assert project.launch(script=script, trains_here=True).has_run_on_finish
    assert (project.read("results.json"), project.read("predictions-1.json")) == ("rank 0", "its share")
    assert project.read_kept("1-rented/results.json") == ["rank 1"]


def test_the_size_limit_spares_output_folders_and_never_mixes_two_models(project):
    def script(run):
        run.save_pretrained("out", "model", LARGE)
        run.torch_save("best/weights.pt", "new", LARGE)
        run.write("best/config.json", "new")

    for name in ("weights.pt", "config.json"):
        write(project.path / "best" / name, "earlier")
    assert not project.launch(script=script, max_copy_mb=BELOW_LARGE_MB).says_safe
    assert project.read("out/model.safetensors") == "model"
    assert project.read("best/weights.pt") == project.read("best/config.json") == "earlier"
    assert project.fetch().says_safe
    assert project.read("best/weights.pt") == project.read("best/config.json") == "new"


def test_a_remote_machine_overwrites_no_code_no_dot_file_and_nothing_outside(project):
    existing = ["train.py", "src/model.py", "out/tool.py", "Makefile", "requirements.txt", "pod.json", ".env"]
    existing += [".vscode/tasks.json", "../outside/a.json", "env/pyvenv.cfg", "src/settings.yaml"]
    new = ["torch.py", "out/__init__.py", "out/.envrc", "../new/a.json", "link/b.json", "env/lib/start.pth"]
    new += ["out/checkpoint-2/__init__.py"]
    existing = dict.fromkeys(existing, "local") | {
        "out/serve": "#!/bin/sh",
        "kaggle.json": "hf_" + "aB3" * 12,
    }
    for name, text in existing.items():
        write(project.path / name, text)
    (project.path / "link").symlink_to("../outside")

    def script(run):
        for folder in ("src", ".vscode", "../outside", "../new", "link", "env/lib", "."):
            run.declare(folder)
        for name in (*existing, *new):
            run.torch_save(name, "remote")
        run.save_checkpoint(2, "step 2")

    assert project.launch("--output_dir=out", script=script, on_finish="test -f pod.json").says_safe
    assert {name: project.read(name) for name in existing} == existing
    assert [name for name in new if project.read(name)] == []
    for name in (*existing, *new):
        assert project.read_kept(f"1-rented/{name.replace('..', 'parent')}") == ["remote"]


def test_a_listed_name_that_leaves_its_folder_is_refused(project, machine, monkeypatch):
    write(machine.home / "tune/out/a.json", "remote")
    listing = Listing([RemoteFile("out", "../../a.json", 1, 1, "")], {})
    monkeypatch.setattr(RemoteMachine, "list_paths", lambda *_: listing)
    outcome = project.fetch("out")
    assert outcome.status == 1 and "names the file out/../../a.json" in outcome.text
