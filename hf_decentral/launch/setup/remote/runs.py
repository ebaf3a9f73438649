"""Start a launcher that outlives the ssh connection, and report on it. A working folder has one at a time.

Its files are in ``runs/FOLDER'S CHECKSUM`` of the cache folder:

    run.json    its description by the first machine, its process group and the time of its start
    lock        held while it runs, so that a restart of the machine shows too
    output      what it prints
    outputs     the folders that its workers have declared
    status      its exit status
    closed      exists once its results were fetched
    ssh/        the key with which it logs in to the other machines; see keys.py
"""

from __future__ import annotations

import base64
import fcntl
import json
import os
import shlex
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral.launch.setup.remote.protocol import SetupFailure, get_record_path, read_record
from hf_decentral.launch.setup.remote.results import make_relative, read_outputs

_WRAPPER = """
trap : INT TERM HUP
sh -c "$0" sh "$@"
status=$?
{clean_up}
echo $status >{status}
"""
_LARGEST_READ, _WAIT_SECONDS, _POLL_SECONDS = 1 << 20, 0.5, 0.1


def get_run_folder(folder: str) -> Path:
    """Return the folder with the files of a working folder's run."""
    return get_record_path("runs", folder)


def is_running(run: Path) -> bool:
    """Return whether the launcher of a run's folder still runs."""
    try:
        with (run / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def start_run(
    folder: str, description: dict[str, Any], command: list[str], variables: dict[str, str], clean_up: str
) -> None:
    """Start a script of ``sh`` with its arguments, and run the lines ``clean_up`` after it.

    Args:
        variables: its further environment. ``outputs_variable`` of the description names one more.
    """
    run = get_run_folder(folder)
    run.mkdir(0o700, parents=True, exist_ok=True)
    with (run / "start").open("w") as turn, (run / "lock").open("a") as lock:
        fcntl.flock(turn, fcntl.LOCK_EX)
        if is_running(run):
            raise SetupFailure("another launch has just started a run", "expected none", "launch again")
        fcntl.flock(lock, fcntl.LOCK_EX)
        for name in ("run.json", "output", "outputs", "status", "closed"):
            (run / name).unlink(missing_ok=True)
        wrapper = _WRAPPER.format(clean_up=clean_up, status=shlex.quote(str(run / "status")))
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # a lost connection must not split this
        try:
            with (run / "output").open("ab") as output:
                started = time.time()
                process = subprocess.Popen(
                    ["sh", "-c", wrapper, *command],
                    env={**os.environ, **variables, description["outputs_variable"]: str(run / "outputs")},
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    pass_fds=[lock.fileno()],
                    start_new_session=True,
                    preexec_fn=_unblock_signals,
                )
            (run / "run.json").write_text(
                json.dumps({**description, "group": process.pid, "started": started})
            )
        finally:
            _unblock_signals()


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, [])


def read_run(folder: str, offset: int | None = None) -> dict[str, Any]:
    """Return the state of a working folder's last run; nothing if there is none.

    Args:
        offset: where to continue its output, for which the call waits briefly.
    """
    run, deadline = get_run_folder(folder), time.monotonic() + _WAIT_SECONDS
    if not (described := read_record(run / "run.json")):
        return {}
    output, is_active = b"", is_running(run)  # first: it prints nothing after its end
    if offset is not None:
        with (run / "output").open("rb") as file:
            file.seek(offset)
            while not (output := file.read(_LARGEST_READ)) and is_active and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
    status = None
    with suppress(OSError, ValueError):
        status = int((run / "status").read_text())
    return {
        **described,
        "is_running": is_active,
        "is_closed": (run / "closed").exists(),
        "status": status,
        "seconds": time.time() - described["started"],
        "outputs": [make_relative(folder, name) for name in read_outputs(run / "outputs", folder)],
        "output": base64.b64encode(output).decode(),
    }


def interrupt_run(folder: str) -> None:
    """Do what Ctrl-C does in a terminal."""
    run = get_run_folder(folder)
    if is_running(run):
        with suppress(ProcessLookupError):
            os.killpg(read_record(run / "run.json")["group"], signal.SIGINT)


def close_run(folder: str) -> None:
    """Record that a run's results were fetched, so that the next launch starts a new one."""
    (get_run_folder(folder) / "closed").touch()
