"""List the files that runs have written on this machine, and note which of them were downloaded."""

from __future__ import annotations

import json
import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hf_decentral.launch.remote.agent.files import (
    hash_files,
    is_outside,
    locate,
    make_relative,
    read_copies,
    read_stamp,
)
from hf_decentral.launch.remote.agent.protocol import (
    RECORDS,
    get_cache_folder,
    read_folder_record,
    read_record,
    write_folder_record,
)
from hf_decentral.launch.remote.agent.records import RUNNING, StoredRun

# The names of job/checkpoint/folder.py, which is not installed here.
MANIFEST = "decentral.json"
TRAINER_STATE = "trainer_state.json"
CHECKPOINT_NAME = re.compile(r"checkpoint[-_]\d+")
SLOT_NAME = re.compile(r"slot-\d+")  # under --elastic, a machine's own part of the output folder
ENVIRONMENT_FILES = {"pyvenv.cfg", "conda-meta"}
_CACHE_NAME = re.compile(r"__pycache__|(models|datasets)--.+")
_CACHE_VARIABLES = "UV_CACHE_DIR", "PIP_CACHE_DIR"
_CACHE_TAG = "CACHEDIR.TAG"  # a script may save a model beside it
_CLOCK_SECONDS = 2.0  # some disks round their times
_RESERVE = "reserve"
_RESERVED_BYTES = 1 << 17


@dataclass(frozen=True)
class Output:
    """A path that a worker has declared.

    Attributes:
        is_file: whether it is one file, as of ``torch.save``.
        keep: how many checkpoints the script keeps in the folder; None for all.
    """

    path: str
    is_file: bool = False
    keep: int | None = None


@dataclass(frozen=True)
class RemoteFile:
    """A file of a remote machine.

    Attributes:
        root: the folder there that was searched; ``name`` is relative to it.
        checkpoint: the checkpoint that holds it, or "".
    """

    root: str
    name: str
    size: int
    time: int
    checkpoint: str

    @property
    def path(self) -> Path:
        """The path by which the script has written it."""
        return Path(os.path.normpath(os.path.join(self.root, self.name)))

    @property
    def usual_path(self) -> Path:
        """Its path on the first machine. Under ``--elastic``, the others save the model in their slots."""
        return Path(*(part for part in self.path.parts if not SLOT_NAME.fullmatch(part)))

    @property
    def top_level_path(self) -> str:
        """The path under which messages count it."""
        return self.path.parts[0] if self.root == os.curdir else self.root

    @property
    def stamp(self) -> list[int]:
        """Its size and time, as :func:`read_stamp` returns them."""
        return [self.size, self.time]

    def has_copy_at(self, path: Path) -> bool:
        """Return whether a local file has its size and time, as after a download or on a shared disk."""
        return read_stamp(path) == self.stamp


@dataclass(frozen=True)
class Listing:
    """Files, the oldest first, and what identifies the save of each checkpoint among them."""

    files: list[RemoteFile]
    saves: dict[str, str]


def read_outputs(path: Path, folder: str) -> list[Output]:
    """Return the paths that workers have declared; relative to the working folder, if they were so."""
    outputs: dict[str, Output] = {}
    lines = path.read_bytes().splitlines() if path.exists() else []
    for line in lines:
        with suppress(ValueError):  # a worker may be writing it, or a full disk has cut it
            entry = json.loads(line)
            relative = os.path.relpath(entry["path"], os.path.realpath(folder))
            name = relative if entry["is_relative"] else entry["path"]
            keep = entry.get("keep", outputs.get(name, Output(name)).keep)
            outputs[name] = Output(name, entry.get("is_file", False), keep)
    return [output for name, output in outputs.items() if not _is_slot_of(name, outputs)]


def _is_slot_of(name: str, outputs: dict[str, Output]) -> bool:
    parent, last = os.path.split(name)
    return bool(SLOT_NAME.fullmatch(last)) and (parent or os.curdir) in outputs


