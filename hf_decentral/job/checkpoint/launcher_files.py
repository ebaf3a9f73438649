"""The files through which a launcher has its workers save their last complete step after a failure.

A worker writes that checkpoint under a hidden name. The launcher gives it its real name once the workers are
gone, because one of them may still be inside a regular save of the same step, which it would roll back.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path
from typing import Any

import psutil
from filelock import FileLock

from hf_decentral.utils.combinations import FALLS_BACK, SAVE_ON_LOSS
from hf_decentral.utils.files import write_atomically
from hf_decentral.utils.launched import FOLDER_VARIABLE, declare_output_folder

RESUME_VARIABLE = "HF_DECENTRAL_RESUME"
"""On any one machine, replaces ``resume_from_checkpoint`` of the script's first ``train()``."""
CALL_VARIABLE = "HF_DECENTRAL_RESUME_CALL"
"""Selects a later ``train()`` for that, counted from 1."""


@dataclass(frozen=True)
class WorkerSaveStatus:
    """What a worker has saved, and whether it still can.

    Attributes:
        path: its latest checkpoint, which is of ``step`` in the script's ``call``-th ``train()``. ``call`` is
            0 in a script's own loop.
        is_ready: whether it is going to answer a request to save.
        is_rescued: whether ``path`` holds the last complete step.
        problem: why that step is not saved.
        staged: the hidden folder that it writes to, beside ``path``.
        has_ended: whether its last ``train()`` has returned.
        earlier: the checkpoint before a rescued one, if all machines have it.
        repeat_seconds: the time that the steps between those two checkpoints took.
        send_seconds: the time to send the rescued one to another machine; 0 if that is unknown or needless.
    """

    path: str = ""
    step: int = 0
    call: int = 0
    is_ready: bool = False
    is_rescued: bool = False
    problem: str = "no Trainer was training"
    staged: str = ""
    has_ended: bool = False
    earlier: str = ""
    repeat_seconds: float = 0.0
    send_seconds: float = 0.0


class RescueFolder:
    """A part of the launcher's temporary folder. It exists only in a run that needs all its machines."""

    def __init__(self, launcher_folder: str) -> None:
        self.path = Path(launcher_folder, "rescue")
        self.request = self.path / "request"

    @classmethod
    def find(cls) -> RescueFolder | None:
        """Return this worker's folder, or None if its launcher does not use one."""
        name = os.environ.get(FOLDER_VARIABLE)
        if not name:
            return None
        folder = cls(name)
        return folder if folder.path.is_dir() else None

    def write_status(self, status: WorkerSaveStatus) -> None:
        """Replace this worker's status."""
        # A full temporary folder must not end the training.
        with suppress(OSError), write_atomically(self.path / f"{os.getpid()}.json") as temporary:
            temporary.write_text(json.dumps(asdict(status)), encoding="utf-8")

    def read_statuses(self) -> dict[int, WorkerSaveStatus]:
        """Return the statuses of this machine's workers by process id."""
        return {int(p.stem): WorkerSaveStatus(**json.loads(p.read_bytes())) for p in self.path.glob("*.json")}

    def exclude_other_workers(self) -> FileLock:
        """Return a context that waits until no other worker of this machine is inside it."""
        return FileLock(self.path / "lock")

    def make_gather(self, pids: Sequence[int]) -> Callable[[Any], list[Any]]:
        """Return a gather of JSON values among these workers, whose process groups may be stuck.

        It raises ProcessLookupError once one of them has ended or given up.
        """
        rounds = count()

        def read(pid: int, number: int) -> Any:
            path = self.path / f"{pid}.{number}"
            while not path.exists():
                status = self.read_statuses()[pid]
                if not (status.is_ready and is_running(pid)) and not path.exists():
                    raise ProcessLookupError(
                        "a shard's process had ended" if status.is_ready else status.problem
                    )
                time.sleep(0.02)
            return json.loads(path.read_bytes())

        def gather(value: Any) -> list[Any]:
            number = next(rounds)
            with write_atomically(self.path / f"{os.getpid()}.{number}") as temporary:
                temporary.write_text(json.dumps(value), encoding="utf-8")
            return [read(pid, number) for pid in pids]

        return gather if len(pids) > 1 else lambda value: [value]


def is_running(pid: int) -> bool:
    """Return whether a process exists, and is neither a zombie nor stopped."""
    with suppress(psutil.Error):
        return psutil.Process(pid).status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_STOPPED)
    return False


def report_loop_checkpoint(path: Path) -> None:
    """Tell the launcher of a checkpoint that a script's own loop has saved."""
    declare_output_folder(path)
    folder = RescueFolder.find()
    if folder and not folder.read_statuses().get(os.getpid(), WorkerSaveStatus()).is_ready:
        folder.write_status(WorkerSaveStatus(str(path), problem=FALLS_BACK[SAVE_ON_LOSS]["a loop"]))
