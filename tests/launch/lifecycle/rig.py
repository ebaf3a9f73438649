"""A rented machine that is a local folder, and needs no root, sshd or torch.

The commands, their phases, the agent and rsync are real. ssh is a script that runs its command in the
machine's home folder. No package is installed, and a test writes and declares files in place of the workers.
"""

import io
import json
import os
import shlex
import shutil
import signal
import sys
import time
from contextlib import closing, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from unittest import mock

import pytest
import typer
from typer.testing import CliRunner

from hf_decentral.cli.app import add_command
from hf_decentral.cli.runs import StatusCommand
from hf_decentral.errors import LaunchError
from hf_decentral.launch.job import control, launcher
from hf_decentral.launch.job.cleaning import clean_machines
from hf_decentral.launch.job.detached import DetachedTraining
from hf_decentral.launch.job.local import LocalTraining
from hf_decentral.launch.job.status import read_status
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.remote.agent.records import StoredRun, is_locked
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.sync.upload import setup
from hf_decentral.launch.sync.upload.packages import InstalledPackages
from hf_decentral.launch.sync.upload.plan import PYTHON_VERSION
from hf_decentral.utils.launched import RUN_VARIABLE, append_output
from tests.launch.lifecycle.agents import count_bytes

REFUSED = 2
LARGE, BELOW_LARGE_MB = 20_000, 0.01
"""The bytes of a large file, and a value of --max-copy-mb that leaves it behind."""
MARKS = [pytest.mark.processes, pytest.mark.quick]
"""For every test."""
SSH = """
while [ "$1" != rented ]; do [ "$1" = -O ] && exit 0; shift; done; shift
cd {root}/home || exit 255
exec env -i HOME="$PWD" PATH={path} SHELL={root}/login sh -c "$*"
"""
# It runs the agent, passes every check, and as a launcher waits for the test to name its exit status.
PYTHON = f"""
case $1 in
    -I) cd "$(mktemp -d "${{HOME%/*}}/connection.XXXXXX")" && mkfifo in out && printf %s "$PATH" >path
        pwd >../agents; exec 3<&0; cat <&3 >in 2>&- & exec cat out ;;
    -c) printf '{{"path": "%s", "version": "{PYTHON_VERSION}", "packages": {{}}, "sites": []}}' "$0" ;;
    -m) read status <"$HOME/../${RUN_VARIABLE}"; exit "${{status:-1}}" ;;
esac
"""


@cache
def make_empty_environment():
    installed = InstalledPackages()
    installed.packages, installed.wheels = [], {}
    return installed


@contextmanager
def inside(folder):
    before = os.getcwd()
    os.chdir(folder)
    try:
        yield
    finally:
        os.chdir(before)


def write(path, text, size=0):
    path = Path(os.path.normpath(path))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text.ljust(size))
    os.utime(path, ns=(time.time_ns(),) * 2)  # the disk's own clock ticks slower than a test writes


def read(path):
    return path.read_text(errors="replace").rstrip() if path.is_file() else None


