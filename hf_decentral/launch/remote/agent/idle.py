"""Run the command of ``--on-idle`` once this machine has had no run and no download for a while.

A watcher process does that, so the local machine may be off. It logs to ``.hf-decentral/on-idle.log``.
"""

from __future__ import annotations

import getpass
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from hf_decentral.launch.remote.agent.files import locate
from hf_decentral.launch.remote.agent.protocol import (
    RECORDS,
    get_cache_folder,
    hold_while_connected,
    read_record,
    write_record,
)
from hf_decentral.launch.remote.agent.records import ENDED, StoredRun, is_locked, take_lock
from hf_decentral.launch.remote.agent.results import list_pending

LOGIN_VARIABLE = "HF_DECENTRAL_LOGIN_VARIABLES"
"""Holds what ``env`` prints in a terminal of this machine."""
_login_lines = os.environ.pop(LOGIN_VARIABLE, "").splitlines()  # so that no worker inherits the keys in it
_IN_MEMORY = ("tmpfs", "ramfs")
_OF_CONTAINERS = ("overlay", "fuse.fuse-overlayfs")
_VAST_VARIABLES = "CONTAINER_API_KEY", "VAST_CONTAINERLABEL"  # that provider keeps a stopped container's disk
_LOGIND = "org.freedesktop.login1"
_ASK_LOGIND = "busctl", "get-property", _LOGIND, "/org/freedesktop/login1", f"{_LOGIND}.Manager"
_LONGEST_POLL_SECONDS = 10.0


@dataclass(frozen=True)
class IdleRequest:
    """A command of ``sh``, and how long the machine must be idle before it."""

    run_id: str
    folder: str
    command: str
    seconds: float


@dataclass(frozen=True)
class IdleAttempts:
    """How often the command was started without stopping the machine, and the path of its output."""

    count: int = 0
    log: str = ""


def list_temporary_paths(folder: str, paths: list[str]) -> list[str]:
    """Return the paths that lie on a disk which stopping this machine is likely to erase."""
    keeps_container = not read_provider_variables().keys().isdisjoint(_VAST_VARIABLES)
    erased = _IN_MEMORY if keeps_container else (*_IN_MEMORY, *_OF_CONTAINERS)
    kinds = _read_mounts()
    temporary = []
    for name in paths:
        path = Path(os.path.realpath(locate(os.path.realpath(folder), os.path.expanduser(name))))
        if next((kinds[step] for step in (path, *path.parents) if step in kinds), "") in erased:
            temporary.append(name)
    return temporary


def _read_mounts() -> dict[Path, str]:
    """Return the kind of file system at each mount point."""
    kinds = {}
    with suppress(OSError):
        for line in os.fsdecode(Path("/proc/self/mounts").read_bytes()).splitlines():
            _, point, kind, *_ = line.split(" ")
            kinds[Path(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), point))] = kind
    return kinds


def read_provider_variables() -> dict[str, str]:
    """Return the variables of a terminal here, and those that a container's first process was given."""
    of_container: list[str] = []
    with suppress(OSError):
        of_container = os.fsdecode(Path("/proc/1/environ").read_bytes()).split("\0")
    of_agent = [f"{name}={value}" for name, value in os.environ.items()]
    entries = (entry.partition("=") for entry in (*of_container, *of_agent, *_login_lines))
    return {name: value for name, equals, value in entries if equals and name.isidentifier()}


def can_find_program(folder: str, program: str) -> bool:
    """Return whether the command of ``--on-idle`` would find a program, or a word of ``sh``."""
    if "/" in program:
        return bool(shutil.which(locate(os.path.realpath(folder), program)))
    command = ["/bin/sh", "-c", 'command -v -- "$0"', program]
    return not subprocess.run(command, env=read_provider_variables(), capture_output=True).returncode


def ends_processes_at_logout() -> bool:
    """Return whether systemd-logind kills what this login leaves running."""
    if "XDG_SESSION_ID" not in os.environ:
        return False
    with suppress(OSError, ValueError, subprocess.TimeoutExpired):
        names = "KillUserProcesses", "KillOnlyUsers", "KillExcludeUsers"
        answer = subprocess.run([*_ASK_LOGIND, *names], capture_output=True, text=True, timeout=2).stdout
        kills, only, excluded = map(shlex.split, answer.splitlines())  # as `b true` and `as 1 "root"`
        user = getpass.getuser()
        return user not in (excluded[2:] or ["root"]) and (user in only[2:] if only[2:] else "true" in kills)
    return False