def list_outputs(run: StoredRun) -> list[Output]:
    """Return a run's declared paths; those inside its working folder as relative ones."""
    folder = run.record.folder
    declared = read_outputs(run.outputs, folder)
    return [Output(make_relative(folder, output.path), output.is_file, output.keep) for output in declared]


def identify_save(checkpoint: Path) -> str:
    """Return what the copies of one save have in common, or "" if the folder is no checkpoint."""
    token = read_record(checkpoint / MANIFEST).get("token")
    return str(token or hash_files(str(checkpoint), [TRAINER_STATE]).get(TRAINER_STATE, ""))


def list_paths(folder: str, paths: list[str]) -> Listing:
    """Return the files of any age below some paths."""
    return _Search(folder, paths, since=0.0).list_files()


def list_results(folder: str, run_id: str, outputs: list[str]) -> Listing:
    """Return the files that a run has written; ``outputs`` are folders that other machines have declared."""
    if (run := StoredRun.find(folder, run_id)) is None:
        return Listing([], {})
    known = {output.path for output in list_outputs(run)}
    if new := [path for path in outputs if make_relative(folder, path) not in known]:
        _free_room(folder)
        run.add_outputs(new)
    return _search_results(run)


def list_pending(run: StoredRun) -> list[RemoteFile]:
    """Return the results of a run that exist only on this machine."""
    downloaded = read_folder_record(run.record.folder, "downloaded")
    copies = read_copies(run.record.folder)
    return [
        file
        for file in _search_results(run).files
        if file.stamp not in (downloaded.get(str(file.path)), *copies.get(str(file.path), ()))
    ]


def mark_downloaded(folder: str, stamps: dict[str, list[int]]) -> None:
    """Record that the local machine has these versions of some files, or has no use for them."""
    if not os.path.isdir(folder):
        return
    base = os.path.realpath(folder)
    known = read_folder_record(folder, "downloaded")
    known.update({make_relative(folder, name): stamp for name, stamp in stamps.items()})
    present = {name: stamp for name, stamp in known.items() if os.path.exists(locate(base, name))}
    _free_room(folder)
    write_folder_record(folder, "downloaded", present)
    reserve_room(folder)


def reserve_room(folder: str) -> None:
    """Keep some room on the disk, so that downloads can be recorded after a script has filled it."""
    with suppress(OSError):
        Path(folder, RECORDS, _RESERVE).write_bytes(os.urandom(_RESERVED_BYTES))  # zeros may be compressed


def _free_room(folder: str) -> None:
    with suppress(OSError):
        Path(folder, RECORDS, _RESERVE).unlink()


def _search_results(run: StoredRun) -> Listing:
    record = run.record
    saved = [(o.is_file, path) for o in list_outputs(run) for path in _follow_rename(record.folder, o.path)]
    paths = [record.output_dir, *(path for is_file, path in saved if not is_file)]
    # Without --setup, the working folder may be a home folder, to which other programs write too.
    if record.has_setup:
        paths.append(os.curdir)
    # These may be large data sets, which are not worth searching every few seconds.
    paths += record.named_paths if run.state != RUNNING else []
    paths += [path for is_file, path in saved if is_file]
    roots = [make_relative(record.folder, os.path.expanduser(path)) for path in paths if path]
    return _Search(record.folder, roots, run.start_time).list_files()


def _follow_rename(folder: str, name: str) -> list[str]:
    """Return a saved path; if it is gone, those that it may have become, as ``a.pt`` for ``a.pt.tmp``."""
    path = locate(folder, name)
    if os.path.exists(path) or not os.path.isdir(path.parent):
        return [name]
    stem = path.name.lstrip(".").partition(".")[0]
    similar = (other for other in os.listdir(path.parent) if other.partition(".")[0] == stem)
    return [os.path.join(os.path.dirname(name), other) for other in similar]