def write_program(path, text):
    write(path, f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


class Machine:
    """The machine ``rented``."""

    def __init__(self, root, agent_requests):
        self.root, self.home, self.runs = root, root / "home", []
        self.ssh, self.python = str(root / "connect"), str(root / "bin/python3")
        self.home.mkdir(parents=True)
        (root / "agents").symlink_to(agent_requests)
        path = shlex.quote(f"{root}/bin:{os.path.dirname(shutil.which('rsync'))}:{os.defpath}")
        write_program(Path(self.ssh), SSH.format(root=shlex.quote(str(root)), path=path))
        write_program(Path(self.python), PYTHON)
        write_program(root / "login", "echo hf-decentral-end")
        write_program(root / "bin/nvidia-smi", "exit 1")

    def restart(self):
        """Kill all runs, and erase all but the working folders, as a pod's restart does."""
        self.close()
        shutil.rmtree(self.home / ".cache", ignore_errors=True)

    def fill_disk(self):
        write(self.root / "quota", str(count_bytes(self.home)))

    def enlarge_disk(self):
        (self.root / "quota").unlink(missing_ok=True)

    def close(self):
        for run in self.runs:
            if run.is_active:
                run.end(None)
        shutil.rmtree(self.home / ".cache/hf-decentral/idle", ignore_errors=True)  # ends its watcher


class Worker:
    """Writes files in a working folder, and declares them as the libraries' patched functions do."""

    def __init__(self, folder, outputs):
        self.folder, self._outputs = folder, outputs

    def declare(self, name, **details):
        with inside(self.folder):
            append_output(self._outputs, name, **details)

    def write(self, name, text, size=0):
        write(self.folder / name, text, size)

    def torch_save(self, name, text, size=0):
        self.declare(name, is_file=True)
        self.write(name, text, size)

    def save_pretrained(self, name, text, size=0):
        self.declare(name)
        self.write(f"{name}/config.json", "{}")
        self.write(f"{name}/model.safetensors", text, size)

    def save_checkpoint(self, step, text, keep=None, best=None):
        self.declare("out", keep=keep)
        state = {"global_step": step, "log": text, "best_model_checkpoint": best and f"out/checkpoint-{best}"}
        self.write(f"out/checkpoint-{step}/model.safetensors", text)
        self.write(f"out/checkpoint-{step}/trainer_state.json", json.dumps(state))
        steps = sorted(list_steps(self.folder), key=lambda other: (other == best, other))
        for old in steps[:-keep] if keep else ():
            shutil.rmtree(self.folder / f"out/checkpoint-{old}")


def list_steps(folder):
    return sorted(int(path.name.partition("-")[2]) for path in folder.glob("out/checkpoint-*"))


class Run(Worker):
    """A run's remote part. ``local`` is the local worker, or None if the run is detached."""

    def __init__(self, machine, folder, run_id, local=None):
        self._stored = StoredRun.find(str(machine.home / folder), run_id)
        super().__init__(machine.home / folder, self._stored.outputs)
        self.id, self.local, self.is_active, self.status = run_id, local, True, None
        self._held = self._stored.start() if local else (machine.root / run_id).open("w")
        machine.runs.append(self)

    def end(self, status=0):
        """End with an exit status, or for None as by a kill."""
        self.is_active, self.status = False, status
        with self._held:
            if self.local and status is not None:
                self._stored.write_status(status)
            elif status is not None:
                self._held.write(f"{status}\n")
            elif not self.local:
                os.killpg(self._stored.record.group, signal.SIGKILL)
        deadline = time.monotonic() + 30
        while is_locked(self._stored.lock):
            assert time.monotonic() < deadline


@dataclass
class Outcome:
    """What a command has done. ``run`` is the one that it has started."""

    status: int = 0
    text: str = ""
    has_run_on_finish: bool = False
    run: Run | None = None

    @property
    def says_safe(self):
        return "It is safe to stop renting" in self.text


class Project:
    """A folder on the local machine, with the commands that its user types."""

    def __init__(self, path, machine):
        self.path, self.machine, self._mark = path, machine, path.with_name(f"{path.name}-finished")
        write(path / "train.py", "# trains")
        write(path / "data.jsonl", f"samples of {path.name}")

    def launch(self, *arguments, script=None, folder="tune", trains_here=False, **flags):
        """Launch, and have ``script(run)`` act as the workers. Without one, leave once the run has begun."""
        flags = {"setup": True, "on_finish": f"touch {shlex.quote(str(self._mark))}", **flags}
        options = LaunchOptions(
            ["train.py", "data.jsonl", *arguments],
            ssh=[f"rented:{folder}"],
            ssh_command=self.machine.ssh,
            remote_python=self.machine.python,
            processes=int(trains_here),
            **flags,
        )
        outcome = Outcome()

        def train(run_id, local=None):
            outcome.run = run = Run(self.machine, folder, run_id, local)
            if script:
                script(run)
                if run.is_active:
                    run.end()
            return run

        with (
            mock.patch.multiple(launcher, **make_trainings(self.machine, train)),
            mock.patch.object(setup, "InstalledPackages", return_value=make_empty_environment()),
        ):
            return self._type(lambda: launcher.launch(options), outcome)

    def start(self, *arguments, **flags):
        """Return a new run that nobody follows."""
        outcome = self.launch(*arguments, **flags)
        assert outcome.run, outcome.text
        return outcome.run

    def attach(self, run):
        return self._type(lambda: control.attach(run.id), Outcome())

    def fetch(self, *paths, folder="tune"):
        return self._type(lambda: int(not control.fetch(self.reach(folder), paths)), Outcome())

    def clean(self, folder="tune"):
        return self._type(lambda: clean_machines(self.reach(folder).parse_targets(), True), Outcome())

    def forget(self, ids):
        """Type ``status --forget IDS``."""
        add_command(app := typer.Typer(), "status", StatusCommand)
        with inside(self.path):
            return CliRunner().invoke(app, ["--forget", ids], catch_exceptions=False)

    def read_status(self):
        with inside(self.path):
            return read_status("", None).to_json()

    def connect(self, folder):
        return closing(RemoteMachine(self.reach(folder).parse_targets()[0]))

    def reach(self, folder):
        return control.choose_machines(f"rented:{folder}", self.machine.ssh)

    def _type(self, command, outcome):
        with inside(self.path), redirect_stderr(io.StringIO()) as output, redirect_stdout(output):
            try:
                outcome.status = command()
            except LaunchError as error:
                outcome.status = REFUSED
                output.write(f"{error}\n")
        outcome.text, outcome.has_run_on_finish = output.getvalue(), self._mark.exists()
        self._mark.unlink(missing_ok=True)
        print(outcome.text, end="", file=sys.__stdout__, flush=True)  # for the report of a failed test
        return outcome

    @contextmanager
    def wrap_rsync(self, line):
        """Run a line of sh in place of the local rsync, which it knows as ``$rsync``."""
        folder = self.machine.root / "wrapped"
        write_program(folder / "rsync", f"rsync={shlex.quote(shutil.which('rsync'))}\n{line}")
        with mock.patch.dict(os.environ, PATH=f"{folder}:{os.environ['PATH']}"):
            yield

    def fill_disk(self):
        """Let no large file arrive, inside a ``with`` block."""
        return self.wrap_rsync('trap "" XFSZ; ulimit -f 8; exec "$rsync" "$@"')

    def read(self, name):
        return read(self.path / name)

    def read_kept(self, pattern):
        """Return the content of the files that match in the launches' folders."""
        return sorted(map(read, self.path.glob(f".hf-decentral/*/{pattern}")))


def make_trainings(machine, train):
    """Return the launcher's two kinds of training, with ``train`` in place of the workers."""

    class Detached(DetachedTraining):
        def start(self, has_new_machines):
            os.mkfifo(machine.root / self._id)
            super().start(has_new_machines)
            train(self._id)

        def follow(self, run):
            is_left = any(other.is_active for other in machine.runs if other.id == run.id)
            return None if is_left else super().follow(run)

    class Local(LocalTraining):
        prepare = check = start = lambda *_: False

        def follow(self, run):
            self._run = train(run.id, Worker(Path.cwd(), run.path.absolute() / "outputs"))
            return None if self._run.is_active else super().follow(run)

        def _train(self, signals):
            return (1, {1: "it was lost"}) if self._run.status is None else (self._run.status, {})

    return {"DetachedTraining": Detached, "LocalTraining": Local}
