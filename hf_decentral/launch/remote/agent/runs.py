"""Claim a working folder for a run, start it, report on it, and close it."""

from __future__ import annotations

import base64
import fcntl
import os
import shlex
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from hf_decentral.launch.remote.agent.files import locate, read_copies
from hf_decentral.launch.remote.agent.protocol import SetupFailure, hold_while_connected, read_record
from hf_decentral.launch.remote.agent.records import (
    COLLECTED,
    ENDED,
    PREPARING,
    RUNNING,
    RunRecord,
    StoredRun,
    choose_runs_folder,
    take_lock,
)
from hf_decentral.launch.remote.agent.results import Output, list_outputs, list_pending, reserve_room

# The status overwrites the room that was kept for it, and is the last thing that the run does.
_WRAPPER = """
trap : INT TERM HUP
script=$1; shift
sh -c "$script" hf-decentral "$@"
status=$?
{clean_up}
printf %-8s $status 1<>{status}
"""
_LARGEST_READ = 1 << 20
_WAIT_SECONDS = 0.5
_POLL_SECONDS = 0.02
_FULL_DISK_BYTES = 1 << 22


@dataclass(frozen=True)
class Progress:
    """How far a run has trained. A script with its own loop reports only the step."""

    step: int = 0
    total_steps: int | None = None
    loss: float | None = None
    seconds_left: float | None = None

    @classmethod
    def read(cls, folder: Path) -> Progress:
        """Return what the workers have last written into the folder of a run."""
        return cls(**read_record(folder / "progress.json"))


@dataclass(frozen=True)
class RunStatus:
    """A run on one machine.

    Attributes:
        age: the seconds since its start; ``seconds`` counts only up to its end.
        pending: the bytes that exist only on this machine, by top-level path; None if nobody has looked.
        is_superseded: whether it was collected, and the folder's files may now be a later run's.
    """

    record: RunRecord
    state: str
    exit_status: int | None
    has_ended_cleanly: bool
    age: float
    seconds: float
    progress: Progress
    outputs: list[Output]
    output_bytes: int
    is_disk_full: bool
    pending: dict[str, int] | None
    is_superseded: bool = False

    @property
    def is_active(self) -> bool:
        """Whether the run is being prepared, or running."""
        return self.state in (PREPARING, RUNNING)

    @property
    def needs_machine(self) -> bool:
        """Whether stopping the machine could lose work or a result."""
        return self.is_active or (self.state == ENDED and self.pending != {})


def _describe(run: StoredRun, finds_pending: bool) -> RunStatus:
    # The state is read before the files, because a run that has ended changes none of them.
    state = run.state
    now = time.time()
    pending: dict[str, int] | None = {} if state in (PREPARING, COLLECTED) else None
    if pending is None and finds_pending and run.record.folder:
        pending = {}
        for file in list_pending(run):
            pending[file.top_level_path] = pending.get(file.top_level_path, 0) + file.size
    outputs = list_outputs(run)
    places = [run.path, *(locate(run.record.folder, output.path) for output in outputs)]
    return RunStatus(
        record=run.record,
        state=state,
        exit_status=run.exit_status,
        has_ended_cleanly=run.has_ended_cleanly,
        age=now - run.start_time,
        seconds=(now if state == RUNNING else run.last_time) - run.start_time,
        progress=Progress.read(run.path),
        outputs=outputs,
        output_bytes=run.output.stat().st_size if run.output.exists() else 0,
        is_disk_full=state == ENDED and any(map(_is_disk_full, places)),
        pending=pending,
        is_superseded=state == COLLECTED and run.has_successor,
    )


def _is_disk_full(path: Path) -> bool:
    return os.path.exists(path) and shutil.disk_usage(path).free < _FULL_DISK_BYTES


def list_open_runs(folder: str) -> list[RunStatus]:
    """Return the runs of a working folder that are active or not collected, the oldest first."""
    return [_describe(run, False) for run in StoredRun.list_in(folder) if run.state != COLLECTED]


def list_runs_of_machine(folders: list[str]) -> list[RunStatus]:
    """Return the open runs of all working folders, with the results that exist only here."""
    return [_describe(run, True) for run in StoredRun.list_all(folders) if run.state != COLLECTED]


