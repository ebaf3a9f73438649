"""List the files that a run has written on this machine."""

from __future__ import annotations

import json
import os
import re
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral.launch.setup.remote.files import get_copies_path, hash_files, is_outside, locate
from hf_decentral.launch.setup.remote.protocol import get_record_path, read_record

# The names of checkpoint/folder.py, which is not installed here.
MANIFEST, TRAINER_STATE = "decentral.json", "trainer_state.json"
CHECKPOINT_NAME = re.compile(r"checkpoint[-_]\d+")
SLOT_NAME = re.compile(r"slot-\d+")  # under --elastic, a machine's own part of the output folder
ENVIRONMENT_FILES = {"pyvenv.cfg", "conda-meta"}
_CACHE_NAME = re.compile(r"__pycache__|(models|datasets)--.+")
_CLOCK_SECONDS = 2.0  # some disks round their times


def read_outputs(path: Path, folder: str) -> list[str]:
    """Return the folders of ``declare_output_folder``; relative to the working folder, if they were so."""
    outputs = []
    with suppress(OSError, ValueError):  # a worker may be writing the last line
        for entry in map(json.loads, path.read_bytes().splitlines()):
            relative = os.path.relpath(entry["path"], os.path.realpath(folder))
            outputs.append(relative if entry["is_relative"] else entry["path"])
    return [name for name in dict.fromkeys(outputs) if not _is_slot_of(name, outputs)]


def _is_slot_of(name: str, outputs: list[str]) -> bool:
    return (
        bool(SLOT_NAME.fullmatch(os.path.basename(name))) and (os.path.dirname(name) or os.curdir) in outputs
    )


def make_relative(folder: str, name: str) -> str:
    """Return a path relative to the working folder if it lies inside, and otherwise as it is."""
    relative = os.path.relpath(locate(os.path.realpath(folder), name), os.path.realpath(folder))
    return os.path.normpath(name) if is_outside(relative) else relative


def mark_start(folder: str) -> None:
    """Record that a run begins. An earlier mark stays, since that run's files were not all fetched."""
    if not (path := get_record_path("unfetched", folder)).exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({"since": time.time()}))


def mark_fetched(folder: str) -> None:
    """Record that the first machine has all files that runs have written in a working folder."""
    get_record_path("unfetched", folder).unlink(missing_ok=True)


def read_times(folder: str) -> list[float]:
    """Return this machine's time and that of :func:`mark_start`, or without a mark the former twice."""
    return [now := time.time(), read_record(get_record_path("unfetched", folder)).get("since", now)]


def identify_save(checkpoint: Path) -> str:
    """Return what the copies of one save have in common, or "" if the folder is no checkpoint."""
    token = read_record(checkpoint / MANIFEST).get("token")
    return str(token or hash_files(str(checkpoint), [TRAINER_STATE]).get(TRAINER_STATE, ""))


def list_results(folder: str, roots: list[str], since: float) -> dict[str, Any]:
    """Return the files below some paths that were written since a time, and not by the set-up; for 0, all.

    Links, hidden folders, environments and download caches are left out.

    Returns:
        ``files``, each as root, name, size, time and the checkpoint that holds it, or "";
        ``saves``, by checkpoint; and ``links``, those to folders that are older than the time.
    """
    base, search = os.path.realpath(folder), _Search(since - _CLOCK_SECONDS)
    search.skipped = {os.path.realpath(locate(base, root)) for root in roots}  # each has its own turn
    copies, files = read_record(get_copies_path(folder)) if since else {}, []
    for root in roots:
        path = locate(base, root)
        if path.is_file():
            files.append([os.path.dirname(root) or os.curdir, path.name, *_describe(path.stat()), ""])
        for own, found, checkpoint in search.walk(path, root, ""):
            if checkpoint or _describe(found) not in copies.get(os.path.normpath(own), ()):
                files.append([root, os.path.relpath(own, root), *_describe(found), checkpoint])
    return {"files": files, "saves": search.saves, "links": search.links}


def _describe(found: os.stat_result) -> list[int]:
    return [found.st_size, found.st_mtime_ns]


class _Search:
    def __init__(self, since: float) -> None:
        self._since = since
        self.skipped: set[str] = set()
        self.saves: dict[str, str] = {}
        self.links: list[str] = []

    def walk(self, path: Path, name: str, checkpoint: str) -> Iterator[tuple[str, os.stat_result, str]]:
        entries = {}
        with suppress(OSError):
            for own in os.listdir(path):
                with suppress(OSError):  # the script may be deleting it
                    entries[own] = (path / own).lstat()
        if entries.keys() & {*ENVIRONMENT_FILES, "CACHEDIR.TAG"}:
            return
        marker = entries.get(MANIFEST) or (
            CHECKPOINT_NAME.fullmatch(path.name) and entries.get(TRAINER_STATE)
        )
        # Not by the time of its content, which a copy keeps.
        if not checkpoint and marker and marker.st_ctime >= self._since:
            checkpoint = os.path.normpath(name)
            self.saves[checkpoint] = identify_save(path)
        for own, found in sorted(entries.items()):
            if stat.S_ISREG(found.st_mode) and (checkpoint or found.st_ctime >= self._since):
                yield os.path.join(name, own), found, checkpoint
            elif stat.S_ISDIR(found.st_mode) and not self._skips(path / own):
                yield from self.walk(path / own, os.path.join(name, own), checkpoint)
            elif found.st_ctime < self._since and os.path.isdir(path / own) and not self._skips(path / own):
                self.links.append(
                    os.path.normpath(os.path.join(name, own))
                )  # the user's, as to a larger disk

    def _skips(self, folder: Path) -> bool:
        is_cache = folder.name.startswith(".") or _CACHE_NAME.fullmatch(folder.name)
        return bool(is_cache) or os.path.realpath(folder) in self.skipped
