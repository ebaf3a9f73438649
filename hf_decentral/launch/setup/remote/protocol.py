"""Answer the first machine's calls: one JSON line in, then lines of progress and one marked answer out."""

from __future__ import annotations

import hashlib
import json
import os
import queue
import signal
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

ANSWER, PROGRESS, NOTICE = "hf-decentral answers:", "hf-decentral reports:", "hf-decentral warns:"


class SetupFailure(Exception):
    """A failure whose arguments say what was found, what was expected, and what to do."""


def get_cache_folder() -> Path:
    """Return the folder of environments and records. ``launch/shell.py`` looks for a Python in it."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "hf-decentral")


def get_record_path(kind: str, folder: str) -> Path:
    """Return the path in the cache folder at which a working folder has its record of some kind."""
    return get_cache_folder() / kind / hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:16]


def report(value: object, mark: str = PROGRESS) -> None:
    """Send a line to the first machine, which shows progress only while it lasts."""
    sys.stdout.write(f"{mark}{json.dumps(value)}\n")
    sys.stdout.flush()


def read_record(path: Path) -> dict[str, Any]:
    """Return a JSON record, or an empty one if it is missing or was cut short."""
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, ValueError):
        return {}


def serve(functions: Mapping[str, Callable[..., object]]) -> None:
    """Run calls until the input ends. That also interrupts a running call, since ssh passes on no signal."""
    calls: queue.Queue[str] = queue.Queue()

    def read() -> None:
        for line in sys.stdin:
            calls.put(line)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    threading.Thread(target=read, daemon=True).start()
    while True:
        name, arguments = json.loads(calls.get())
        try:
            answer = {"result": functions[name](**arguments)}
        except SetupFailure as failure:
            answer = {"failure": failure.args}
        except OSError as error:
            advice = "make room, name another folder with --ssh HOST:FOLDER, or set XDG_CACHE_HOME there"
            answer = {"failure": [str(error), "expected a writable disk with free space", advice]}
        report(answer, ANSWER)
