"""Read and write the record of a run, which lies on the disk that holds its results.

Every machine of ``--ssh`` has it in ``.hf-decentral/runs/ID`` of its working folder:

    run.json         the ``RunRecord``
    claim            locked while a launch prepares the run
    lock             locked by its launcher and workers, so that a crash or a restart shows too
    started          exists once its launcher has started
    status           its exit status
    saved            exists if its workers have ended by themselves after a stop signal
    closed           exists once all its results were downloaded
    output           what a detached launcher prints
    outputs          the paths that its workers have declared; see utils/launched.py
    progress.json    its step and loss

0.2.0 kept only detached runs, under the same names, in ``runs/CHECKSUM`` of the cache folder.
"""

from __future__ import annotations

import fcntl
import json
import os
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import IO, Any

from hf_decentral.launch.remote.agent.protocol import (
    RECORDS,
    SetupFailure,
    get_cache_folder,
    get_record_path,
    read_record,
    write_record,
)

VERSION = 2
ID_DIGITS = 6
PREPARING = "preparing"
RUNNING = "running"
ENDED = "ended"
COLLECTED = "collected"
_LOCK_ATTEMPTS = 3
_LOCK_PAUSE_SECONDS = 0.003


@dataclass(frozen=True)
class RunRecord:
    """What a launch says of its run. It holds no secret.

    Attributes:
        folder: the real path of this machine's working folder; empty if a record of 0.2.0 does not tell it.
        position: this machine's place in ``--ssh``, from 1.
        peers: the entries of ``--ssh`` after the first.
        command: the launcher's settings, the script and its arguments.
        variables: those of ``--env``.
        checksums: those of the script and its configuration files.
        is_detached: whether only the remote machines train.
        has_setup: whether ``--setup`` has made the folder, so that all new files in it are results.
        environment: the name of the environment that it runs in.
        output_dir: the script's argument of that name.
        named_paths: further paths in its command, to which the script may write.
        key: the comment of the key with which the first machine logs in to the others.
        group: the process group of a detached launcher.
        started: the time of the launch, by this machine's clock.
    """

    id: str
    folder: str = ""
    position: int = 1
    peers: list[str] = field(default_factory=list)
    command: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)
    checksums: dict[str, str] = field(default_factory=dict)
    is_detached: bool = False
    has_setup: bool = True
    environment: str = ""
    output_dir: str = ""
    named_paths: list[str] = field(default_factory=list)
    key: str = ""
    group: int = 0
    started: float = 0.0
    version: int = VERSION

    @property
    def has_first_worker(self) -> bool:
        """Whether this machine's files are those that the script would have written locally."""
        return self.is_detached and self.position == 1

    def has_same_command(self, other: RunRecord) -> bool:
        """Return whether two launches ask for the same run."""
        names = "is_detached", "position", "peers", "command", "variables"
        return all(getattr(self, name) == getattr(other, name) for name in names)