class _Search:
    """Finds the files below some paths that were written since a time, and not by the set-up; for 0, all.

    Links, hidden folders, environments, download caches and other working folders are left out.
    """

    def __init__(self, folder: str, roots: list[str], since: float) -> None:
        self._base = os.path.realpath(folder)
        self._since = since
        self._roots = list(dict.fromkeys(map(os.path.normpath, roots)))
        caches = [get_cache_folder(), *filter(None, map(os.environ.get, _CACHE_VARIABLES))]
        # Each root has its own turn.
        self._skipped = {os.path.realpath(locate(self._base, str(path))) for path in (*roots, *caches)}
        self._copies = read_copies(folder) if since else {}
        self._downloaded = read_folder_record(folder, "downloaded")
        self._saves: dict[str, str] = {}

    def list_files(self) -> Listing:
        files: dict[Path, RemoteFile] = {}
        for root in self._roots:  # which grow by the links that are found
            path = locate(self._base, root)
            found = list(self._walk(path, root, ""))
            if os.path.isfile(path) and self._is_result(root, path.stat()):
                found = [(root, path.stat(), "")]
                root = os.path.dirname(root) or os.curdir
            for name, status, checkpoint in found:
                file = RemoteFile(root, os.path.relpath(name, root), *_get_stamp(status), checkpoint)
                files.setdefault(file.path, file)
        return Listing(sorted(files.values(), key=lambda file: file.time), self._saves)

    def _is_recent(self, status: os.stat_result) -> bool:
        return status.st_ctime >= self._since - _CLOCK_SECONDS  # not its mtime, which a copy keeps

    def _is_result(self, name: str, status: os.stat_result) -> bool:
        stamp = list(_get_stamp(status))
        is_of_earlier_run = status.st_ctime <= self._since and self._downloaded.get(name) == stamp
        return self._is_recent(status) and not is_of_earlier_run and stamp not in self._copies.get(name, ())

    def _walk(self, path: Path, name: str, checkpoint: str) -> Iterator[tuple[str, os.stat_result, str]]:
        entries = _read_entries(path)
        if entries.keys() & ENVIRONMENT_FILES:
            return
        marker = (
            MANIFEST if MANIFEST in entries or not CHECKPOINT_NAME.fullmatch(path.name) else TRAINER_STATE
        )
        if not checkpoint and marker in entries and self._is_result(_join(name, marker), entries[marker]):
            checkpoint = name
            self._saves[checkpoint] = identify_save(path)
        for entry, status in sorted(entries.items()):
            inner = _join(name, entry)
            if stat.S_ISREG(status.st_mode):
                if checkpoint or (entry != _CACHE_TAG and self._is_result(inner, status)):
                    yield inner, status, checkpoint
            elif not os.path.isdir(path / entry) or self._skips(path / entry):
                continue
            elif stat.S_ISDIR(status.st_mode):
                yield from self._walk(path / entry, inner, checkpoint)
            elif not (self._is_recent(status) or is_outside(inner)):  # the user's link, as to a larger disk
                self._skipped.add(os.path.realpath(path / entry))
                self._roots.append(inner)

    def _skips(self, folder: Path) -> bool:
        is_cache = folder.name.startswith(".") or _CACHE_NAME.fullmatch(folder.name)
        is_working_folder = self._since and os.path.isdir(folder / RECORDS / "runs")
        return bool(is_cache or is_working_folder) or os.path.realpath(folder) in self._skipped


def _read_entries(folder: Path) -> dict[str, os.stat_result]:
    entries = {}
    with suppress(OSError):
        for name in os.listdir(folder):
            with suppress(OSError):  # the script may be deleting it
                entries[name] = (folder / name).lstat()
    return entries


def _get_stamp(status: os.stat_result) -> tuple[int, int]:
    return status.st_size, status.st_mtime_ns


def _join(folder: str, name: str) -> str:
    return os.path.normpath(os.path.join(folder, name))
