"""Read CSV and TSV files: find the header, the separator, and whether quotes are syntax or text.

Corpora are distributed as raw TSV, where a quote is an ordinary character, while pandas and spreadsheets
quote TSV as they quote CSV. Reading one as the other silently merges lines or changes sentences, and
`csv.Sniffer` cannot tell them apart.

The separator is a tab, comma, semicolon or ``|``. With commas and semicolons, quotes follow RFC 4180. With
the others, quotes are text unless the whole file is quoted consistently; if both readings fit, a warning
says which was taken. Empty rows, repeated headers and Excel's ``sep=`` line are skipped. Lines above the
header and missing cells give a warning, and surplus cells are an error.
"""

from __future__ import annotations

import csv
import itertools
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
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


class _QuotingError(DataError):
    """Raised when the quotes in a CSV or TSV file are malformed (violate RFC 4180)."""


@dataclass(frozen=True)
class _DelimitedFile:
    """The layout of a delimited file: its separator, column names and header."""

    path: Path
    separator: str
    names: list[str]  # of all columns
    header: str = ""  # as written; empty if there is none
    header_line: int = 0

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
        """Return whether an unmatched quote may have made the CSV parser read several rows as one.

        The sign is a multi-line row whose first and last lines each have enough separators for a whole row.
        """
        if len(lines) == 1:
            return False
        return lines[0].count(self.separator) == lines[-1].count(self.separator) == len(self.names) - 1 > 0


def read_rows(path: Path, columns: ColumnSelection, warn: Warn) -> Iterator[list[str]]:
    """Yield the text of the given columns for each non-empty row of a CSV or TSV file.

    Raises:
        DataError: no header with these columns, unbalanced quotes, or a row with too many cells.
    """
    head = _read_first_lines(path)
    if not head:
        return
    table = _detect_header(path, head, columns, warn) or _detect_headerless_layout(path, head, columns)
    indices = [table.names.index(columns.find_matching_key(name, table.names)) for name in columns.names]
    needed = max(indices) + 1
    warned: set[str] = set()

    def warn_once(number: int, text: str) -> None:
        if text not in warned:
            warned.add(text)
            warn(f"{path}: {text} (first at line {number})")

    quoted = table.separator in ",;" or '"' in table.header or _uses_csv_quoting(table, warn)
    rows = table.read_rows_with_quoting() if quoted else table.read_rows_without_quoting()
    for number, cells, lines in rows:
        if not "".join(cells).strip() or lines == [table.header]:  # concatenated files repeat the header
            continue
        if len(cells) > len(table.names):
            _check_no_extra_cells(table, number, cells)
        if len(cells) < needed:
            warn_once(number, f"rows have too few {table.separator!r}; their missing cells are read as blank")
            cells += [""] * needed
        if table.has_rows_merged_by_stray_quote(lines):
            warn_once(number, "a quoted cell spans lines that look like rows; check for an unclosed quote")
        if not quoted and '""' in lines[0] and any(map(_has_escaped_quotes, cells)):
            warn_once(number, "only some rows are quoted as in CSV, so all quotes are kept as text")
        yield [cells[index] for index in indices]


def split_first_lines(path: Path) -> Iterator[list[list[str]]]:
    """Yield, for each line that may be the header, its cells by each separator that gives it several."""
    for _, line in _read_first_lines(path):
        splittings = [_split_cells(line, separator) for separator in SEPARATORS]
        splittings = [cells for cells in splittings if sum(map(bool, cells)) > 1]
        if splittings:
            yield splittings


def _read_first_lines(path: Path) -> list[tuple[int, str]]:
    csv.field_size_limit(max(csv.field_size_limit(), CELL_CHARACTERS))
    lines = (item for item in _read_lines_without_endings(path) if item[1].strip())
    return list(itertools.islice(lines, HEADER_LINES))


def _read_lines_without_endings(path: Path) -> Iterator[tuple[int, str]]:
    for number, line in decoding.read_lines_with_length_limit(path, CELL_CHARACTERS):
        yield number, line.lstrip("\ufeff").rstrip("\r\n").replace("\r", " ")