class StoredRun:
    """The files of one run on this machine. No other code reads or writes its state."""

    def __init__(self, path: Path, record: RunRecord) -> None:
        self.path = path
        self.record = record
        self.output = path / "output"
        self.outputs = path / "outputs"
        self.lock = path / "lock"
        self.claim = path / "claim"
        self.status = path / "status"

    @classmethod
    def create(cls, record: RunRecord) -> StoredRun:
        """Write the record of a new run."""
        run = cls(choose_runs_folder(record.folder) / record.id, record)
        run.path.mkdir(0o700, exist_ok=True)
        run.status.write_text(" " * 8)  # reserves space for the exit status, in case the disk fills up
        run.rewrite(record)
        # Add the working folder to the index that list_all() reads. The run works without that entry.
        with suppress(OSError):
            write_record(get_record_path("folders", record.folder), {"folder": record.folder})
        return run

    @classmethod
    def list_in(cls, folder: str) -> list[StoredRun]:
        """Return the runs of a working folder, the oldest first."""
        base = os.path.realpath(folder)
        paths = [path for runs in _list_runs_folders(base) for path in runs.glob("*")]
        opened = (cls._open(path, base) for path in (get_record_path("runs", base), *paths))
        runs = [run for run in opened if run]
        return sorted([*runs, *cls._migrate_unfetched_mark(base, runs)], key=lambda run: run.record.started)

    @classmethod
    def list_all(cls, folders: list[str]) -> list[StoredRun]:
        """Return the runs of these working folders, and of all others that can be found."""
        cache = get_cache_folder()
        bases = list(map(os.path.realpath, folders))
        indexed = [read_record(path).get("folder", "") for path in cache.glob("folders/*")]
        # A restart may have erased the index. Another user's folders do not count.
        beside = [path for base in bases for path in _find_working_folders(Path(base).parent)]
        runs = [
            run for base in dict.fromkeys([*bases, *indexed, *beside]) if base for run in cls.list_in(base)
        ]
        unknown = set(cache.glob("runs/*")) - {run.path for run in runs}
        return [*runs, *filter(None, (cls._open(path, "") for path in sorted(unknown)))]

    @classmethod
    def find(cls, folder: str, run_id: str) -> StoredRun | None:
        """Return a run of a working folder by its id."""
        base = os.path.realpath(folder)
        paths = [*(runs / run_id for runs in _list_runs_folders(base)), get_record_path("runs", base)]
        opened = (cls._open(path, base) for path in paths)
        return next((run for run in opened if run and run.record.id == run_id), None)

    @classmethod
    def _open(cls, path: Path, folder: str) -> StoredRun | None:
        if not (stored := read_record(path / "run.json")):
            return None
        if "version" not in stored:
            stored = _convert_first_version(stored)
        if stored["version"] > VERSION:
            raise SetupFailure(
                f"the run in {path} has a record of version {stored['version']}",
                f"expected at most {VERSION}",
                "install the hf-decentral that has launched it",
            )
        return cls(path, RunRecord(**{**stored, "folder": folder}))

    @classmethod
    def _migrate_unfetched_mark(cls, folder: str, runs: list[StoredRun]) -> list[StoredRun]:
        """Make a run of the mark with which 0.2.0 noted that a folder had results to download."""
        mark = get_record_path("unfetched", folder)
        since = read_record(mark).get("since")
        if since is None or not os.path.isdir(folder) or any(run.state != COLLECTED for run in runs):
            return []
        run = cls.create(RunRecord(mark.name[:ID_DIGITS], folder, started=since, version=1))
        mark.unlink(missing_ok=True)
        return [run]

    def rewrite(self, record: RunRecord) -> None:
        """Replace the record."""
        self.record = record
        write_record(self.path / "run.json", asdict(record))

    @property
    def state(self) -> str:
        """The one answer to whether the run is active, and whether its results were downloaded."""
        if is_locked(self.lock):
            return RUNNING
        if (self.path / "closed").exists():
            return COLLECTED
        if self.record.version == 1 or (self.path / "started").exists():
            return ENDED
        return PREPARING if is_locked(self.claim) else COLLECTED  # a launch that gave up has no results

    @property
    def is_active(self) -> bool:
        """Whether the run is being prepared, or running."""
        return self.state in (PREPARING, RUNNING)

    @property
    def has_successor(self) -> bool:
        """Whether a later run has started in its working folder."""
        started = (run for run in self.list_in(self.record.folder) if (run.path / "started").exists())
        return any(run.start_time > self.start_time for run in started)

    @property
    def start_time(self) -> float:
        """When its launcher started. Files that are older are not its results."""
        with suppress(OSError):
            return (self.path / "started").stat().st_mtime
        return self.record.started

    @property
    def last_time(self) -> float:
        """When it last showed a sign of life."""
        written = (self.status, self.output, self.path / "progress.json")
        return max([self.start_time, *(path.stat().st_mtime for path in written if path.exists())])

    @property
    def exit_status(self) -> int | None:
        """Its launcher's exit status; None while it runs, or if it was killed."""
        with suppress(OSError, ValueError):
            return int(self.status.read_text())
        return None

    @property
    def has_ended_cleanly(self) -> bool:
        """Whether its workers were able to finish the files that they had begun."""
        return self.exit_status == 0 or (self.exit_status is not None and (self.path / "saved").exists())

    def mark_saved(self) -> None:
        """Record that the workers have handled a stop signal."""
        with suppress(OSError):
            (self.path / "saved").touch()

    def start(self) -> IO[str]:
        """Mark the run as running, for as long as the returned file is open."""
        lock = take_lock(self.lock)
        (self.path / "closed").unlink(missing_ok=True)
        with suppress(FileExistsError):  # under --elastic, a machine's launcher may start again
            (self.path / "started").touch(exist_ok=False)
        return lock

    def write_status(self, status: int) -> None:
        """Record the exit status, in the room that was kept for it."""
        with suppress(OSError), self.status.open("r+") as file:
            file.write(f"{status:<8}")

    def add_outputs(self, paths: list[str]) -> None:
        """Declare output folders that the workers of another machine have named."""
        entries = (
            {"path": os.path.join(self.record.folder, path), "is_relative": not os.path.isabs(path)}
            for path in paths
        )
        with self.outputs.open("a") as file:
            file.writelines(f"{json.dumps(entry)}\n" for entry in entries)

    def close(self) -> None:
        """Record that all results were downloaded."""
        (self.path / "closed").touch()


def take_lock(path: Path) -> IO[str]:
    """Return an open file that holds a lock, which any number of processes may share."""
    file = path.open("a+")
    fcntl.flock(file, fcntl.LOCK_SH)
    return file


def is_locked(path: Path) -> bool:
    """Return whether any process holds the lock of :func:`take_lock`."""
    for _ in range(_LOCK_ATTEMPTS):  # another process may be making this very test
        try:
            with path.open("r+") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return False
        except BlockingIOError:
            time.sleep(_LOCK_PAUSE_SECONDS)
        except OSError:
            return False
    return True


def choose_runs_folder(folder: str) -> Path:
    """Return the folder for new records: in the working folder, unless that takes no files or no locks."""
    beside_results, in_cache = _list_runs_folders(folder)
    with suppress(OSError):
        beside_results.mkdir(parents=True, exist_ok=True)
        take_lock(beside_results / ".can-lock").close()
        with suppress(OSError), (beside_results.parent / ".gitignore").open("x") as file:
            file.write("*\n")
        return beside_results
    in_cache.mkdir(parents=True, exist_ok=True)
    return in_cache


def _list_runs_folders(folder: str) -> tuple[Path, Path]:
    return Path(folder, RECORDS, "runs"), get_record_path("records", folder)


def _find_working_folders(parent: Path) -> list[str]:
    found = []
    with suppress(OSError):
        for name in os.listdir(parent):
            with suppress(OSError):
                if _list_runs_folders(str(parent / name))[0].stat().st_uid == os.getuid():
                    found.append(os.path.realpath(parent / name))
    return found


def _convert_first_version(stored: dict[str, Any]) -> dict[str, Any]:
    kept = {name: stored[name] for name in ("checksums", "key", "group", "started")}
    peers, command, variables = stored["identity"]
    identity = {"peers": peers, "command": command, "variables": variables, "is_detached": True}
    return {"id": stored["name"][:ID_DIGITS], "version": 1, **identity, **kept}
