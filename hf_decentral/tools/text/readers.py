"""Read columns of text from JSON, JSONL, CSV, TSV and Parquet files, row by row.

The loaders of `datasets` infer types (the word "None" becomes null, "007" becomes 7), take every quote in a
TSV for syntax, and name no line in their errors.

A ``.json`` file may also hold ``{"data": [...]}``, or the default output of pandas' ``to_json``. Only such a
single object must fit in memory. Numbers are read as written, but a column without any text in its first
1,000 rows is an error. Unicode is not normalized. A file is refused if a line of a table exceeds 2^24
characters, a JSON row 2^26, or a single JSON object 2^30.
"""

from __future__ import annotations

import itertools
import json
import logging
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hf_decentral.errors import DataError
from hf_decentral.tools.text import decoding, delimited
from hf_decentral.tools.text.columns import ColumnSelection, JsonNumberText

logger = logging.getLogger(__name__)

JSON = (".jsonl", ".ndjson", ".json")
EXTENSIONS = (".parquet", *JSON, ".tsv", ".csv")
# Characters of a JSON array that are read at a time.
BLOCK = 1 << 16
# The longest JSON line or array item, and the longest object of a .json file, which may be a whole table.
ROW_CHARACTERS = 1 << 26
TABLE_CHARACTERS = 1 << 30
# A column with numbers but no text in this many rows is taken for the wrong column.
SAMPLE_ROWS = 1_000

# Not strict: accepts raw control characters in strings.
_DECODER = json.JSONDecoder(strict=False, parse_float=JsonNumberText)
_NOT_JSON_LINES = re.compile(r"\s*(?:\[\s*[{\]]|\{\s*\n|\{.*[\[{] *\r?\n)")
_NEXT_VALUE = re.compile(r"[^\s,]|\Z")


def read_rows(
    path: Path, columns: ColumnSelection, warn: delimited.Warn = logger.warning
) -> Iterator[list[str]]:
    """Yield the text of the wanted columns for each row, and call ``warn`` about ambiguous content.

    Raises:
        DataError: the file is unreadable or malformed, or a column is missing or not text.
    """
    extension = decoding.get_extension(path)
    if extension == ".parquet":
        return _read_parquet(path, columns)
    if extension in JSON:
        return _refuse_numeric_columns(_read_json(path, columns), path, columns)
    return delimited.read_rows(path, columns, warn)


def _read_parquet(path: Path, columns: ColumnSelection) -> Iterator[list[str]]:
    import pyarrow.parquet  # slow to import

    place = repr(str(path))
    try:
        with pyarrow.parquet.ParquetFile(path) as file:
            unread = dict.fromkeys(file.schema_arrow.names)  # so that an error lists all columns
            for batch in file.iter_batches(
                batch_size=1_000, columns=columns.select_matching_keys(unread) or None
            ):
                yield from (columns.get_row_texts(unread | row, place) for row in batch.to_pylist())
    except (OSError, pyarrow.ArrowException) as error:
        raise decoding.make_unreadable_file_error(path, error) from error


def _read_json(path: Path, columns: ColumnSelection) -> Iterator[list[str]]:
    name = repr(str(path))
    # Only a .json file may hold a whole table in one object; in JSON lines, a list is a wrong cell.
    nested = decoding.get_extension(path) == ".json"
    for line, record in read_json_records(path):
        rows = _extract_nested_rows(record, columns) if nested else [record]
        for row in rows:
            if row:
                yield columns.get_row_texts(row, f"line {line} of {name}", numbers=True)


def _refuse_numeric_columns(
    rows: Iterator[list[str]], path: Path, columns: ColumnSelection
) -> Iterator[list[str]]:
    """Yield the rows with every cell as a string; raise a DataError if a column holds only numbers, such as
    ids or labels.
    """
    kinds: list[set[type]] = [set() for _ in columns.names]
    for row in itertools.islice(rows, SAMPLE_ROWS):
        for seen, cell in zip(kinds, row, strict=True):
            if cell:
                seen.add(type(cell))
        yield list(map(str, row))
    for name, seen in zip(columns.names, kinds, strict=True):
        if seen == {JsonNumberText}:
            given = f"column {name!r} of {str(path)!r} holds only numbers"
            raise DataError(given, f"expected some text in the first {SAMPLE_ROWS:,} rows", columns.advice)
    yield from (list(map(str, row)) for row in rows)


