"""Open text files: compression, byte order marks and line ends."""

from __future__ import annotations

import codecs
import importlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

from hf_decentral.errors import DataError

# Imported on use: some builds of Python lack bz2 and lzma.
COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma"}
SURROGATES = re.compile(r"[\ud800-\udfff]")

# UTF-32 comes first, because its little-endian mark starts with that of UTF-16.
_ENCODINGS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_HEAD_BYTES = 1 << 16


def strip_compression_suffix(path: Path) -> Path:
    """Return the path without its compression suffix: ``a.csv`` for ``a.csv.gz``."""
    return path.with_suffix("") if path.suffix.lower() in COMPRESSIONS else path


def get_extension(path: Path) -> str:
    """Return the lower-case extension of a file's format, without compression: ``.csv`` for ``a.CSV.gz``."""
    return strip_compression_suffix(path).suffix.lower()


def read_lines_with_length_limit(path: Path, max_characters: int) -> Iterator[tuple[int, str]]:
    """Yield the number and text of each line of a file; raise a DataError for one longer than
    ``max_characters``.
    """
    for number, line in read_lines(path, max_characters + 1):
        if len(line) > max_characters:
            raise make_too_long_error(path, f"line {number}", max_characters)
        yield number, line


def read_lines(
    path: Path, chunk_characters: int, *, universal_newlines: bool = False
) -> Iterator[tuple[int, str]]:
    """Yield the number (from 1) and text of each line, with its line end.

    Args:
        path: a file in UTF-8, or in UTF-16 or UTF-32 with a byte order mark; it may be compressed.
        chunk_characters: longer lines are yielded in chunks of this many characters.
        universal_newlines: turn every CR and CRLF into LF. Otherwise a lone CR ends a line only if most lines
            end that way, because crawled corpora have stray CRs inside sentences.

    Raises:
        DataError: the file is unreadable, binary or in another encoding.
    """
    number = 1
    try:
        with _open_text(path, universal_newlines) as file:
            while line := file.readline(chunk_characters):
                if "\0" in line:
                    raise UnicodeError("it holds zero bytes")
                if not is_utf8_encodable(line):
                    raise UnicodeError("it holds bytes of another encoding")
                yield number, line
                number += line.endswith("\n")
    except UnicodeError as error:
        raise DataError(
            f"{str(path)!r} is not UTF-8 (first seen at line {number}: {error})",
            "expected UTF-8 text, or UTF-16 with a byte order mark",
            'save it as UTF-8 ("CSV UTF-8" in Excel), or convert it: `iconv -f WINDOWS-1252 -t UTF-8`, or '
            "`-f UTF-16LE`",
        ) from error
    except MemoryError as error:
        raise make_out_of_memory_error(path, number) from error
    except Exception as error:  # the errors of the decompressors have no common base
        raise make_unreadable_file_error(path, error) from error


def _open_text(path: Path, universal_newlines: bool) -> TextIO:
    module = importlib.import_module(COMPRESSIONS.get(path.suffix.lower(), "io"))
    with module.open(path, "rb") as binary:
        head = binary.read(_HEAD_BYTES)
    encoding = next((name for mark, name in _ENCODINGS.items() if head.startswith(mark)), "utf-8-sig")
    text = head.decode(encoding, "ignore")
    newline = None if universal_newlines or _uses_cr_line_endings(text) else "\n"
    # Strict decoding fails on a whole buffer; escaped bytes let the caller name the line.
    file: TextIO = module.open(path, "rt", encoding=encoding, errors="surrogateescape", newline=newline)
    return file


def _uses_cr_line_endings(text: str) -> bool:
    lone = len(re.findall(r"\r(?![\r\n])", text))
    return lone > text.count("\n")


def is_utf8_encodable(text: str) -> bool:
    """Return whether the text can be encoded as UTF-8, that is, has no surrogates.

    This is faster than a regular expression.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def make_too_long_error(path: Path, location: str, max_characters: int) -> DataError:
    """Return the error for a line or JSON value of more than ``max_characters`` characters."""
    return DataError(
        f"{location} of {str(path)!r} is longer than the limit of {max_characters:,} characters",
        "expected one row on each line",
        "check the file's format and line ends, or split the row; plain text in a .txt file has no limit",
    )


def make_out_of_memory_error(path: Path, line_number: int) -> DataError:
    """Return the error for a line or JSON value that does not fit into memory."""
    return DataError(
        f"the row at line {line_number} of {str(path)!r} does not fit into memory",
        "expected rows that can be read one at a time",
        "save the data as JSON lines, with one row on each line",
    )


def make_unreadable_file_error(path: Path, cause: Exception) -> DataError:
    """Return the error for a file that cannot be opened or is corrupt."""
    return DataError(
        f"{str(path)!r} cannot be read ({cause})", "expected a complete, readable file", "restore it"
    )
