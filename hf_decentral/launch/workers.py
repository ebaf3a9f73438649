"""This machine's workers: one torchrun, and a guard (see guard.py) around each worker."""

from __future__ import annotations

import ctypes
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
from typing import Any

import psutil

from hf_decentral.launch import guard
from hf_decentral.launch.commands import escape_for_torchrun
from hf_decentral.launched import FOLDER_VARIABLE

_PR_SET_PDEATHSIG = 1
_RELEASE_SECONDS = 2.0  # for killed workers to release their GPU memory
_TRACEBACK_LINES, _OTHER_LINES, _LINE_LENGTH = 30, 6, 500
_RANK_PREFIX = re.compile(r"^\[rank\d+\]: ?")
_RUNNER_FRAME = re.compile(r'^  File "(<frozen runpy>|.*/hf_decentral/run/__\w+__\.py)".*\n(    .*\n)*', re.M)


def start_child_process(command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a process that the terminal's Ctrl-C does not reach, and that is killed when this one ends."""
    prctl = ctypes.CDLL(None).prctl
    return subprocess.Popen(
        command,
        start_new_session=True,
        preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
        **options,
    )


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    return False


@dataclass(frozen=True)
class ProcessExitInfo:
    """How a process ended. A negative status is the signal that killed it."""

    process: str
    status: int
    output: str

    def describe(self) -> str:
        """Return a sentence that says how the process ended."""
        if self.status >= 0:
            return f"{self.process} exited with status {self.status}"
        hint = ", which often means that memory ran out" if self.status == -signal.SIGKILL else ""
        return f"{self.process} was killed by signal {-self.status} ({signal.strsignal(-self.status)}){hint}"

    def get_output_excerpt(self) -> str:
        """Return the end of the process's output for an error report: its last traceback, or else its last
        lines.

        A progress bar that redrew its line appears only once, in its final state.
        """
        lines = [line.rstrip("\r").rpartition("\r")[2] for line in self.output.split("\n")]
        lines = [_RANK_PREFIX.sub("", line)[:_LINE_LENGTH] for line in lines if line.strip()]
        lines = _RUNNER_FRAME.sub("", "\n".join(lines)).split("\n")
        starts = [k for k, line in enumerate(lines) if line.endswith("Traceback (most recent call last):")]
        return "\n".join(lines[starts[-1] :][-_TRACEBACK_LINES:] if starts else lines[-_OTHER_LINES:])


class LocalWorkerProcesses:
    """This machine's worker processes, started under torchrun. Always call :meth:`kill` at the end.

    Args:
        flags: torchrun's flags for the rendezvous.
        words: the module and arguments that each worker runs with ``python -m``.
        variables: extra environment variables for the workers.
    """

    def __init__(
        self, processes: int, flags: Sequence[str], words: Sequence[str], variables: Mapping[str, str]
    ) -> None:
        self._processes = processes
        self._signalled = False
        self._exits: dict[int, ProcessExitInfo] = {}
        self._temporary = tempfile.TemporaryDirectory(prefix="hf-decentral-", ignore_cleanup_errors=True)
        folder = self.folder = self._temporary.name
        self._lock = os.open(folder, os.O_RDONLY)
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        python = sys.executable
        torchrun = [python, "-m", "torch.distributed.run", *flags, f"--nproc-per-node={processes}"]
        torchrun += ["--max-restarts=0", f"--log-dir={folder}", "--no-python"]
        worker = [python, "-I", "-S", guard.__file__, folder, python, "-u", "-m", *words]
        self._torchrun = start_child_process(
            [*torchrun, *escape_for_torchrun(worker)], env=os.environ | variables | {FOLDER_VARIABLE: folder}
        )

    def poll(self) -> list[ProcessExitInfo]:
        """Return the exit records of the workers that have ended so far, in order, plus torchrun's if it
        ended early.
        """
        status = self._torchrun.poll()
        for rank in set(range(self._processes)) - self._exits.keys():
            with suppress(FileNotFoundError):
                report = json.loads(Path(self.folder, f"{rank}.json").read_text())
                self._exits[rank] = ProcessExitInfo(
                    f"worker {report['rank']}", report["status"], report["output"]
                )
        if status is not None and len(self._exits) < self._processes:
            return [*self._exits.values(), ProcessExitInfo("torchrun", status, "")]
        return list(self._exits.values())

    def have_ended(self) -> bool:
        """Return whether all of this machine's workers have exited."""
        return len(self.poll()) >= self._processes or self._torchrun.returncode is not None

    def send_signal(self, signum: int) -> None:
        """Send a signal to the workers. Calls after the first do nothing."""
        if not self._signalled:
            self._signalled = True
            guard.write_atomically(os.path.join(self.folder, guard.SIGNAL_FILE), str(int(signum)))

    def kill(self) -> None:
        """Kill torchrun and everything below it."""
        family = []
        if self._torchrun.poll() is None:
            with suppress(psutil.Error):
                family = psutil.Process(self._torchrun.pid).children(recursive=True)
        self._torchrun.kill()
        self._torchrun.wait()
        for process in family:
            with suppress(psutil.Error):
                process.kill()
        deadline = time.monotonic() + _RELEASE_SECONDS
        while any(map(_is_alive, family)) and time.monotonic() < deadline:
            time.sleep(0.02)
        os.close(self._lock)  # ends guards that were not found
        self._temporary.cleanup()
