"""Tell the workers of one machine how far each has come, and which paths it has changed.

A *stage* is the part of a script between two calls for which all workers must meet, such as ``train()`` or a
barrier. A worker that has begun a later stage than another is waiting for it, and changes no file meanwhile.
"""

from __future__ import annotations

import atexit
import io
import json
import os
import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from hf_decentral.utils.launched import FOLDER_VARIABLE


def find_shared_folder() -> Path | None:
    """Return the temporary folder that the launcher has for this machine's workers, if they are several."""
    if int(os.environ.get("LOCAL_WORLD_SIZE") or 1) == 1:
        return None
    if folder := os.environ.get(FOLDER_VARIABLE):
        return Path(folder)
    attempt = Path(os.environ.get("TORCHELASTIC_ERROR_FILE", "")).parent.parent  # torchrun's
    return attempt if attempt.name.startswith("attempt_") else None


class SkippedChange(NamedTuple):
    """A change that a worker has skipped at a path of the first worker: by default a deletion."""

    stage: int
    noticed_at: float  # by time.monotonic()
    target: str = ""  # of a move
    content: str | None = None  # of a short file, in hexadecimal


@dataclass
class Progress:
    """One worker's stage and file operations, as the journal records them.

    Attributes:
        processes: the ids of its running processes, since a script may start another. None before the first.
        changed: by path, the last stage in which the worker has written, created, moved or deleted it.
        changed_below: the same by folder, for the paths inside it.
        calls: how often it has written, deleted or read back each path in this stage, by a checksum.
        writing: the files that it has open for writing.
        polled_in: the last stage in which it has kept looking at one path, or has given up waiting.
        pause: while the first worker waits for the others, the paths that it will change and remove.
        turn: how often the first worker has paused or resumed; for another, that count when it last waited.
    """

    stage: int = 0
    processes: set[int] | None = None
    changed: dict[str, int] = field(default_factory=dict)
    changed_below: dict[str, int] = field(default_factory=dict)
    calls: Counter[int] = field(default_factory=Counter)
    writing: set[str] = field(default_factory=set)
    polled_in: int = -1
    pause: list[str] | None = None
    turn: int = 0

    def has_finished(self, stage: int) -> bool:
        """Return whether the worker has begun a later stage, or has ended."""
        return self.stage > stage or self.processes == set()

    def has_changed(self, path: str, stage: int) -> bool:
        """Return whether the worker has changed a path or something inside it, in this stage or later."""
        return max(self.changed.get(path, -1), self.changed_below.get(path, -1)) >= stage

    def has_affected(self, path: str, stage: int) -> bool:
        """Return :meth:`has_changed`, or whether the same holds for a folder that has the path in it."""
        is_in_changed_folder = any(self.changed.get(folder, -1) >= stage for folder in list_folders(path))
        return is_in_changed_folder or self.has_changed(path, stage)


class Journal:
    """A file to which all workers of a machine append, and from which each follows the others.

    Attributes:
        skipped: by path, the skipped changes that no later change has outdated.
    """

    def __init__(self, shared_folder: Path, local_rank: int) -> None:
        self.local_rank = local_rank
        self.skipped: dict[str, SkippedChange] = {}
        self.workers = defaultdict[int, Progress](Progress)
        self._file = os.open(shared_folder / "file journal", os.O_CREAT | os.O_RDWR | os.O_APPEND, 0o600)
        self._offset = 0
        self._partial_line = b""
        self.record("start", os.getpid())
        atexit.register(lambda: self.record("end", os.getpid()))

    def record(self, event: str, subject: object = "") -> None:
        """Append this worker's event: start, end, stage, call, poll, turn, change, skip, open or close."""
        with suppress(OSError):  # a full temporary folder must not fail the script
            os.write(self._file, f"{json.dumps([self.local_rank, event, subject])}\n".encode())

    def read_stage(self) -> int:
        """Update ``workers``, each one's progress by local rank, and return this worker's stage."""
        while added := os.pread(self._file, io.DEFAULT_BUFFER_SIZE, self._offset):
            self._offset += len(added)
            *lines, self._partial_line = (self._partial_line + added).split(b"\n")
            for line in lines:
                with suppress(ValueError):  # a line that a full disk has cut short
                    self._apply_event(*json.loads(line))
        return self.workers[self.local_rank].stage

    def _apply_event(self, local_rank: int, event: str, subject: Any) -> None:
        worker = self.workers[local_rank]
        match event, subject:
            case "start", int(process):
                worker.processes = (worker.processes or set()) | {process}
            case "end", int(process):
                worker.processes = (worker.processes or set()) - {process}
            case "stage", _:
                worker.stage += 1
                worker.calls.clear()
            case "call", int(call):
                worker.calls[call] += 1
            case "poll", _:
                worker.polled_in = worker.stage
            case "turn", [turn, pause]:
                worker.turn = turn
                worker.pause = pause
            case "change", str(path):
                worker.changed[path] = worker.stage
                worker.changed_below |= dict.fromkeys(list_folders(path), worker.stage)
                self._forget_skipped(path)
            case "skip", [path, target, content]:
                self._forget_skipped(path)
                self.skipped[path] = SkippedChange(worker.stage, time.monotonic(), target, content)
            case "open", str(path):
                worker.writing.add(path)
            case "close", str(path):
                worker.writing.discard(path)

    def _forget_skipped(self, path: str) -> None:
        for outdated in (path, *list_folders(path)):
            self.skipped.pop(outdated, None)


def list_folders(path: str) -> list[str]:
    """Return the folders that contain an absolute path."""
    names = path.split(os.sep)
    return [os.sep.join(names[:count]) for count in range(2, len(names))]
