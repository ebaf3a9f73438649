"""Compare the working folder with the first machine's, and keep the files that were edited here.

rsync copies, and moves every file that it replaces aside. A record of each copy tells which of those were
edited here since. It also shows an edit within the second that rsync's own comparison rounds to.
"""

from __future__ import annotations

import filecmp
import hashlib
import json
import os
import re
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral.launch.setup.remote.installer import read_output
from hf_decentral.launch.setup.remote.protocol import get_record_path, read_record

REPLACED = ".hf-decentral-replaced"


def read_stamp(path: str | Path) -> list[int]:
    """Return a file's size and modification time; zeros for a folder, and nothing if it is missing."""
    try:
        found = os.stat(path)
    except OSError:
        return []
    return [0, 0] if stat.S_ISDIR(found.st_mode) else [found.st_size, found.st_mtime_ns]


def is_outside(name: str | Path) -> bool:
    """Return whether a normalized path does not begin in the working folder."""
    return os.path.isabs(name) or Path(name).parts[:1] == (os.pardir,)


def locate(base: str, name: str | Path) -> Path:
    """Return the path that a name has for a script whose working folder has the real path ``base``."""
    return Path(os.path.normpath(os.path.join(base, name)))


def get_copies_path(folder: str) -> Path:
    """Return the record of a working folder's copies: each file's stamp on the first machine, and here."""
    return get_record_path("copies", folder).with_suffix(".json")


def find_rsync() -> dict[str, Any]:
    """Return the path and version of this machine's rsync; nothing if it has none."""
    if not (path := shutil.which("rsync")):
        return {}
    return {"path": path, "version": [*map(int, re.findall(r"\d+", read_output(path, "--version"))[:2])]}


def compare_files(
    folder: str,
    stamps: dict[str, list[int]],
    optional: list[str],
    deleted_outputs: list[str],
    held_back: dict[str, list[int]],
) -> dict[str, Any]:
    """Return the files that need a copy, and what the copy depends on.

    Args:
        optional: files outside the folder. They replace none of this machine's own, and may not be writable.
        deleted_outputs: output folders that the first machine no longer has.
        held_back: the stamps of its credentials. A script must not read an earlier copy of one.
    """
    record, base, changed = read_record(get_copies_path(folder)), os.path.realpath(folder), []
    for name, stamp in stamps.items():
        own = read_stamp(locate(base, name))
        if name in optional and name not in record and (own or not _is_writable(locate(base, name).parent)):
            continue
        if own != stamp and record.get(name) != [stamp, own]:  # a disk may round the times
            changed.append(name)
    outdated = [name for name in deleted_outputs if any(locate(base, name).glob("*"))]
    edited = (name for name, stamp in held_back.items() if name in record and record[name][0] != stamp)
    outdated += [name for name in edited if locate(base, name).is_file()]
    roots = {name: _choose_root(base, name) for name in changed}
    return {
        "changed": changed,
        "roots": {name: root for name, root in roots.items() if root != os.curdir},
        "stale": [name for name in record if name not in stamps and locate(base, name).is_file()],
        "absent": list_absent(folder, [name for name in optional if name not in changed]),
        "outdated": outdated,
        "has_folder": os.path.exists(base),
        "is_first_copy": not record,
        "is_writable": _is_writable(Path(base)),
        "free_bytes": shutil.disk_usage(_find_existing(Path(base))).free,
    }


def list_absent(folder: str, names: list[str]) -> list[str]:
    """Return those paths that do not exist for a script in the folder."""
    return [name for name in names if not locate(os.path.realpath(folder), name).exists()]


def _find_existing(path: Path) -> Path:
    return next(parent for parent in (path, *path.parents) if os.path.exists(parent))


def _is_writable(folder: Path) -> bool:
    nearest = _find_existing(folder)
    return nearest.is_dir() and os.access(nearest, os.W_OK)


def _choose_root(base: str, name: str) -> str:
    """Return the folder in which rsync is to receive a file. It follows no link, and takes no ``..``."""
    for parent in Path(name).parents:
        path = locate(base, parent)
        is_enough = is_outside(name) and (os.path.isdir(path) or parent.name == os.pardir)
        if is_enough or os.path.islink(path):
            return str(parent)
    return os.curdir


def hash_files(folder: str, names: list[str]) -> dict[str, str]:
    """Return the checksums of those files that can be read."""
    checksums, base = {}, os.path.realpath(folder)
    for name in names:
        with suppress(OSError), open(locate(base, name), "rb") as file:
            digest = hashlib.sha256()
            while chunk := file.read(1 << 20):
                digest.update(chunk)
            checksums[name] = digest.hexdigest()
    return checksums


def move_aside(folder: str, names: list[str], to: str) -> None:
    """Move each path into a folder beside it, which is on the same disk."""
    for path in (locate(os.path.realpath(folder), name) for name in names):
        if path.exists():  # it may have moved with a folder above it
            (path.parent / to).mkdir(parents=True, exist_ok=True)
            path.rename(path.parent / to / path.name)


def finish_copy(folder: str, stamps: dict[str, list[int]], root: str, replaced: str) -> list[str]:
    """Record the files copied below a root, and return the replaced ones that were edited here.

    The other replaced ones are dropped.
    """
    path, base, kept = get_copies_path(folder), os.path.realpath(folder), []
    record, backups = read_record(path), locate(base, root) / replaced
    for backup in sorted(backups.rglob("*"), reverse=True):  # a folder after its content
        name = str(root / backup.relative_to(backups))
        if backup.is_dir() and not backup.is_symlink():
            with suppress(OSError):
                backup.rmdir()
        elif read_stamp(backup) in record.get(name, ()) or _are_equal(backup, locate(base, name)):
            backup.unlink()
        elif locate(base, name).exists():  # not what move_aside has put there
            kept.append(name)
    with suppress(OSError):
        backups.rmdir()
        backups.parent.rmdir()
    record.update({name: [stamp, read_stamp(locate(base, name))] for name, stamp in stamps.items()})
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(record))
    return kept


def _are_equal(first: Path, second: Path) -> bool:
    return first.is_file() and second.is_file() and filecmp.cmp(first, second, shallow=False)
