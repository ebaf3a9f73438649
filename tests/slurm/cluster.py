"""A real Slurm cluster of two nodes, in namespaces of its own; daemons.py starts it."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from tests.scripts.launches import CONFIGS, ROOT, environment
from tests.slurm import daemons

PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
needs_slurm = pytest.mark.needs("root", "iproute2", "util-linux", "slurm-wlm", "munge")
ENDED = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL")
PATIENCE = 600  # seconds for any one event


class Cluster:
    """Runs commands on the login node, in ``folder``, which has the launch files as after ``init``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        shutil.copytree(CONFIGS, folder / CONFIGS.name)
        inherited = environment(PATH=PATH, SLURM_CONF=str(daemons.CONFIGURATION))
        foreign = re.compile(
            r"SBATCH_|SRUN_|SQUEUE_|SLURM_(?!CONF)|GLOO_"
        )  # of a cluster that runs the tests
        self.variables = {name: value for name, value in inherited.items() if not foreign.match(name)}

    def __enter__(self) -> Cluster:
        unshare = ["unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
        with (self.folder / "daemons.log").open("w") as log:
            self._process = subprocess.Popen(
                [*unshare, sys.executable, "-IS", daemons.__file__, str(self.folder)],
                env=self.variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        try:
            assert self._process.stdout.readline() == b"started\n", self.read_logs()
            (self.first_pid,) = (child.pid for child in psutil.Process(self._process.pid).children())
            idle = "sinfo --noheader --Node --states=idle --responding --format=%N"
            self.wait_until(lambda: self.run(*idle.split(), check=False).stdout.split() == daemons.NODES)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._process.communicate(timeout=60)
        finally:
            self._process.kill()  # --kill-child ends the daemons

    def read_logs(self) -> str:
        paths = sorted(path for pattern in ("*.log", "**/slurm-*.out") for path in self.folder.glob(pattern))
        return "\n".join(f"--- {path.name}\n{path.read_text(errors='replace')[-5000:]}" for path in paths)

    def run(self, *command: object, check: bool = True, **variables: str) -> subprocess.CompletedProcess[str]:
        enter = ["nsenter", f"--target={self.first_pid}", "--net", "--uts", "--pid", "--mount"]
        result = subprocess.run(
            [*enter, "env", f"--chdir={self.folder}", *map(str, command)],
            env=self.variables | variables,
            capture_output=True,
            text=True,
        )
        assert not (check and result.returncode), result.stdout + result.stderr + self.read_logs()
        return result

    def wait_until(self, condition: Callable[[], object], seconds: float = 0.5) -> None:
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline, self.read_logs()
            time.sleep(seconds)

    def submit(self, name: str, *arguments: object, options: str = "", **variables: str) -> Job:
        """Submit a file of scripts/slurm, by default for one of the four GPUs on each of two nodes."""
        flags = ["--parsable", "--nodes=2", "--gpus-per-node=1", *options.split()]
        result = self.run("sbatch", *flags, ROOT / "scripts" / "slurm" / name, *arguments, **variables)
        return Job(self, result.stdout.strip())


class Job:
    def __init__(self, cluster: Cluster, number: str) -> None:
        self.cluster, self.number = cluster, number

    def read(self, name: str) -> str:
        return re.search(rf"\b{name}=(\S*)", self.cluster.run("scontrol", "show", "job", self.number).stdout)[
            1
        ]

    def update(self, *settings: str) -> None:
        self.cluster.run("scontrol", "update", f"JobId={self.number}", *settings)

    @property
    def log(self) -> str:
        path = next(self.cluster.folder.glob(f"**/slurm*-{self.number}.out"), None)
        return path.read_text(errors="replace") if path else ""

    @property
    def has_traceback(self) -> bool:
        """Whether the log has a traceback, other than the one of torchrun's exit barrier.

        After the workers have ended, the first node's torchrun may close its store before the other node has
        left that barrier. torchrun logs this, with the same prefix on every line, and still succeeds.
        """
        log = self.log
        for prefix in re.findall(r"(E\d{4} \S+ \d+ torch/\S+\]) Error waiting on exit barrier", log):
            log = log.replace(f"{prefix} Traceback", "")
        return "Traceback" in log

    def wait_for(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, and fail at once if the job ends without it."""
        self.cluster.wait_until(lambda: condition() or self.read("JobState") in ENDED, seconds=1)
        assert condition(), self.cluster.read_logs()

    def end(self) -> str:
        self.cluster.wait_until(lambda: self.read("JobState") in ENDED, seconds=1)
        return self.read("JobState")

    def approach_time_limit(self) -> None:
        """Leave the job four to five minutes, so that Slurm sends its notice at its next check."""
        hours, minutes, _ = map(int, self.read("RunTime").split(":"))
        self.update(f"TimeLimit={60 * hours + minutes + 5}")

    def release_after_requeue(self) -> None:
        """Wait until the job is in the queue again, and spare it Slurm's two minutes of delay."""
        self.wait_for(lambda: self.read("JobState") == "PENDING")
        time.sleep(2)  # the nodes refuse a start in the second in which they ended the job
        self.update("TimeLimit=600")
        self.cluster.run("scontrol", "update", f"JobId={self.number}", "StartTime=now", check=False)