def _split_cells(line: str, separator: str) -> list[str]:
    return [cell.strip() for cell in next(csv.reader([line], delimiter=separator, skipinitialspace=True))]


def _detect_header(
    path: Path, first_lines: list[tuple[int, str]], columns: ColumnSelection, warn: Warn
) -> _DelimitedFile | None:
    """Search a CSV or TSV file's first lines for a header with all wanted columns; return its separator and
    column names, or None.
    """
    # A header of one column fits every separator, so the extension's own is tried first.
    separators = ("," if decoding.get_extension(path) == ".csv" else "") + SEPARATORS
    candidates = first_lines[:1] if _are_columns_given_by_number(columns) else first_lines
    for (number, line), separator in itertools.product(candidates, separators):
        names = _split_cells(line, separator)
        counts = [names.count(columns.find_matching_key(name, names)) for name in columns.names]
        if not all(counts):
            continue
        if max(counts) > 1:
            raise DataError(
                f"the header of {str(path)!r} repeats a column: {line!r}",
                "expected each name once",
                "rename the column that should not be read",
            )
        if any(above < number and not text.startswith("sep=") for above, text in first_lines):
            warn(f"{path}: the header is at line {number}; the lines above it are skipped")
        return _DelimitedFile(path, separator, names, line, number)
    return None


def _are_columns_given_by_number(columns: ColumnSelection) -> bool:
    return all(name.isdecimal() for name in columns.names)


def _detect_headerless_layout(
    path: Path, first_lines: list[tuple[int, str]], columns: ColumnSelection
) -> _DelimitedFile:
    """Detect the separator and column count of a file without a header, whose columns the user selects by
    number.
    """
    first = first_lines[0][1]
    if "\t" in first:
        separator = "\t"
        width = first.count("\t") + 1
    else:
        widths = {mark: [len(_split_cells(line, mark)) for _, line in first_lines] for mark in SEPARATORS}
        separator = max(widths, key=lambda mark: (widths[mark][0] > 1, widths[mark].count(widths[mark][0])))
        width = widths[separator][0]
    names = [str(number + 1) for number in range(width)]
    if not set(columns.names) <= set(names):
        raise DataError(
            f"{str(path)!r} has no header with {' and '.join(map(repr, columns.names))}: it starts with "
            f"{first[:120]!r}",
            "expected column names separated by tabs, commas, semicolons or |",
            f"{columns.advice}; in a table without a header, give the columns by number, from 1",
        )
    return _DelimitedFile(path, separator, names)


def _has_escaped_quotes(cell: str) -> bool:
    return '""' in cell[1:-1] and re.fullmatch(_QUOTED, cell) is not None


def _uses_csv_quoting(table: _DelimitedFile, warn: Warn) -> bool:
    """Return whether a CSV or TSV file's quotes should be parsed as CSV quoting rather than kept as text.

    They must all be well-formed, and either enclose a special character somewhere or follow Excel's style.
    """
    separator = re.escape(table.separator)
    cell = f'(?: ?{_QUOTED}|[^"{separator}]*)'
    well_formed = re.compile(f"{cell}(?:{separator}{cell})*")
    first = 0
    necessary = False
    like_excel = True
    try:
        for number, cells, lines in table.read_rows_with_quoting():
            text = "\n".join(lines)
            if '"' not in text:
                like_excel = like_excel and "," not in text
                continue
            if not well_formed.fullmatch(text):
                return False
            first = first or number
            if table.has_rows_merged_by_stray_quote(lines) or len(cells) < len(table.names):
                like_excel = False
            elif any(mark in "".join(cells) for mark in ('"', "\n", table.separator)):
                necessary = True
            else:  # Excel quotes exactly the cells with a comma, even between tabs
                like_excel = like_excel and text.count('"') == 2 * sum("," in each for each in cells)
    except _QuotingError:
        return False
    if first and not necessary:
        warn(
            f"{table.path}: quotes (first at line {first}) could be text or CSV quoting, and are "
            f"{'removed' if like_excel else 'kept as text'}; if that is wrong, save it as CSV or JSONL"
        )
    return necessary or (first > 0 and like_excel)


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
