"""``logs``, ``stop`` and ``--on-idle`` while a launch still sets up its machine."""

import os
import signal
import subprocess
import sys

import pytest

from hf_decentral.launch.job import control
from hf_decentral.launch.remote.agent.records import StoredRun, take_lock
from hf_decentral.launch.remote.launch_folder import Launch, LaunchFolder
from hf_decentral.launch.sync.upload.setup import MachineSetup
from tests.launch.lifecycle.rig import MARKS, REFUSED, read
from tests.launch.rig import wait_until

pytestmark = MARKS


@pytest.mark.exhaustive
def test_logs_follows_a_run_from_its_setup_beyond_the_end_of_its_launcher(project, tmp_path, monkeypatch):
    carry_out, shown, followers = MachineSetup.carry_out, tmp_path / "shown", []

    def follow_and_carry_out(setup, uses_gpus):
        command = [sys.executable, "-m", "hf_decentral.cli", "logs", "-f"]
        with shown.open("w") as output:
            followers.append(subprocess.Popen(command, stdout=output, env=terminal))
        wait_until(lambda: "Setting up" in read(shown))
        return carry_out(setup, uses_gpus)

    terminal = dict(os.environ)
    monkeypatch.setattr(MachineSetup, "carry_out", follow_and_carry_out)
    run, (logs,) = project.start(), followers
    StoredRun.find(str(run.folder), run.id).output.write_text("step 2\n")
    wait_until(lambda: "step 2" in read(shown) or logs.poll() is not None)
    assert logs.poll() is None
    run.end()
    assert logs.wait() == 0 and read(shown).count("step 2") == 1


def test_stop_ends_the_setup_and_spares_the_run_before_it(project, capsys):
    earlier, folder = project.start(), LaunchFolder()
    folder.create()
    with take_lock(folder.path / "lock") as lock:
        launcher = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[lock.fileno()])
    with launcher:
        started = LaunchFolder.find_run("").launch.started + 1
        folder.save(Launch(started=started, process=launcher.pid, is_detached=True, is_preparing=True))
        control.attach("", stops=True)
    assert launcher.returncode == -signal.SIGTERM and "has not started" in capsys.readouterr().err
    assert [(run["id"], run["state"]) for run in project.read_status()["runs"]] == [(earlier.id, "running")]


def test_on_idle_follows_a_failed_setup(project, machine):
    with project.wrap_rsync('[ "$1" = --version ] && exec "$rsync" "$@"; exit 1'):
        assert project.launch(on_idle="touch stopped", idle_time=0.1).status == REFUSED
    wait_until((machine.home / "tune/stopped").exists)
