"""Compute the checksums of a checkpoint's files, and flush them to the disk."""

from __future__ import annotations

import errno
import os
import re
import struct
import zipfile
import zlib
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import BinaryIO

# The large files that a save writes with ``torch.save``. A script's own files may hold anything.
_ARCHIVES = re.compile(r"(optimizer|decentral_\w+)\.(pt|bin)")
_LOCAL_HEADER = struct.Struct("<26xHH")  # of a zip record; it ends with the lengths of two fields that follow
_READ_BYTES = 1 << 20
# CRC-32 writes a polynomial with its constant term in the highest bit.
_POLYNOMIAL = 0xEDB88320
_ONE = 1 << 31
_LOST_WRITES = errno.EIO, errno.ENOSPC, errno.EDQUOT
_started_flushes: dict[Path, Future[None]] = {}


def flush_and_checksum_files(folder: Path, names: Iterable[str]) -> dict[str, int]:
    """Flush newly written files to the disk, and return the CRC-32 of each."""
    sums = {}
    for name in names:
        path = folder / name
        sums[name] = derive_archive_checksum(path) if _ARCHIVES.fullmatch(name) else compute_checksum(path)
        if started := _started_flushes.pop(path, None):
            started.result()  # Linux reports a lost write only to the first flush
        sync_to_disk(path)
    return sums


def list_files(folder: Path) -> list[str]:
    """Return the relative paths of all files in a folder and its subfolders."""
    return [path.relative_to(folder).as_posix() for path in sorted(folder.rglob("*")) if path.is_file()]


def sync_to_disk(path: Path) -> None:
    """Flush a file or folder to the disk, so that a power cut after the rename leaves no empty file."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno in _LOST_WRITES:  # other errors say that a network file system does not support fsync
            raise
    finally:
        os.close(handle)


def start_flush(paths: Iterable[Path]) -> None:
    """Let the disk store some files meanwhile, so that :func:`flush_and_checksum_files` waits less."""
    executor = ThreadPoolExecutor(1, "hf_decentral flush")
    for path in paths:
        _started_flushes[path] = executor.submit(sync_to_disk, path)
    executor.shutdown(wait=False)


def compute_checksum(path: Path) -> int:
    """Return the CRC-32 of a file, reading it in chunks."""
    with path.open("rb") as file:
        return _extend_checksum(0, file, 0, path.stat().st_size)


def derive_archive_checksum(path: Path) -> int:
    """Return the CRC-32 that a file of ``torch.save`` had when it was written, without reading its tensors.

    Such a file is a zip archive, which lists each record's CRC-32. So only the headers between the records
    are read. Unlike :func:`compute_checksum`, it does not see later damage.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            records = sorted(archive.infolist(), key=lambda record: record.header_offset)
    except zipfile.BadZipFile:  # a script may write the optimizer in another format
        return compute_checksum(path)

    value = 0
    position = 0
    with path.open("rb") as file:
        for record in records:
            # torch's option compute_crc32=False leaves zeros.
            if not record.CRC or record.compress_type != zipfile.ZIP_STORED:
                continue
            file.seek(record.header_offset)
            field_lengths = _LOCAL_HEADER.unpack(file.read(_LOCAL_HEADER.size))
            start = file.tell() + sum(field_lengths)
            value = _extend_checksum(value, file, position, start)
            value = _multiply(value, _compute_shift(record.file_size)) ^ record.CRC
            position = start + record.file_size
        return _extend_checksum(value, file, position, path.stat().st_size)


def _extend_checksum(value: int, file: BinaryIO, start: int, stop: int) -> int:
    """Return a CRC-32 that covers a range of a file's bytes too."""
    file.seek(start)
    for position in range(start, stop, _READ_BYTES):
        value = zlib.crc32(file.read(min(_READ_BYTES, stop - position)), value)
    return value


@cache
def _compute_shift(length: int) -> int:
    """Return x^(8 length), the factor by which ``length`` further bytes multiply the CRC-32 before them."""
    if not length:
        return _ONE
    half = _compute_shift(length // 2)
    square = _multiply(half, half)
    return _multiply(square, _ONE >> 8) if length % 2 else square


def _multiply(first: int, second: int) -> int:
    """Return the product of two polynomials over GF(2), modulo that of CRC-32."""
    product = 0
    for degree in range(32):
        if first & (_ONE >> degree):
            product ^= second
        second = (second >> 1) ^ _POLYNOMIAL if second & 1 else second >> 1
    return product
