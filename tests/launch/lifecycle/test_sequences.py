"""Random sequences of events in two working folders, checked after each against a model of three rules.

Every result has a content of its own, so the model only reads the disks, and none of the product's records.
``SEQUENCES=200`` runs more of them.
"""

import os
import random
import shutil
import sys
from pathlib import Path

import pytest

from hf_decentral.launch.job.release import judge_machine
from hf_decentral.launch.sync.upload import copying
from tests.launch.lifecycle.rig import BELOW_LARGE_MB, LARGE, MARKS, REFUSED, Project, list_steps, read, write

pytestmark = MARKS
FOLDERS, EVENTS, KEEP = ("tune", "other"), 30, 2
LOOSE_FILES = "best.pt", "out/model.pt", "results.json", "merged/model.safetensors"


def find_results(root):
    """Return the content of each result below a folder by its path, without unfinished transfers."""
    found = {}
    for folder, inner, names in os.walk(root):
        inner[:] = [name for name in inner if name not in (".hf-decentral-incoming", ".cache", "runs")]
        for name in names:
            if name.endswith((".pt", ".safetensors", "results.json")):
                found[Path(folder, name)] = read(Path(folder, name))
    return found


class Sequence:
    """The events, and what must hold after them.

    Attributes:
        owed: the results that neither their script nor the user has given up.
        written: each run that was not downloaded whole, with its results by path.
        inputs: the data with which each run has started.
        stumps: the files that failed runs have left half written.
        checkpoints: those that each run's Trainer has seen, by step.
    """

    def __init__(self, seed, project):
        self.random, self.machine, self.laptop = random.Random(seed), project.machine, project.path.parent
        second = project if seed % 2 else Project(self.laptop / "other", self.machine)
        self.projects = dict(zip(FOLDERS, (project, second), strict=True))
        self.owed, self.written, self.inputs, self.stumps = set(), {}, {}, set()
        self.checkpoints, self.count, self.is_nested = {}, 0, False

    def list_active(self, folder=None):
        return [run for run in self.machine.runs if run.is_active and folder in (None, run.folder.name)]

    def play(self):
        folder = self.random.choice(FOLDERS)
        weights = {self.launch: 6, self.fetch: 2, self.fetch_path: 1, self.fetch_to_full_disk: 1}
        weights |= {self.clean: 1, self.restart: 1, self.edit: 1, self.delete_here: 1, self.delete_there: 1}
        if self.list_active(folder):
            weights |= {self.launch: 2, self.save: 5, self.end: 4, self.crash: 2, self.fill_disk: 1}
        (event,) = self.random.choices(list(weights), list(weights.values()))
        print(f"--- {event.__name__} in {folder}", file=sys.__stdout__, flush=True)
        before = find_results(self.laptop)
        outcome = event(folder)
        self.check_nothing_is_lost(before)
        if outcome and (outcome.says_safe or outcome.has_run_on_finish):
            self.check_machine_is_free()

    # ---- the rules ----

    def check_machine_is_free(self):
        assert not self.list_active()
        assert not self.owed - set(find_results(self.laptop).values())

    def check_nothing_is_lost(self, before):
        local = find_results(self.laptop)
        assert not self.owed - {*local.values(), *find_results(self.machine.home).values()}
        for run in self.list_active():
            assert read(run.folder / "data.jsonl") == self.inputs[run]
        for path, content in before.items():
            assert local.get(path) == content or local.get(path) not in self.stumps

    def check_arrival(self, folder):
        for run in [run for run in self.written if run.folder.name == folder and not run.is_active]:
            results = {name: text for name, text in self.written.pop(run).items() if text in self.owed}
            assert set(results.values()) <= set(find_results(self.laptop).values())
            if run.status == 0 and not run.local:
                project = self.projects[folder]
                for name in (name for name in results if not name.startswith("..")):
                    # Only another run's result may have taken its place since.
                    is_alone = len(set(self.projects.values())) > 1 and run is self.find_latest(folder)
                    displaced = [] if is_alone else project.read_kept(f"replaced/{name}*")
                    assert results[name] in (project.read(name), *displaced)

    def find_latest(self, folder):
        return [run for run in self.machine.runs if run.folder.name == folder][-1]

    # ---- what the user does ----

    def launch(self, folder):
        trains_here, stays = self.random.random() < 0.35, self.random.random() < 0.4 and not self.is_nested
        if trains_here and any(run.local for run in self.list_active(folder)):
            trains_here = False  # two such runs may share a folder, and overwrite each other

        def begin(run):
            self.written[run], self.inputs[run] = {}, self.projects[folder].read("data.jsonl")
            assert self.list_active(folder) == [run]
            self.save(folder)

        def follow(run):
            begin(run)
            self.is_nested = True
            self.play()
            self.is_nested = False

        self.machine.enlarge_disk()
        outcome = self.projects[folder].launch(
            f"--lr={self.random.randrange(2)}",
            script=follow if stays else None,
            folder=folder,
            trains_here=trains_here,
            max_copy_mb=self.random.choice([BELOW_LARGE_MB, 500]),
        )
        assert outcome.status != REFUSED or any(run.folder.name == folder for run in self.written)
        if outcome.run and not stays:
            begin(outcome.run)
        if outcome.has_run_on_finish:
            run = self.find_latest(folder)
            assert run.status == 0 and self.inputs[run] == self.projects[folder].read("data.jsonl")
            self.check_arrival(folder)
        return outcome

    def fetch(self, folder):
        outcome = self.projects[folder].fetch(folder=folder)
        assert outcome.status == 0
        self.check_arrival(folder)
        return outcome

    def fetch_path(self, folder):
        return self.projects[folder].fetch(self.random.choice(["out", "best.pt", "."]), folder=folder)

    def fetch_to_full_disk(self, folder):
        with self.projects[folder].fill_disk():
            return self.projects[folder].fetch(folder=folder)

    def clean(self, folder):
        if self.projects[folder].clean(folder).status == 0:
            self.check_machine_is_free()

    def edit(self, folder):
        write(self.projects[folder].path / "data.jsonl", self.make_content())

    def delete_here(self, folder):
        path = self.projects[folder].path / self.random.choice(["out", "merged"])
        self.owed -= set(find_results(path).values())
        shutil.rmtree(path, ignore_errors=True)

    def delete_there(self, folder):
        if paths := sorted(find_results(self.machine.home / folder / "out")):
            path = self.random.choice(paths)
            self.owed -= {content := read(path)} - set(find_results(self.laptop).values())
            for run, results in self.written.items():
                self.written[run] = {name: text for name, text in results.items() if text != content}
            shutil.rmtree(path.parent) if "checkpoint" in path.parent.name else path.unlink()

    # ---- what happens to a run ----

    def make_content(self):
        self.count += 1
        return f"content {self.count}"

    def note_result(self, run, name):
        self.owed.discard(self.written[run].get(name))  # a script may overwrite its own file
        self.written[run][name] = content = self.make_content()
        self.owed.add(content)
        return content

    def save(self, folder):
        self.machine.enlarge_disk()
        (run,) = self.list_active(folder)
        for name in self.random.sample([*LOOSE_FILES, f"../volume/{folder}.pt"], 2):
            content, size = self.note_result(run, name), self.random.choice([0, LARGE])
            if name.startswith("merged"):
                run.save_pretrained("merged", content, size)
            else:
                (run.torch_save if name.endswith(".pt") else run.write)(name, content, size)
        if not run.local:
            self.save_checkpoint(run, KEEP if folder == "tune" else None)

    def save_checkpoint(self, run, keep):
        step, earlier = self.count, self.checkpoints.setdefault(run, {})
        for old in list_steps(run.folder):  # also those of earlier runs, and the one to resume from
            earlier[old] = read(run.folder / f"out/checkpoint-{old}/model.safetensors")
        run.save_checkpoint(step, self.note_result(run, f"out/checkpoint-{step}/model.safetensors"), keep)
        earlier[step] = read(run.folder / f"out/checkpoint-{step}/model.safetensors")
        if keep:  # as the script would have deleted them locally
            self.owed -= {earlier[old] for old in sorted(earlier)[:-keep]}

    def end(self, folder):
        self.save(folder)
        self.list_active(folder)[0].end()

    def crash(self, folder):
        self.machine.enlarge_disk()
        (run,), name = self.list_active(folder), self.random.choice(LOOSE_FILES)
        run.torch_save(name, content := self.note_result(run, name))
        self.stumps.add(content)
        run.end(self.random.choice([1, None]))

    def fill_disk(self, folder):
        self.crash(folder)
        self.machine.fill_disk()

    def restart(self, folder):
        self.machine.restart()


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("SEQUENCES", "3"))))
def test_the_three_rules_hold_after_every_event(project, machine, monkeypatch, seed):
    monkeypatch.setattr(copying, "confirm", lambda question: True)  # of an upload above --max-copy-mb
    sequence = Sequence(seed, project)
    with project.connect("tune") as observer:
        for _ in range(EVENTS):
            sequence.play()
            if judge_machine(observer).is_safe:
                sequence.check_machine_is_free()
            else:
                assert sequence.written
    machine.restart()
    assert [sequence.fetch(folder) for folder in FOLDERS][-1].says_safe
    sequence.check_machine_is_free()
