"""Find the tensors that a checkpoint's files hold more than once, so that a transfer sends each only once.

A gossiping worker's file may repeat the moments of ``optimizer.pt``, and under streamed gossip the model too.
"""

from __future__ import annotations

import json
import mmap
import struct
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

Span = tuple[int, int]  # the start and the end of some bytes in a file
HashedSpan = tuple[int, int, str]
_ZIP_HEADER = struct.Struct("<26xHH")  # of an entry; it ends with the lengths of the name and the padding
_MIN_BYTES = 256  # a shorter tensor costs hardly more than its digest


class Repeat(NamedTuple):
    """A span of a file, and the file and position at which the same bytes first occur."""

    start: int
    end: int
    first_file: str
    first_start: int


def hash_tensors(path: Path) -> list[HashedSpan]:
    """Return the span and digest of each tensor in a torch archive or safetensors file, in their order."""
    try:
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            spans = sorted(_list_tensor_spans(path, data))
            with memoryview(data) as view:
                return [
                    (a, b, sha256(view[a:b]).hexdigest())
                    for a, b in spans
                    if a + _MIN_BYTES <= b <= len(data)
                ]
    except (OSError, ValueError, KeyError, struct.error, zipfile.BadZipFile):
        return []  # the file is sent whole, and the transfer reports any damage


def _list_tensor_spans(path: Path, data: mmap.mmap) -> Iterator[Span]:
    if path.suffix == ".safetensors":
        header_end = 8 + int.from_bytes(data[:8], "little")
        for name, entry in json.loads(data[8:header_end]).items():
            if name != "__metadata__":
                start, end = entry["data_offsets"]
                yield header_end + start, header_end + end
        return
    with zipfile.ZipFile(path) as archive:
        for info in archive.infolist():
            lengths = _ZIP_HEADER.unpack_from(data, info.header_offset)
            start = info.header_offset + _ZIP_HEADER.size + sum(lengths)
            yield start, start + info.compress_size


def find_repeats(tensors: Mapping[str, Sequence[HashedSpan]]) -> dict[str, list[Repeat]]:
    """Return by file name the tensors that have occurred before, given each file's :func:`hash_tensors`."""
    first: dict[str, tuple[str, int]] = {}
    repeats: dict[str, list[Repeat]] = {name: [] for name in tensors}
    for name, spans in tensors.items():
        for start, end, digest in spans:
            if first.setdefault(digest, (name, start)) != (name, start):
                repeats[name].append(Repeat(start, end, *first[digest]))
    return repeats


def split_into_chunks(size: int, repeats: Sequence[Repeat], chunk_bytes: int) -> list[list[Span]]:
    """Return the spans of a file that are not repeats, packed into chunks. An empty file has one chunk."""
    chunks: list[list[Span]] = [[]]
    room = chunk_bytes
    for start, end in zip([0, *(r.end for r in repeats)], [*(r.start for r in repeats), size], strict=True):
        while start < end:
            if not room:
                chunks.append([])
                room = chunk_bytes
            length = min(room, end - start)
            chunks[-1].append((start, start + length))
            start = start + length
            room = room - length
    return chunks


def fill_in_repeats(folder: Path, repeats: Mapping[str, Sequence[Repeat]], chunk_bytes: int) -> None:
    """Complete the received files in ``folder``, by copying each repeat from its first occurrence."""
    for name, spans in repeats.items():
        for repeat in spans:
            with (folder / repeat.first_file).open("rb") as source, (folder / name).open("r+b") as target:
                source.seek(repeat.first_start)
                target.seek(repeat.start)
                for start in range(repeat.start, repeat.end, chunk_bytes):
                    target.write(source.read(min(chunk_bytes, repeat.end - start)))
