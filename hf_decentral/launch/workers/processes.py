"""This machine's workers, each under a guard (see guard.py).

They get torchrun's variables, but not torchrun: its store cannot be kept on loopback, it reports a failed
worker only after the others have ended, and it kills workers that are saving.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from hf_decentral.job.checkpoint.launcher_files import is_running
from hf_decentral.launch import guard
from hf_decentral.script_patches.failure import CONSEQUENCE_FILE, PERMANENT_FILE
from hf_decentral.utils.launched import FOLDER_VARIABLE

_RELEASE_SECONDS = 2.0  # for killed workers to release their GPU memory
_TRACEBACK_LINES = 30
_OTHER_LINES = 6
_LINE_LENGTH = 500
_RANK_PREFIX = re.compile(r"^\[rank\d+\]: ?")
_ERROR_START = re.compile(r"Traceback \(most recent call last\):$|^\w+ \(worker \d+\): ")
_RUNNER_FRAME = re.compile(
    r'^  File "(<frozen runpy>|.*/hf_decentral/(run|script_patches/__init__)\.py)".*\n(    .*\n)*', re.M
)


@dataclass(frozen=True)
class ProcessExitInfo:
    """How a process ended. A negative status is the signal that killed it."""

    process: str
    status: int
    output: str
    is_consequence: bool = False
    is_permanent: bool = False

    def describe(self) -> str:
        """Return a sentence that says how the process ended, for its output excerpt to follow."""
        if self.status >= 0:
            return f"{self.process} exited with status {self.status}"
        hint = ", which often means that memory ran out" if self.status == -signal.SIGKILL else ""
        text = f"{self.process} was killed by signal {-self.status} ({signal.strsignal(-self.status)}){hint}"
        return f"{text}. Its last output, which may be unrelated" if self.get_output_excerpt() else text

    def get_output_excerpt(self) -> str:
        """Return the end of the process's output for an error report: its last traceback, or else its last
        lines.

        A progress bar that redrew its line appears only once, in its final state.
        """
        lines = [line.rstrip("\r").rpartition("\r")[2] for line in self.output.split("\n")]
        lines = [_RANK_PREFIX.sub("", line)[:_LINE_LENGTH] for line in lines if line.strip()]
        lines = _RUNNER_FRAME.sub("", "\n".join(lines)).split("\n")
        starts = [k for k, line in enumerate(lines) if _ERROR_START.search(line)]
        return "\n".join(lines[starts[-1] :][-_TRACEBACK_LINES:] if starts else lines[-_OTHER_LINES:])


class LocalWorkerProcesses:
    """This machine's worker processes. Always call :meth:`kill` at the end.

    Args:
        ranks: the variables that give each worker its place in the run.
        words: the module and arguments that each worker runs with ``python -m``.
        variables: extra environment variables for the workers.
    """

    def __init__(
        self, ranks: Sequence[Mapping[str, str]], words: Sequence[str], variables: Mapping[str, str]
    ) -> None:
        self._signalled = False
        self._exits: dict[int, ProcessExitInfo] = {}
        self._temporary = tempfile.TemporaryDirectory(prefix="hf-decentral-", ignore_cleanup_errors=True)
        folder = self.folder = self._temporary.name
        self._lock = os.open(folder, os.O_RDONLY)
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        python = sys.executable
        command = [python, "-I", "-S", guard.__file__, folder, python, "-u", "-m", *words]
        common = {**os.environ, **variables, FOLDER_VARIABLE: folder}
        self._names = [f"worker {own['RANK']}" for own in ranks]
        # In sessions of their own, so that the terminal's Ctrl-C reaches only the launcher.
        self._guards = [
            subprocess.Popen(
                command,
                env={**common, **own, "TORCHELASTIC_ERROR_FILE": f"{folder}/error{index}.json"},
                start_new_session=True,
            )
            for index, own in enumerate(ranks)
        ]

    def poll(self) -> list[ProcessExitInfo]:
        """Return the exit records of the workers that have ended so far, in order."""
        for index in set(range(len(self._guards))) - self._exits.keys():
            status = self._guards[index].poll()
            name = self._names[index]
            try:
                report = json.loads(Path(self.folder, f"{index}.json").read_text())
                marks = (Path(self.folder, file.format(index)) for file in (CONSEQUENCE_FILE, PERMANENT_FILE))
                kind = map(Path.exists, marks)
                self._exits[index] = ProcessExitInfo(name, report["status"], report["output"], *kind)
            except FileNotFoundError:
                if status is not None:
                    self._exits[index] = ProcessExitInfo(f"the parent of {name}", status, "")
        return list(self._exits.values())

    def have_ended(self) -> bool:
        """Return whether all of this machine's workers have exited."""
        return len(self.poll()) == len(self._guards)

    def send_signal(self, signum: int) -> None:
        """Send a signal to the workers. Calls after the first do nothing."""
        if not self._signalled:
            self._signalled = True
            guard.write_atomically(os.path.join(self.folder, guard.SIGNAL_FILE), str(int(signum)))

    def name_successor(self, *arguments: str) -> None:
        """Have rescue.py run with these arguments if this launcher is killed."""
        command = [sys.executable, "-m", "hf_decentral.launch.workers.rescue", self.folder, *arguments]
        guard.write_atomically(os.path.join(self.folder, guard.SUCCESSOR_FILE), json.dumps(command))

    def kill(self) -> None:
        """Kill the workers and everything below them."""
        family = []
        for parent in self._guards:
            if parent.poll() is None:
                with suppress(psutil.Error):
                    family += psutil.Process(parent.pid).children(recursive=True)
            with suppress(ProcessLookupError):
                os.killpg(parent.pid, signal.SIGKILL)
            parent.wait()
        for process in family:
            with suppress(psutil.Error):
                process.kill()
        deadline = time.monotonic() + _RELEASE_SECONDS
        while any(is_running(process.pid) for process in family) and time.monotonic() < deadline:
            time.sleep(0.02)
        os.close(self._lock)
        self._temporary.cleanup()
