"""The shell scripts that start workers let them save after a signal."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from hf_decentral.tools.experiments import launchers

SBATCH = Path(__file__).parents[3] / "scripts/slurm/train.sbatch"
# Saves only after the test has answered, so a shell that does not wait for it is seen.
LAUNCHER = """#!/bin/sh
trap 'echo signalled; read answer <answer; touch saved; exit 1' TERM
echo "$@" >flags
echo started
while :; do sleep 0.05; done
"""


@pytest.fixture
def launcher(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkfifo("answer")
    path = tmp_path / "srun"
    path.write_text(LAUNCHER)
    path.chmod(0o755)
    return path


@contextmanager
def start(*command, **variables):
    environment = os.environ | {"MACHINE_RANK": "0", "MASTER_ADDR": "127.0.0.1"} | variables
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as shell:
        try:
            yield shell
        finally:
            if shell.poll() is None:  # after a failed assertion, the launcher would wait for ever
                os.killpg(shell.pid, signal.SIGKILL)


def check_it_waits(shell, status=143):
    assert shell.stdout.readline() == "signalled\n" and shell.poll() is None
    Path("answer").write_text("now\n")
    assert shell.wait() == status and Path("saved").exists()
    assert shell.stdout.read() == ""  # no further run


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_commands_pass_a_signal_on_and_wait(launcher, monkeypatch, number):
    monkeypatch.setattr(launchers, "_build_accelerate_command", lambda *_: [str(launcher)])
    Path("commands.sh").write_text(launchers.build_cluster_script([["first"], ["second"]], 2, 2))
    with start("sh", "commands.sh") as shell:
        assert shell.stdout.readline() == "started\n"
        shell.send_signal(number)
        check_it_waits(shell)


@pytest.mark.timeout(60)
def test_a_signal_that_arrives_as_the_launcher_starts_is_passed_on(launcher, monkeypatch):
    monkeypatch.setattr(launchers, "_build_accelerate_command", lambda *_: [str(launcher)])
    script = launchers.build_cluster_script([["first"]], 2, 2)
    # Holds the shell right after its fork, as busy cores may.
    held = script.replace("  launcher=$!", '  until [ -n "$stopped" ]; do sleep 0.05; done\n  launcher=$!')
    assert held != script
    Path("commands.sh").write_text(held)
    with start("sh", "commands.sh") as shell:
        assert shell.stdout.readline() == "started\n"
        shell.terminate()
        check_it_waits(shell)


@pytest.mark.parametrize(("code", "runs"), [(0, 2), (3, 1)])
def test_commands_run_in_turn_until_one_fails(launcher, monkeypatch, code, runs):
    monkeypatch.setattr(
        launchers, "_build_accelerate_command", lambda *_: ["sh", "-c", f"echo run; exit {code}"]
    )
    Path("commands.sh").write_text(launchers.build_cluster_script([["first"], ["second"]], 2, 2))
    with start("sh", "commands.sh") as shell:
        assert shell.stdout.read() == "run\n" * runs and shell.wait() == code


def test_the_batch_script_outlives_its_step(launcher):
    """tests/slurm has the same with a real Slurm, which needs root."""
    for name, answer in (("scontrol", "node"), ("squeue", "COMPLETING")):
        Path(name).write_text(f"#!/bin/sh\necho {answer}")
        Path(name).chmod(0o755)
    slurm = {
        "SLURM_JOB_ID": "1",
        "SLURM_JOB_NUM_NODES": "1",
        "SLURM_JOB_NODELIST": "node",
        "PATH": f"{launcher.parent}:{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    with start("bash", SBATCH, "train.py", **slurm) as shell:
        assert shell.stdout.readline() == "started\n"
        os.killpg(shell.pid, signal.SIGTERM)  # as scancel does
        check_it_waits(shell, status=1)  # no worker has reported a save
    assert "--cpu-bind=none" in Path("flags").read_text().split()