def keep_awake() -> None:
    """Count this machine as busy while this connection lasts, which downloads its results."""
    with suppress(OSError):  # without the folder there is no watcher
        hold_while_connected(take_lock(get_cache_folder() / "idle" / "busy"))


def start_watcher(request: IdleRequest, program: str) -> None:
    """Start a watcher in place of any earlier one; ``program`` is Python that calls :func:`watch`."""
    write_record(_get_owner_path(), {"run": request.run_id})
    variables = read_provider_variables()
    with open(_get_log_path(request), "ab") as log:
        watcher = subprocess.Popen(
            [sys.executable, "-I", "-u", "-"],
            # Without our variables, by which a launcher finds the processes of a lost connection to end them.
            env={name: value for name, value in variables.items() if not name.startswith("HF_DECENTRAL_")},
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    if watcher.stdin:
        with watcher.stdin as stream:
            stream.write(program.encode())


def watch(request: IdleRequest) -> None:
    """Run the command whenever the machine is idle, until it stops or a later launch or ``clean`` says so.

    The command's exit status proves nothing: ``vastai`` exits with 0 when it is refused.
    """
    idle_since = time.monotonic()
    pause = request.seconds
    attempts = 0
    with ExitStack() as locks:
        while read_record(_get_owner_path()).get("run") == request.run_id:
            runs = StoredRun.list_all([request.folder])
            if any(run.is_active for run in runs) or is_locked(_get_owner_path().with_name("busy")):
                idle_since = time.monotonic()
                pause = request.seconds
            elif time.monotonic() - idle_since >= pause:
                ended = (run for run in runs if run.state == ENDED)
                if endangered := [path for run in ended for path in _list_endangered(run)]:
                    _log(f"The command waits: a stop would erase {endangered[0]}, which is not downloaded.")
                else:
                    attempts += 1
                    _record_attempts(IdleAttempts(attempts, _get_log_path(request)), locks)
                    _run_command(request)
                    pause *= 2  # so that a repetition does not put off a delayed shutdown for ever
                idle_since = time.monotonic()
            time.sleep(min(_LONGEST_POLL_SECONDS, request.seconds / 4))


def _record_attempts(attempts: IdleAttempts, locks: ExitStack) -> None:
    """Record the attempts under a lock, which a stop of the machine releases."""
    with suppress(OSError):  # a full disk must not keep the machine running
        write_record(_get_owner_path().with_name("attempts.json"), asdict(attempts))
        locks.close()
        locks.enter_context(take_lock(_get_owner_path().with_name("attempted")))


def read_attempts() -> IdleAttempts:
    """Return how often the command was started since this machine last stopped."""
    if not is_locked(_get_owner_path().with_name("attempted")):
        return IdleAttempts()
    return IdleAttempts(**read_record(_get_owner_path().with_name("attempts.json")))


def _list_endangered(run: StoredRun) -> list[str]:
    if not run.record.folder:
        return [f"the results of run {run.record.id}"]
    return list_temporary_paths(run.record.folder, [str(file.path) for file in list_pending(run)])


def _run_command(request: IdleRequest) -> None:
    _log("The machine is idle. Running the command of --on-idle.")
    folder = request.folder if os.path.isdir(request.folder) else None
    status = subprocess.run(request.command, shell=True, cwd=folder, stdin=subprocess.DEVNULL).returncode
    _log(f"It ended with status {status}. It is repeated if the machine keeps running.")


def _log(text: str) -> None:
    with suppress(OSError):  # a full disk must not keep the machine running
        sys.stdout.write(f"{time.strftime('%F %T')} {text}\n")


def _get_log_path(request: IdleRequest) -> str:
    return os.path.abspath(os.path.join(request.folder, RECORDS, "on-idle.log"))


def _get_owner_path() -> Path:
    return get_cache_folder() / "idle" / "owner.json"
