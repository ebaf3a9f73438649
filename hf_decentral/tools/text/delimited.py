"""Read CSV and TSV files: find the header, the separator, and whether quotes are syntax or text.

Corpora are distributed as raw TSV, where a quote is an ordinary character, while pandas and spreadsheets
quote TSV as they quote CSV. Reading one as the other silently merges lines or changes sentences. The `csv`
module parses the rows, but `csv.Sniffer`, which pandas uses too, cannot tell the two apart. It also picks the
wrong separator for some tables of ordinary sentences.

The separator is a tab, comma, semicolon or ``|``. With commas and semicolons, quotes follow RFC 4180. With
the others, quotes are text unless the whole file is quoted as a program would write it. Empty rows, repeated
headers, Markdown's fences and Excel's ``sep=`` line are skipped, and titles above the header with a warning.
A row with missing or surplus cells is an error.
"""

from __future__ import annotations

import csv
import itertools
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from hf_decentral.errors import DataError
from hf_decentral.tools.text import decoding
from hf_decentral.tools.text.columns import ColumnSelection

Warn = Callable[[str], None]

SEPARATORS = "\t;|,"
# The header is looked for among this many lines that are not blank.
HEADER_LINES = 20
# The limit of a cell and of a line. The csv module's default of 131,072 is less than a long document.
CELL_CHARACTERS = 1 << 24

_QUOTED = r'"[^"]*(?:""[^"]*)*"'
_MARKDOWN_FENCE = re.compile(r"\s*```\w*\s*")
# This many lines with quotes show whether a malformed TSV was meant to be quoted.
_QUOTED_SAMPLE_LINES = 100


class _QuotingError(DataError):
    """Raised when the quotes in a CSV or TSV file are malformed (violate RFC 4180)."""


@dataclass(frozen=True)
class _DelimitedFile:
    """The layout of a delimited file: its separator, column names and header."""

    path: Path
    separator: str
    names: list[str]  # of all columns
    header: str  # as written; empty if there is none
    header_line: int  # the rows start after it

    def read_lines(self) -> Iterator[tuple[int, str]]:
        return itertools.islice(_read_lines_without_endings(self.path), self.header_line, None)

    def read_rows_without_quoting(self) -> Iterator[tuple[int, list[str], list[str]]]:
        """Yield the line number, cells and raw lines of each row, treating quotes as ordinary text."""
        for number, line in self.read_lines():
            yield number, line.split(self.separator), [line]

    def read_rows_with_quoting(self) -> Iterator[tuple[int, list[str], list[str]]]:
        """Yield the line number, cells and raw lines of each row, treating quotes as CSV quoting."""
        consumed: list[str] = []

        def feed() -> Iterator[str]:
            for _, line in self.read_lines():
                consumed.append(line)
                yield line + "\n"

        number = self.header_line + 1
        padded = f"{self.separator} " in self.header
        try:
            for cells in csv.reader(feed(), delimiter=self.separator, skipinitialspace=padded, strict=True):
                yield number, cells, consumed.copy()
                number += len(consumed)
                consumed.clear()
        except csv.Error as error:
            raise _QuotingError(
                f"the row at line {number} of {str(self.path)!r} has unbalanced quotes ({error})",
                "expected a cell that starts with a quote to end with one, and quotes inside it doubled",
                'write """Save"" it" for "Save" it, or use tab-separated values, which need no quoting',
            ) from error

    def has_rows_merged_by_stray_quote(self, lines: list[str]) -> bool:
        """Return whether two stray quotes have made the CSV parser read several rows as one.

        The sign is that most lines are whole rows by themselves. A comma before a space is punctuation.
        """
        if len(lines) == 1:
            return False
        is_padded = self.separator == "\t" or f"{self.separator} " in self.header
        separator = re.escape(self.separator) + ("" if is_padded else "(?! )")
        rows = [re.split(separator, line) for line in lines if line.strip()]
        whole_rows = sum(len(cells) == len(self.names) and _is_row(cells) for cells in rows)
        return whole_rows > len(rows) / 2


