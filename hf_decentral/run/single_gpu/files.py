"""Keep the workers of one machine from damaging each other's files outside ``train()``.

Each worker counts its operations on a path, and marks them in a folder that all share. An operation is a
*repeat* if another worker has marked the same count. Only repeats are changed, so a file that one worker
writes, as behind a test of the rank, is written as usual. Of a file that several write, the copy of the
machine's first worker stays. No worker waits for another, except for that one to close such a file.
"""

from __future__ import annotations

import atexit
import builtins
import fcntl
import hashlib
import io
import os
import shutil
import stat
import sys
import tempfile
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from hf_decentral.run.deferred import call_after_import
from hf_decentral.run.methods import Method, wrap_function
from hf_decentral.run.single_gpu.role import WorkerRole
from hf_decentral.utils.launched import FOLDER_VARIABLE
from hf_decentral.utils.log import PREFIX, print_status

_APPEND_BUFFER = 1 << 20
_CLOSE_SECONDS, _POLL_SECONDS = 60.0, 0.02


def find_shared_folder() -> Path | None:
    """Return the temporary folder that the launcher has for this machine's workers, if they are several."""
    if int(os.environ.get("LOCAL_WORLD_SIZE") or 1) == 1:
        return None
    if folder := os.environ.get(FOLDER_VARIABLE):
        return Path(folder)
    attempt = Path(os.environ.get("TORCHELASTIC_ERROR_FILE", "")).parent.parent  # torchrun's
    return attempt if attempt.name.startswith("attempt_") else None


