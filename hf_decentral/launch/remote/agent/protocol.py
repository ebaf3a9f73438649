"""Answer the local machine's calls: one JSON line in, then lines of progress and one marked answer out.

An empty line is a heartbeat.
"""

from __future__ import annotations

import hashlib
import json
import os
import queue
import signal
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import IO, Any

ANSWER = "hf-decentral answers:"
PROGRESS = "hf-decentral reports:"
NOTICE = "hf-decentral warns:"
RECORDS = ".hf-decentral"
HEARTBEAT_SECONDS = 10.0
_SILENCE_SECONDS = 60.0
CLASS_KEY = "hf-decentral class"
_held: list[IO[str]] = []


class SetupFailure(Exception):
    """A failure whose arguments say what was found, what was expected, and what to do."""


def get_cache_folder() -> Path:
    """Return the folder of the environments. ``launch/ssh/shell.py`` looks for a Python in it."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "hf-decentral")


def get_record_path(kind: str, folder: str) -> Path:
    """Return the path in the cache folder at which a working folder has its record of some kind."""
    return get_cache_folder() / kind / hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:16]


def report(value: object, mark: str = PROGRESS) -> None:
    """Send a line to the first machine, which shows progress only while it lasts."""
    sys.stdout.write(f"{mark}{json.dumps(value, default=asdict)}\n")
    sys.stdout.flush()


def read_record(path: Path) -> dict[str, Any]:
    """Return a JSON record, or an empty one if it is missing or was cut short."""
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, ValueError):
        return {}


def write_record(path: Path, content: Mapping[str, Any]) -> None:
    """Write a JSON record, so that a reader or a full disk leaves the old one or the new one."""
    path.parent.mkdir(parents=True, exist_ok=True)
    part = path.with_name(f".{path.name}.{os.getpid()}.{threading.get_ident()}")
    try:
        part.write_text(json.dumps(content))
        part.replace(path)
    finally:
        part.unlink(missing_ok=True)


def list_folder_record_paths(folder: str, kind: str) -> tuple[Path, Path]:
    """Return where a working folder keeps a record; and where it does if it is read-only, as 0.2.0 did."""
    return Path(folder, RECORDS, f"{kind}.json"), get_record_path(kind, folder).with_suffix(".json")


def read_folder_record(folder: str, kind: str) -> dict[str, Any]:
    """Return a record that belongs to a working folder, and not to one of its runs."""
    inside, in_cache = list_folder_record_paths(folder, kind)
    return {**read_record(inside), **read_record(in_cache)}


def write_folder_record(folder: str, kind: str, content: Mapping[str, Any]) -> None:
    """Replace what :func:`read_folder_record` returns."""
    inside, in_cache = list_folder_record_paths(folder, kind)
    try:
        write_record(inside, content)
    except OSError:
        write_record(in_cache, content)
    else:
        with suppress(OSError):
            in_cache.unlink()


def hold_while_connected(lock: IO[str]) -> None:
    """Keep a lock until the local machine falls silent. sshd may take hours to notice a closed lid."""
    _held.append(lock)


def run_call(line: str) -> object:
    """Run the call that a line of JSON describes, and return its result."""

    def build(fields: dict[str, Any]) -> object:
        return _resolve(fields.pop(CLASS_KEY))(**fields) if CLASS_KEY in fields else fields

    function, args, kwargs = json.loads(line, object_hook=build)
    return _resolve(function)(*args, **kwargs)


def _resolve(name: str) -> Any:
    module, _, attribute = name.rpartition(".")
    return getattr(sys.modules[module], attribute)


def serve() -> None:
    """Run calls until the input ends. That also interrupts a running call, since ssh passes on no signal."""
    calls: queue.Queue[str] = queue.Queue()
    has_spoken = threading.Event()

    def read() -> None:
        for line in sys.stdin:
            has_spoken.set()
            if line.strip():
                calls.put(line)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def release_locks_after_silence() -> None:
        while True:
            has_spoken.clear()
            if not has_spoken.wait(_SILENCE_SECONDS):
                while _held:
                    _held.pop().close()

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    for task in (read, release_locks_after_silence):
        threading.Thread(target=task, daemon=True).start()
    while True:
        try:
            answer = {"result": run_call(calls.get())}
        except SetupFailure as failure:
            answer = {"failure": failure.args}
        except OSError as error:
            advice = "make room, name another folder with --ssh HOST:FOLDER, or set XDG_CACHE_HOME there"
            answer = {"failure": [str(error), "expected a writable disk with free space", advice]}
        report(answer, ANSWER)
