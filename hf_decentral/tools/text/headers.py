"""List the column names of local sentence pairs, before it is known which columns to read."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hf_decentral.errors import DataError
from hf_decentral.tools.text import decoding, delimited, folders, parallel, readers
from hf_decentral.tools.text.columns import TRANSLATION


class Header(NamedTuple):
    """Names that may be those of a file's columns.

    Attributes:
        are_languages: the names can only be languages: the keys below ``translation``, or file suffixes.
        lines_above: the number of earlier lines with several cells, which makes it less likely.
    """

    names: list[str]
    are_languages: bool = False
    lines_above: int = 0


def list_headers(path: Path) -> Iterator[Header]:
    """Yield the possible headers of a file, or of a folder's files, the most likely first.

    Files that cannot be read are skipped, since loading the pairs reports them.
    """
    files = folders.list_files(path) if path.is_dir() else [path]
    for file in files:
        if file.is_file() and not folders.is_readme_or_license(file):
            with suppress(DataError):
                yield from _list_file_headers(file)


def _list_file_headers(file: Path) -> Iterator[Header]:
    extension = decoding.get_extension(file)
    if extension == ".parquet":
        yield _get_record_header(_read_parquet_row(file))
    elif extension in readers.JSON:
        records = (record for _, record in readers.read_json_records(file) if record)
        record = next(records, {})
        yield _get_record_header(record)
        for value in record.values():  # {"data": [rows]}
            if isinstance(value, list) and value and isinstance(value[0], dict):
                yield _get_record_header(value[0])
    elif extension not in readers.EXTENSIONS and len(suffixes := parallel.list_languages(file)) > 1:
        yield Header(suffixes, are_languages=True)
    if extension in (".csv", ".tsv", ".txt"):
        for number, splittings in enumerate(delimited.split_first_lines(file)):
            for names in splittings:
                yield Header(names, lines_above=number)


def _read_parquet_row(file: Path) -> dict[str, Any]:
    import pyarrow.parquet  # slow to import

    try:
        with pyarrow.parquet.ParquetFile(file) as table:
            batch = next(table.iter_batches(batch_size=1), None)
    except (OSError, pyarrow.ArrowException) as error:
        raise decoding.make_unreadable_file_error(file, error) from error
    return dict(batch.to_pylist()[0]) if batch else {}


def _get_record_header(record: dict[str, Any]) -> Header:
    for key, value in record.items():
        if key.strip().lower() == TRANSLATION and isinstance(value, dict):
            return Header(list(value), are_languages=True)
    return Header(list(record))
