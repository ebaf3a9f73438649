"""Keep the workers of one machine from damaging each other's files outside ``train()``.

The machine's first worker runs ahead (see turns.py), and always writes in place. Another worker does not
replace or delete what that one has put at a path in the same stage. All else happens as the script says.
"""

from __future__ import annotations

import atexit
import builtins
import fcntl
import io
import os
import pathlib
import shutil
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import cache, partial
from typing import Any

from hf_decentral.features.same_batch.single_gpu.journal import Journal
from hf_decentral.features.same_batch.single_gpu.role import WorkerRole
from hf_decentral.features.same_batch.single_gpu.turns import FileTurns
from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.script_patches.methods import Method, replace_function, replace_method
from hf_decentral.utils.log import print_notice_once
from hf_decentral.utils.patching import temporarily_set_attributes

_APPEND_BUFFER = 1 << 20
_SIGNAL_BYTES = 1 << 16  # the longest file for whose content a worker may wait
# Beyond that total, only files this short count.
_MOST_SIGNAL_BYTES = 1 << 20
_SHORT_SIGNAL_BYTES = 256


class FilePatches:
    """Patches the functions with which a script looks at, writes, creates, moves and deletes files."""

    def __init__(self, role: WorkerRole, shared_folder: pathlib.Path) -> None:
        self._role = role
        self._journal = Journal(shared_folder, int(os.environ.get("LOCAL_RANK") or 0))
        self._turns = FileTurns(self._journal, int(os.environ["LOCAL_WORLD_SIZE"]))
        self._caller = (os.getpid(), threading.get_ident())
        self._is_nested = False  # as in the calls that rmtree makes, and in those that decide here
        self._bypass_patches = partial(temporarily_set_attributes, self, _is_nested=True)
        self._temporary_folders: tuple[str, ...] = ()
        self._signal_bytes_left = _MOST_SIGNAL_BYTES
        with suppress(OSError):
            tempfile.gettempdir()  # its first call writes a file, for which no worker should wait
        replace_function(os, "stat listdir scandir", self._look_at_path)
        replace_function(os, "mkdir", self._make_folder)
        replace_function(os, "remove unlink rmdir", self._delete_path)
        replace_function(shutil, "rmtree", self._delete_path)
        replace_function(os, "rename replace", self._move_path)
        replace_function(shutil, "move", self._move_path)
        replace_function(fcntl, "flock lockf", self._lock_file)
        replace_function(tempfile, "mkdtemp", self._make_temporary_folder)
        replace_function(io, "open", self._open)
        builtins.open = io.open
        call_after_import("torch", self._patch_torch)

    def _patch_torch(self) -> None:
        replace_function(sys.modules["torch"], "save", self._save)
        if (dist := sys.modules["torch.distributed"]).is_available():
            replace_method(dist.distributed_c10d, "rendezvous", self._end_stage_and_call)
            replace_method(dist.distributed_c10d, "_new_process_group_helper", self._end_stage_and_call)

    def watch_collectives(self) -> None:
        """Begin a stage at each call for which all workers meet."""
        import torch.distributed as dist

        from hf_decentral.features.nodes.handler import NodeGossipHandler
        from hf_decentral.job.checkpoint.model_files import ModelSave
        from hf_decentral.sync.handlers.base import SyncHandler
        from hf_decentral.sync.transport import interception

        def observe(name: str, group: Any) -> None:
            is_for_all = not name.startswith(("send", "recv")) and group.size() == dist.get_world_size()
            if is_for_all and self._is_in_script():
                self._journal.record("stage")

        def wait_for_writer(original: Method, save: ModelSave) -> None:
            if self._is_in_script():  # or a pause of the writer would wait for this worker in turn
                with self._bypass_patches():
                    self._turns.wait_for_first(save._is_saved_on_this_disk)
            original(save)

        replace_method(ModelSave, "wait_for_writer", wait_for_writer)
        for handler in (SyncHandler, NodeGossipHandler):  # their gathers may bypass torch's collectives
            replace_method(handler, "gather", self._end_stage_and_call)
        interception.wrap_process_group_methods()
        interception.observers.append(observe)

    def watch_trainers(self) -> None:
        """Begin a stage at each ``train()``. This imports transformers."""
        from hf_decentral.trainer.trainers import DecentralizedTrainerMixin

        replace_method(DecentralizedTrainerMixin, "train", self._end_stage_and_call)

    def _end_stage_and_call(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        if self._is_in_script():
            self._journal.record("stage")
        try:
            return original(*args, **kwargs)
        except BaseException:
            self._journal.record("poll")  # ends all pauses, since the others may be stuck in this call
            raise

    def _is_in_script(self) -> bool:
        is_main_thread = (os.getpid(), threading.get_ident()) == self._caller
        return is_main_thread and not self._is_nested and not self._role.is_training

    def _find_shared_path(self, path: object, options: dict[str, Any]) -> str:
        """Return the absolute path if the script's call needs a turn; else an empty string."""
        if not (self._is_in_script() and isinstance(path, str | os.PathLike)):
            return ""
        if any(name.endswith("dir_fd") and value is not None for name, value in options.items()):
            return ""
        try:
            absolute = os.path.abspath(os.fsdecode(path))
        except OSError:  # the working folder was deleted
            return ""
        is_stream = absolute.startswith(("/dev/std", "/dev/fd/", "/proc/", "/sys/"))
        is_private = f"{absolute}{os.sep}".startswith(self._temporary_folders)
        return "" if is_stream or is_private or absolute.endswith("lock") else absolute

    def _make_temporary_folder(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Note a folder that only this worker knows. Many imports make one, and need not take turns."""
        if not self._is_in_script():
            return original(*args, **kwargs)
        with self._bypass_patches():
            folder = original(*args, **kwargs)
        self._temporary_folders += (os.path.abspath(os.fsdecode(folder)) + os.sep,)
        return folder

    def _lock_file(self, original: Method, file: Any, *args: Any) -> Any:
        if self._is_in_script():
            self._turns.wait_to_lock(file.fileno() if hasattr(file, "fileno") else file)
        return original(file, *args)

    def _look_at_path(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        if path := self._find_shared_path(args[0] if args else kwargs.get("path", os.curdir), kwargs):
            with self._bypass_patches():
                self._prepare_look(path)
        return original(*args, **kwargs)

    def _prepare_look(self, path: str, opens: bool = False) -> None:
        """Wait for a turn. The first worker makes the skipped changes for which it would wait forever."""
        for source, change in self._turns.find_awaited_changes(path).items():
            print_notice_once(f"The first worker keeps looking at {path}, so another's change now counts.")
            self._journal.record("change", source)
            if change.content is not None:
                pathlib.Path(source).write_bytes(bytes.fromhex(change.content))
            elif not change.target:
                _delete_if_present(source)
            elif os.path.lexists(source):
                shutil.move(source, change.target)
        self._turns.wait_to_read(path, opens)

    def _make_folder(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        if not (path := self._find_shared_path(args[0] if args else kwargs.get("path"), kwargs)):
            return original(*args, **kwargs)
        with self._bypass_patches():
            self._prepare_look(path)
            if (has_parent := os.path.isdir(os.path.dirname(path))) and not os.path.lexists(path):
                self._turns.wait_to_change(path)
            changed = [path] if has_parent and not os.path.lexists(path) else []
            return self._change_in_place(path, changed, partial(original, *args, **kwargs))

    def _delete_path(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        if not (path := self._find_shared_path(args[0] if args else kwargs.get("path"), kwargs)):
            return original(*args, **kwargs)
        with self._bypass_patches():
            self._turns.wait_to_change(path, removed=path)
            if not self._turns.is_taken(path):
                changed = [path] if os.path.lexists(path) else []
                return self._change_in_place(path, changed, partial(original, *args, **kwargs))
        self._turns.record_skip(path)
        print_notice_once(f"A worker skips its deletion of {path}, since the first has just written there.")
        return None

    def _move_path(self, original: Method, src: Any, dst: Any, *args: Any, **kwargs: Any) -> Any:
        call = partial(original, src, dst, *args, **kwargs)
        if not (target := self._find_shared_path(dst, kwargs)):
            return call()
        source = os.path.abspath(os.fsdecode(src))
        is_shutil = original.__name__ == "move"
        with self._bypass_patches():
            self._turns.wait_to_change(target, removed=source)
            if is_shutil and os.path.isdir(target):
                inside = os.path.join(target, os.path.basename(source))
                # Or else the folder exists only because an earlier worker has made this same move.
                if os.path.lexists(inside) or not self._turns.was_changed_earlier(source):
                    target = dst = inside
            if self._turns.is_taken(source):
                self._turns.record_skip(source, target)
            elif not self._turns.is_taken(target):
                changed = [source, target] if os.path.lexists(source) else []
                return self._change_in_place(source, changed, call)
            else:
                with suppress(OSError), open(source, "rb") as copy:
                    self._record_skipped_write(copy, target)
                _delete_if_present(source)  # this worker's copy of what is already in place
        return dst if is_shutil else None

    def _change_in_place(self, path: str, changed: list[str], call: Callable[[], Any]) -> Any:
        """Create, move or delete a path in place. It is no error that another worker has done so already."""
        for entry in changed:  # first, so that no worker finds a change without its record
            self._journal.record("change", entry)
        try:
            return call()
        except (FileExistsError, FileNotFoundError) as error:
            if not self._turns.excuse_once(error, path):
                raise
        return None

    def _open(
        self, original: Method, file: Any, mode: str = "r", buffering: int = -1, *args: Any, **kwargs: Any
    ) -> Any:
        path = "" if kwargs.get("opener") else self._find_shared_path(file, {})
        if not path:
            return original(file, mode, buffering, *args, **kwargs)
        with self._bypass_patches():
            if {*mode} <= {*"rbt"} or (os.path.exists(path) and not os.path.isfile(path)):
                self._prepare_look(path, opens=True)
                return original(file, mode, buffering, *args, **kwargs)
            self._turns.wait_to_change(path, mode=mode)
            if "w" in mode:
                return self._open_for_writing(path, partial(original, file, mode, buffering, *args, **kwargs))
            if "a" in mode and "b" not in mode and self._turns.is_taken(path):
                print_notice_once(
                    f"Several workers append to {file}, so it gets the lines of each. To write them once, "
                    "put that under `if trainer.is_world_process_zero():`."
                )
            self._journal.record("change", path)
            if "a" in mode and buffering < 0:  # the system keeps one write together
                buffering = _APPEND_BUFFER
            return original(file, mode, buffering, *args, **kwargs)

    def _open_for_writing(self, path: str, open_file: Method) -> Any:
        if self._turns.is_taken(path):
            try:
                copy = tempfile.TemporaryFile(dir=os.path.dirname(path))  # noqa: SIM115
            except OSError:  # the folder takes no new file
                copy = tempfile.TemporaryFile()  # noqa: SIM115
            file = open_file(opener=lambda *_: os.dup(copy.fileno()))
            return _call_when_closed(file, partial(self._drop_copy, copy, path))
        self._journal.record("change", path)
        file = open_file()
        self._journal.record("open", path)
        return _call_when_closed(file, partial(self._journal.record, "close", path))

    def _drop_copy(self, copy: Any, path: str) -> None:
        """Drop what this worker has written, unless the others have only opened the file."""
        with copy, suppress(FileNotFoundError):
            if (os.getpid(), threading.get_ident()) != self._caller:
                return
            with self._bypass_patches():
                self._turns.wait_until_closed(path, time.time())  # the script may read the file next
                if os.fstat(copy.fileno()).st_size and not os.path.getsize(path):
                    copy.seek(0)
                    with open(path, "wb") as file:
                        shutil.copyfileobj(copy, file)
                else:
                    self._record_skipped_write(copy, path)

    def _record_skipped_write(self, copy: Any, path: str) -> None:
        copy.seek(0)
        limit = _SIGNAL_BYTES if self._signal_bytes_left > 0 else _SHORT_SIGNAL_BYTES
        with suppress(OSError), open(path, "rb") as kept:
            if len(content := copy.read(limit + 1)) <= limit and content != kept.read(limit + 1):
                self._signal_bytes_left -= len(content)
                self._turns.record_skip(path, content=content)

    def _save(self, original: Method, obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
        """Run ``torch.save`` through ``open``; given a path, it would write from C++."""
        with open(f, "wb") if self._find_shared_path(f, {}) else nullcontext(f) as file:
            original(obj, file, *args, **kwargs)


def _delete_if_present(path: str) -> None:
    with suppress(FileNotFoundError):
        if os.path.isdir(path) and not os.path.islink(path):
            shutil.rmtree(path)
        else:
            os.remove(path)


def _call_when_closed(file: Any, finish: Callable[[], None]) -> Any:
    """Return a file that calls ``finish`` once: when it is closed or dropped, or else at the exit."""
    buffer = getattr(file, "buffer", file)
    raw = getattr(buffer, "raw", buffer)
    reference = weakref.ref(file)
    finish_once = cache(finish)

    def close() -> None:
        io.FileIO.close(raw)
        atexit.unregister(flush)
        finish_once()

    def flush() -> None:
        if (still_open := reference()) is not None:
            still_open.flush()
        finish_once()

    raw.close = close
    atexit.register(flush)
    return file
