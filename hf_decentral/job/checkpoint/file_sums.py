"""Compute the checksums of a checkpoint's files, and flush them to the disk."""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable
from contextlib import suppress
from io import BufferedWriter, FileIO
from pathlib import Path
from typing import Any

# The checksums computed during writing are kept here until the files are flushed.
_pending_checksums: dict[Path, int] = {}


class ChecksummedFile(BufferedWriter):
    """A new file that computes its CRC-32 while it is written, so that nobody reads it back."""

    def __init__(self, path: Path) -> None:
        super().__init__(FileIO(path, "w"))
        self._path = path
        _pending_checksums[path] = 0

    def write(self, data: Any, /) -> int:
        """Append some bytes."""
        _pending_checksums[self._path] = zlib.crc32(data, _pending_checksums[self._path])
        return super().write(data)


def flush_and_checksum_files(folder: Path, names: Iterable[str]) -> dict[str, int]:
    """Flush files to the disk, and return the CRC-32 of each."""
    sums = {}
    for name in names:
        sums[name] = _pending_checksums.pop(folder / name, 0) or compute_checksum(folder / name)
        sync_to_disk(folder / name)
    return sums


def list_files(folder: Path) -> list[str]:
    """Return the relative paths of all files in a folder and its subfolders."""
    return [path.relative_to(folder).as_posix() for path in sorted(folder.rglob("*")) if path.is_file()]


def sync_to_disk(path: Path) -> None:
    """Flush a file or folder to the disk, so that a power cut after the rename leaves no empty file."""
    handle = os.open(path, os.O_RDONLY)
    try:
        # Some network file systems do not support fsync.
        with suppress(OSError):
            os.fsync(handle)
    finally:
        os.close(handle)


def compute_checksum(path: Path) -> int:
    """Return the CRC-32 of a file, reading it in chunks."""
    value = 0
    with path.open("rb") as file:
        while chunk := file.read(1 << 20):
            value = zlib.crc32(chunk, value)
    return value