def _extract_nested_rows(record: dict[str, Any], columns: ColumnSelection) -> list[dict[str, Any]]:
    """Return the rows of a JSON object that holds a whole table, as ``{"data": [rows]}`` or pandas'
    ``{column: {index: cell}}``.

    Any other object is a single row.
    """
    keys = columns.select_matching_keys(record)
    if not keys:
        tables = [value for value in record.values() if isinstance(value, list) and value]
        return tables[0] if len(tables) == 1 and all(isinstance(row, dict) for row in tables[0]) else [record]
    if all(isinstance(record[key], dict) and all(map(str.isdecimal, record[key])) for key in keys):
        return [{key: record[key].get(index) for key in keys} for index in record[keys[0]]]
    return [record]


def read_json_records(path: Path) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the line number (from 1) and each object of a file of JSON lines, or of a JSON array."""
    head = "".join(chunk for _, chunk in itertools.islice(decoding.read_lines(path, 200), 20))
    values = _stream_json_values(path) if _NOT_JSON_LINES.match(head) else _parse_json_lines(path)
    for number, value in values:
        if not isinstance(value, dict):
            raise _make_invalid_json_error(path, number, f"it is a {type(value).__name__}")
        yield number, value


def read_json_object(path: Path) -> dict[str, Any] | None:
    """Return the object in a JSON file of a cache or a run; None if the file is missing or damaged."""
    try:
        return dict(json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):
        return None


def _get_max_json_object_length(path: Path) -> int:
    return TABLE_CHARACTERS if decoding.get_extension(path) == ".json" else ROW_CHARACTERS


def _parse_json_lines(path: Path) -> Iterator[tuple[int, Any]]:
    for number, line in decoding.read_lines_with_length_limit(path, _get_max_json_object_length(path)):
        try:
            if text := line.lstrip("\ufeff").strip():
                yield number, _DECODER.decode(text)
        except (ValueError, RecursionError) as error:
            raise _make_invalid_json_error(path, number, _describe_json_error(error)) from error
        except MemoryError as error:
            raise decoding.make_out_of_memory_error(path, number) from error


def _stream_json_values(path: Path) -> Iterator[tuple[int, Any]]:
    """Yield the line number and value of each item in a JSON array, or of each pretty-printed object, without
    loading the whole file.
    """
    chunks = (chunk for _, chunk in decoding.read_lines(path, BLOCK))
    text = ""
    position = 0
    number = 1
    in_array = False
    while True:
        start = next(_NEXT_VALUE.finditer(text, position)).start()
        number += text.count("\n", position, start)
        if text.startswith("]" if in_array else "[", start):
            position = start + 1
            in_array = not in_array
            continue
        try:
            value, position = _DECODER.raw_decode(text, start)
        except RecursionError as error:
            raise _make_invalid_json_error(path, number, _describe_json_error(error)) from error
        except ValueError as error:
            longest = ROW_CHARACTERS if in_array else _get_max_json_object_length(path)
            if len(text) - start > longest:
                part = f"the unfinished or malformed value ({_describe_json_error(error)}) at line {number}"
                raise decoding.make_too_long_error(path, part, longest) from error
            # The value may only be incomplete. Doubling keeps the retries linear in its length.
            if more := _join_next_chunks(chunks, max(BLOCK, len(text) - start)):
                text = text[start:] + more
                position = 0
                continue
            if start < len(text):
                raise _make_invalid_json_error(path, number, _describe_json_error(error)) from error
            if in_array:
                raise _make_invalid_json_error(path, number, "the file ends before the array's ]") from error
            return
        yield number, value
        number += text.count("\n", start, position)


def _join_next_chunks(chunks: Iterator[str], min_characters: int) -> str:
    taken = []
    while min_characters > 0 and (chunk := next(chunks, "")):
        taken.append(chunk)
        min_characters -= len(chunk)
    return "".join(taken)


def _describe_json_error(error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):  # its own line number is relative to the buffer
        return f"{error.msg}: {error.doc[max(0, error.pos - 20) : error.pos + 20]!r}"
    return "it is nested too deeply" if isinstance(error, RecursionError) else str(error)


def _make_invalid_json_error(path: Path, line_number: int, cause: str) -> DataError:
    return DataError(
        f"line {line_number} of {str(path)!r} is not a JSON object ({cause})",
        "expected one JSON object on each line, or one array of objects",
        "correct or remove it; a file of plain text is named .txt",
    )