def read_rows(path: Path, columns: ColumnSelection, warn: Warn) -> Iterator[list[str]]:
    """Yield the text of the given columns for each non-empty row of a CSV or TSV file.

    Raises:
        DataError: no header with these columns, stray quotes, or a row with too few or too many cells.
    """
    head = _read_first_lines(path)
    if not head:
        return
    table = _find_layout(path, head, columns)
    start = table.header_line if table.header else table.header_line + 1
    if any(number < start and not _is_markup(line) for number, line in head):
        warn(f"{path}: the table starts at line {start}; the lines above it are skipped")
    indices = [table.names.index(columns.find_matching_key(name, table.names)) for name in columns.names]
    needed = max(indices) + 1

    quoted = table.separator in ",;" or '"' in table.header or _uses_csv_quoting(table, columns.strict)
    rows = table.read_rows_with_quoting() if quoted else table.read_rows_without_quoting()
    for number, cells, lines in rows:
        if not "".join(cells).strip() or lines == [table.header]:  # concatenated files repeat the header
            continue
        if len(cells) == 1 and _MARKDOWN_FENCE.fullmatch(lines[0]):
            continue
        if columns.strict and table.has_rows_merged_by_stray_quote(lines):
            raise DataError(
                f"a quote at line {number} of {str(path)!r} joins {len(lines)} lines that look like rows",
                "expected a cell that starts with a quote to end with one on the same row",
                'remove the quote, or write """Save"" it" for "Save" it; if they are one cell, use JSONL',
            )
        if len(cells) > len(table.names):
            _check_no_extra_cells(table, number, cells)
        if len(cells) < needed:
            if columns.strict:
                raise DataError(
                    f"line {number} of {str(path)!r} has too few cells: {lines[0][:120]!r}",
                    f"expected {len(table.names)}, separated by {table.separator!r} as in the first row",
                    "complete the line, join it to the row that it belongs to, or remove it",
                )
            cells += [""] * needed
        yield [cells[index] for index in indices]


def list_first_rows(path: Path) -> Iterator[list[list[str]]]:
    """Yield the cells of a table's first lines, for each line at which it may start; the likeliest first."""
    head = _read_first_lines(path)
    for table in _list_layouts(path, head):
        if _is_row(table.names):
            yield [
                _split_cells(line, table.separator) for number, line in head if number >= table.header_line
            ]


def _read_first_lines(path: Path) -> list[tuple[int, str]]:
    csv.field_size_limit(max(csv.field_size_limit(), CELL_CHARACTERS))
    lines = (item for item in _read_lines_without_endings(path) if item[1].strip())
    return list(itertools.islice(lines, HEADER_LINES))


def _read_lines_without_endings(path: Path) -> Iterator[tuple[int, str]]:
    for number, line in decoding.read_lines_with_length_limit(path, CELL_CHARACTERS):
        yield number, line.lstrip("\ufeff").rstrip("\r\n").replace("\r", " ")


def _split_cells(line: str, separator: str) -> list[str]:
    try:
        cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True, strict=True))
    except csv.Error:  # its quotes are text, or its last cell continues on the next line
        cells = line.split(separator)
    return [cell.strip() for cell in cells]


def _is_row(cells: list[str]) -> bool:
    return sum(map(bool, cells)) > 1


def _is_markup(line: str) -> bool:
    return line.startswith("sep=") or _MARKDOWN_FENCE.fullmatch(line) is not None


def _list_layouts(path: Path, first_lines: list[tuple[int, str]]) -> list[_DelimitedFile]:
    """Return a layout for each line and separator that may start the table, the likeliest first.

    Only titles may stand above it. So a line below one with as many cells is a row, whatever it says.
    """
    # A header of one column fits every separator, and gets that of the extension.
    usual = "," if decoding.get_extension(path) == ".csv" else "\t"
    cells = {mark: [_split_cells(line, mark) for _, line in first_lines] for mark in SEPARATORS}
    ranked = []
    for index, (number, line) in enumerate(first_lines):
        is_below_row = any(
            _is_row(above) and len(above) >= len(rows[index]) > 1
            for rows in cells.values()
            for above in rows[:index]
        )
        if is_below_row or _is_markup(line):
            continue
        for separator, rows in cells.items():
            names = rows[index]
            if len(names) > 1 or separator == usual:
                fitting_rows = sum(len(row) == len(names) for row in rows[index:])
                rank = (_is_row(names), separator == "\t", fitting_rows)  # sentences hardly have tabs
                ranked.append((rank, _DelimitedFile(path, separator, names, line, number)))
        if line.startswith('"') and line.count('"') % 2:  # no title, but a cell of several lines
            break
    ranked.sort(key=lambda item: item[0], reverse=True)
    return [table for _, table in ranked]