class FilePatches:
    """Patches the functions with which a script writes, creates, moves and deletes files."""

    def __init__(self, role: WorkerRole, shared_folder: Path) -> None:
        self._role, self._marks = role, shared_folder.absolute() / "file operations"
        self._marks.mkdir(exist_ok=True)
        self._lock = os.open(self._marks / "lock", os.O_CREAT | os.O_RDWR, 0o600)
        self._caller, self._is_locked = (os.getpid(), threading.get_ident()), False
        self._counts = Counter[str]()
        self._is_first = os.environ.get("LOCAL_RANK") == "0"
        self._announced: set[str] = set()
        for name in ("mkdir", "remove", "unlink", "rename", "replace"):
            wrap_function(os, name, self._change_entry)
        for name in ("rmtree", "move"):
            wrap_function(shutil, name, self._change_entry)
        wrap_function(io, "open", self._open)
        builtins.open = io.open
        call_after_import("torch", lambda: wrap_function(sys.modules["torch"], "save", self._save))

    def _applies_to(self, path: object) -> bool:
        is_script = (os.getpid(), threading.get_ident()) == self._caller and not self._role.is_training
        return is_script and not self._is_locked and isinstance(path, str | os.PathLike)

    def _locate_mark(self, operation: str, path: Any) -> Path:
        """Return the mark of this worker's next operation of a kind on a path."""
        key = _make_key(operation, path)
        return self._marks / f"{key}-{self._counts[key]}"

    @contextmanager
    def _take_turn(self, operation: str, path: Any) -> Iterator[bool]:
        """Exclude the other workers, yield whether the operation is a repeat, and count it if it succeeds."""
        mark = self._locate_mark(operation, path)
        fcntl.lockf(self._lock, fcntl.LOCK_EX)
        self._is_locked = True
        try:
            yield mark.exists()
            self._counts[_make_key(operation, path)] += 1
            _set_mark(mark)
        finally:
            self._is_locked = False
            fcntl.lockf(self._lock, fcntl.LOCK_UN)

    def _change_entry(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Create, move or delete a path. It is no error that another worker has done so already."""
        if not (args and self._applies_to(args[0])):
            return original(*args, **kwargs)
        expected = FileExistsError if original.__name__ == "mkdir" else (FileNotFoundError, shutil.Error)
        with self._take_turn(original.__name__, args[0]) as is_repeat:
            if is_repeat and original.__name__ != "mkdir" and self._was_created_again(args[0]):
                return None
            try:
                return original(*args, **kwargs)
            except expected:
                if not is_repeat:
                    raise
        return None

    def _was_created_again(self, path: Any) -> bool:
        """Return whether a worker that is ahead has put something new at a path, which must stay."""
        return any(self._locate_mark(operation, path).exists() for operation in ("write", "append", "mkdir"))

    def _open(
        self, original: Method, file: Any, mode: str = "r", buffering: int = -1, *args: Any, **kwargs: Any
    ) -> Any:
        is_buffered_write = ("w" in mode or "a" in mode) and buffering and not kwargs.get("opener")
        if not (is_buffered_write and self._applies_to(file) and _is_ordinary_file(file)):
            return original(file, mode, buffering, *args, **kwargs)
        if "w" in mode:
            return self._open_for_writing(file, partial(original, file, mode, buffering, *args, **kwargs))
        with self._take_turn("append", file) as is_repeat:
            if buffering < 0:  # the system keeps one write together
                buffering = _APPEND_BUFFER
            if is_repeat and "b" not in mode and str(file) not in self._announced:
                self._announced.add(str(file))
                print_status(
                    f"{PREFIX} Several workers append to {file}, so it gets the lines of each. To write them "
                    "once, put that under `if trainer.is_world_process_zero():`."
                )
            return original(file, mode, buffering, *args, **kwargs)

    def _open_for_writing(self, path: Any, open_file: Method) -> Any:
        mark = self._locate_mark("write", path)
        opened, closed = mark.with_suffix(".opened by the first"), mark.with_suffix(".closed by the first")
        replacement = _Replacement(path)

        def finish(can_wait: bool) -> None:
            yields = replacement.is_pending and not self._is_first and opened.exists()
            deadline = time.monotonic() + _CLOSE_SECONDS
            # The script may read the file on its next line.
            while yields and can_wait and not closed.exists() and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
            replacement.finish(is_kept=not yields or (closed.exists() and _is_empty(path)))
            if self._is_first:
                _set_mark(closed)

        with self._take_turn("write", path) as is_repeat:
            file = open_file(opener=replacement.create) if is_repeat else open_file()
            if self._is_first:
                _set_mark(opened)
        return _call_when_closed(file, finish) if is_repeat or self._is_first else file

    def _save(self, original: Method, obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
        """Run ``torch.save`` through ``open``; given a path, it would write from C++."""
        if not self._applies_to(f):
            original(obj, f, *args, **kwargs)
            return
        with open(f, "wb") as file:
            original(obj, file, *args, **kwargs)


def _make_key(operation: str, path: Any) -> str:
    return f"{operation}-{hashlib.sha256(os.fsencode(os.path.abspath(path))).hexdigest()}"


def _set_mark(mark: Path) -> None:
    with suppress(OSError):  # a full or cleaned temporary folder must not fail the script
        mark.touch()


def _is_empty(path: Any) -> bool:
    return os.path.isfile(path) and not os.path.getsize(path)


def _call_when_closed(file: Any, finish: Callable[[bool], None]) -> Any:
    """Return a file that calls ``finish(True)`` when closed or dropped, or ``finish(False)`` at the exit."""
    raw, reference = getattr(file, "buffer", file).raw, weakref.ref(file)

    def close() -> None:
        io.FileIO.close(raw)
        atexit.unregister(flush)
        finish(True)

    def flush() -> None:
        if (still_open := reference()) is not None:
            still_open.flush()
        finish(False)

    raw.close = close
    atexit.register(flush)
    return file


def _is_ordinary_file(path: Any) -> bool:
    """Return False for what all workers must open in place: a pipe, a device, a stream or a lock."""
    name = os.fsdecode(path)
    is_special = name.startswith(("/dev/std", "/dev/fd/", "/proc/", "/sys/")) or name.endswith("lock")
    return not is_special and (os.path.isfile(path) or not os.path.exists(path))


class _Replacement:
    """A file that takes a path's place when it is closed, since another worker writes or reads that now."""

    def __init__(self, path: Any) -> None:
        self._path, self._pid = os.path.realpath(path), os.getpid()
        self._private = ""

    def create(self, path: str, flags: int) -> int:
        """Create the file beside the path, and return its descriptor, as an ``opener`` does."""
        try:
            permissions = stat.S_IMODE(os.stat(path).st_mode)
            folder, name = os.path.split(self._path)
            descriptor, self._private = tempfile.mkstemp(prefix=f".{name}.", dir=folder)
        except OSError:  # the other worker has moved it away, or the folder takes no new file
            return os.open(path, flags, 0o666)
        with suppress(OSError):  # some disks have no permissions
            os.fchmod(descriptor, permissions)
        return descriptor

    @property
    def is_pending(self) -> bool:
        """Whether this process has such a file that is not finished."""
        return bool(self._private) and os.getpid() == self._pid

    def finish(self, is_kept: bool) -> None:
        """Put the file in place, or drop it."""
        if not self.is_pending:
            return
        private, self._private = self._private, ""
        with suppress(FileNotFoundError):  # its folder was deleted
            # It is empty if all workers have opened it, and another has written it.
            if is_kept and not _is_empty(private):
                os.replace(private, self._path)
            else:
                os.remove(private)