def select_recorded(wanted: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return those pairs of a working folder and a run's id that have a record."""
    return [(folder, run_id) for folder, run_id in wanted if StoredRun.find(folder, run_id)]


def read_run(folder: str, run_id: str, wait_seconds: float = 0.0) -> RunStatus | None:
    """Return a run's status, after waiting a while for its end; None if there is no such run."""
    if (run := StoredRun.find(folder, run_id)) is None:
        return None
    deadline = time.monotonic() + wait_seconds
    while time.monotonic() < deadline and run.state == RUNNING:
        time.sleep(_POLL_SECONDS)
    return _describe(run, False)


def read_output(folder: str, run_id: str, offset: int) -> tuple[RunStatus | None, str]:
    """Return a run's status and, in base64, what it has printed after ``offset``. Wait briefly for that."""
    if (run := StoredRun.find(folder, run_id)) is None:
        return None, ""
    status = _describe(run, False)
    output = b""
    deadline = time.monotonic() + _WAIT_SECONDS
    while True:
        with suppress(FileNotFoundError), run.output.open("rb") as file:
            file.seek(offset)
            output = file.read(_LARGEST_READ)
        if output or not run.is_active or time.monotonic() > deadline:
            return status, base64.b64encode(output).decode()
        time.sleep(_POLL_SECONDS)


def claim_folder(
    folder: str, record: RunRecord, changed: list[str], changes_packages: bool
) -> RunStatus | None:
    """Record a new run; or return the run that it would harm, and record nothing.

    Args:
        changed: the paths that the set-up is about to write or move.
    """
    record = replace(record, folder=os.path.realpath(folder), started=time.time())
    if not (record.has_setup or os.path.isdir(folder)):
        return None  # its launcher says what is missing
    paths = {os.path.realpath(locate(record.folder, name)) for name in changed}
    with (choose_runs_folder(record.folder) / ".turn").open("a") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)
        other_runs = StoredRun.list_all([folder]) if record.has_setup else StoredRun.list_in(folder)
        for other in other_runs:
            if other.record.id != record.id and _would_harm(record, other, paths, changes_packages):
                return _describe(other, True)
        run = StoredRun.find(folder, record.id) or StoredRun.create(record)  # machines may share a disk
        hold_while_connected(take_lock(run.claim))
    reserve_room(folder)
    return None


def _would_harm(new: RunRecord, other: StoredRun, paths: set[str], changes_packages: bool) -> bool:
    record = other.record
    shares_folder = other.record.folder == new.folder
    if not new.has_setup and (other.is_active or not record.has_first_worker):
        return False  # it copies nothing, and its user manages the folder
    if not other.is_active:  # the new run might overwrite its results
        shared = _locate_named_paths(new) & _locate_named_paths(record)
        pending = list_pending(other) if other.state == ENDED and (shares_folder or shared) else []
        places = (locate(record.folder, file.path) for file in pending)
        return any(shares_folder or shared & {path, *path.parents} for path in places)
    if shares_folder and (paths or new.is_detached or record.is_detached or new.command == record.command):
        return True
    if changes_packages and record.environment == new.environment:
        return True
    # Working folders may lie inside each other, or share a file beside them.
    inputs = (os.path.realpath(locate(record.folder, name)) for name in read_copies(record.folder))
    return bool(paths and record.folder) and not paths.isdisjoint(inputs)


def _locate_named_paths(record: RunRecord) -> set[Path]:
    names = filter(None, (record.output_dir, *record.named_paths))
    return {locate(record.folder, os.path.expanduser(name)) for name in names}


@dataclass(frozen=True)
class DetachedLauncher:
    """A script of ``sh`` with its arguments and further variables, and the lines to run after it."""

    command: list[str]
    variables: dict[str, str]
    key: str = ""
    clean_up: str = ""


def start_run(folder: str, run_id: str, launcher: DetachedLauncher) -> None:
    """Start the launcher of a claimed run, so that it outlives the ssh connection."""
    run = _get_run(folder, run_id)
    # The claim ends with a connection that is lost for long.
    if any(other.is_active for other in StoredRun.list_in(folder) if other.path != run.path):
        raise SetupFailure("another launch has just started a run", "expected none", "launch again")
    wrapper = _WRAPPER.format(clean_up=launcher.clean_up, status=shlex.quote(str(run.status)))
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # a lost connection must not split this
    try:
        with run.start() as lock, run.output.open("ab") as output:
            process = subprocess.Popen(
                ["sh", "-c", wrapper, "hf-decentral", *launcher.command],
                env={**os.environ, **launcher.variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[lock.fileno()],
                start_new_session=True,
                preexec_fn=_unblock_signals,
            )
        run.rewrite(replace(run.record, group=process.pid, key=launcher.key))
    finally:
        _unblock_signals()


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, [])


def signal_run(folder: str, run_id: str, number: int) -> None:
    """Send a signal to a detached run, as a terminal does."""
    run = _get_run(folder, run_id)
    if run.state == RUNNING and run.record.group:
        with suppress(ProcessLookupError):
            os.killpg(run.record.group, number)


def close_run(folder: str, run_id: str) -> bool:
    """Mark a run as collected, unless it runs or has results that exist only here; return whether it is."""
    run = _get_run(folder, run_id)
    if run.state == RUNNING or (run.state == ENDED and list_pending(run)):
        return False
    run.close()
    return True


def _get_run(folder: str, run_id: str) -> StoredRun:
    if (run := StoredRun.find(folder, run_id)) is None:
        raise SetupFailure(
            f"the record of run {run_id} is gone from {folder}", "expected the same disk", "launch again"
        )
    return run