def _find_layout(path: Path, first_lines: list[tuple[int, str]], columns: ColumnSelection) -> _DelimitedFile:
    """Return the layout whose header has the wanted columns, or one without a header if they are numbers."""
    layouts = _list_layouts(path, first_lines)
    for table in layouts:
        counts = [table.names.count(columns.find_matching_key(name, table.names)) for name in columns.names]
        if not all(counts):
            continue
        if max(counts) > 1:
            raise DataError(
                f"the header of {str(path)!r} repeats a column: {table.header!r}",
                "expected each name once",
                "rename the column that should not be read",
            )
        return table

    for table in layouts[:1]:
        numbers = [str(index + 1) for index in range(len(table.names))]
        if set(columns.names) <= set(numbers):
            return replace(table, names=numbers, header="", header_line=table.header_line - 1)
    raise DataError(
        f"{str(path)!r} has no header with {' and '.join(map(repr, columns.names))}: it starts with "
        f"{first_lines[0][1][:120]!r}",
        "expected column names separated by tabs, commas, semicolons or |",
        f"{columns.advice}; in a table without a header, give the columns by number, from 1",
    )


def _uses_csv_quoting(table: _DelimitedFile, strict: bool) -> bool:
    """Return whether a TSV file's quotes are CSV quoting, and not text.

    They must all be well-formed, and stand where a program puts them: around special characters, around
    commas as in Excel, or around every cell.
    """
    separator = re.escape(table.separator)
    cell = f'(?: ?{_QUOTED}|[^"{separator}]*)'
    well_formed = re.compile(f"{cell}(?:{separator}{cell})*")
    has_quotes = False
    necessary = False
    like_excel = True
    every_cell = strict
    next_line = table.header_line + 1
    try:
        for number, cells, lines in table.read_rows_with_quoting():
            text = "\n".join(lines)
            if '"' in text and not well_formed.fullmatch(text):
                break
            next_line = number + len(lines)
            if not text.strip():
                continue
            every_cell = every_cell and text.count('"') == 2 * len(table.names) == 2 * len(cells)
            if '"' not in text:
                like_excel = like_excel and "," not in text
                continue
            has_quotes = True
            if table.has_rows_merged_by_stray_quote(lines) or len(cells) < len(table.names):
                like_excel = False
            elif any(mark in "".join(cells) for mark in ('"', "\n", table.separator)):
                necessary = True
            else:  # Excel quotes exactly the cells with a comma, even between tabs
                like_excel = like_excel and text.count('"') == 2 * sum("," in each for each in cells)
        else:
            return necessary or (has_quotes and (like_excel or every_cell))
    except _QuotingError:
        pass
    if strict:
        _check_quotes_are_text(table, next_line)
    return False


def _check_quotes_are_text(table: _DelimitedFile, malformed_line: int) -> None:
    """Refuse a file that is malformed as CSV, although most of its quotes are escaped as in CSV."""
    with_quotes = (cells for _, cells, lines in table.read_rows_without_quoting() if '"' in lines[0])
    rows = list(itertools.islice(with_quotes, _QUOTED_SAMPLE_LINES))
    escaped = sum(any('""' in cell[1:-1] and re.fullmatch(_QUOTED, cell) for cell in cells) for cells in rows)
    if 2 * escaped >= len(rows) > 0:
        raise DataError(
            f"line {malformed_line} of {str(table.path)!r} has a bare quote, but other rows are quoted",
            "expected the quotes of all rows to be either text or CSV quoting",
            'write """Save"" it" for "Save" it in that line, or save the file as JSONL',
        )


def _check_no_extra_cells(table: _DelimitedFile, line_number: int, cells: list[str]) -> None:
    """Refuse a row that is wider than the header, unless it only has trailing separators."""
    last = max(index for index, name in enumerate(table.names) if name)
    if "".join(cells[last + 1 :]).strip():
        raise DataError(
            f"line {line_number} of {str(table.path)!r} has {len(cells)} cells "
            f"separated by {table.separator!r}",
            f"expected {len(table.names)}, as in the first row",
            "remove the separator from the text, or save the file with a program that quotes such cells",
        )
