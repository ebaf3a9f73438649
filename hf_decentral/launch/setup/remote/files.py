"""Compare the working folder with the first machine's, and keep the files that were edited here.

rsync copies, and moves every file that it replaces aside. A record of each copy tells which of those were
edited here since. It also shows an edit within the second that rsync's own comparison rounds to.
"""

from __future__ import annotations

import filecmp
import hashlib
import json
import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral.launch.setup.remote.protocol import get_cache_folder, read_record

LARGEST_HASHED = 1 << 24


def read_stamp(path: str | Path) -> list[int]:
    """Return a file's size and modification time; zeros for a folder, and nothing if it is missing."""
    try:
        found = os.stat(path)
    except OSError:
        return []
    return [0, 0] if stat.S_ISDIR(found.st_mode) else [found.st_size, found.st_mtime_ns]


def _get_record_path(folder: str) -> Path:
    name = hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:16]
    return get_cache_folder() / "copies" / f"{name}.json"


def compare_files(folder: str, stamps: dict[str, list[int]]) -> dict[str, Any]:
    """Return the files that need a copy, and what the copy depends on."""
    record, changed = read_record(_get_record_path(folder)), []
    for name, stamp in stamps.items():
        own = read_stamp(os.path.join(folder, name))
        if own != stamp and record.get(name) != [stamp, own]:  # a disk may round the times
            changed.append(name)
    path = Path(folder).absolute()
    nearest = next(parent for parent in (path, *path.parents) if os.path.exists(parent))
    return {
        "changed": changed,
        "stale": [name for name in record if name not in stamps and (path / name).is_file()],
        "has_folder": nearest == path,
        "rsync": shutil.which("rsync"),
        "is_writable": nearest.is_dir() and os.access(nearest, os.W_OK),
        "free_bytes": shutil.disk_usage(nearest).free,
    }


def hash_files(folder: str, names: list[str]) -> dict[str, str]:
    """Return the checksums of those files that can be read."""
    checksums = {}
    for name in names:
        with suppress(OSError), open(os.path.join(folder, name), "rb") as file:
            checksums[name] = hashlib.sha256(file.read(LARGEST_HASHED + 1)).hexdigest()
    return checksums


def finish_copy(folder: str, stamps: dict[str, list[int]], replaced: str) -> list[str]:
    """Record the copied files, and return the replaced ones that were edited here; drop the others."""
    path, backups, kept = _get_record_path(folder), Path(folder, replaced), []
    record = read_record(path)
    for backup in sorted(backups.rglob("*"), reverse=True):  # a folder after its content
        name = str(backup.relative_to(backups))
        if backup.is_dir() and not backup.is_symlink():
            with suppress(OSError):
                backup.rmdir()
        elif read_stamp(backup) in record.get(name, ()) or _are_equal(backup, Path(folder, name)):
            backup.unlink()
        else:
            kept.append(name)
    with suppress(OSError):
        backups.rmdir()
        backups.parent.rmdir()
    record.update({name: [stamp, read_stamp(os.path.join(folder, name))] for name, stamp in stamps.items()})
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(record))
    return kept


def _are_equal(first: Path, second: Path) -> bool:
    return first.is_file() and second.is_file() and filecmp.cmp(first, second, shallow=False)
