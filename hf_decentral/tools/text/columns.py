"""Find the wanted columns of a row, whatever their letter case."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from hf_decentral.errors import DataError
from hf_decentral.tools.text.languages import identify_language

TEXT_ADVICE = "name the column that holds the text with --text_column"
TRANSLATION = "translation"


class JsonNumberText(str):
    """The text of a JSON number, as a ``str`` subclass so that readers can detect all-numeric columns.

    Floats are parsed into it, so that ``1.50`` does not become ``1.5`` in a sentence.
    """


@dataclass(frozen=True)
class ColumnSelection:
    """The columns to read from each row of a dataset.

    Attributes:
        names: the column names, as the user gave them.
        languages: whether the names are language codes. Then ``en_XX`` also matches a column ``en`` or
            ``English``, and the columns may be nested in a ``translation`` column.
        advice: the last line of the error for a missing column.
        strict: refuse irregular rows of a table. False reads them as the runs of release 0.8.0 did.
        as_stored: read a prepared corpus as the runs of release 0.10.0 did; see ``load_pairs``.
    """

    names: tuple[str, ...]
    languages: bool = False
    advice: str = TEXT_ADVICE
    strict: bool = True
    as_stored: bool = False

    def find_matching_key(self, name: str, keys: Collection[str]) -> str:
        """Return the key that matches ``name`` regardless of case, or ``name`` if none or several do."""
        if name in keys:
            return name
        spellings = [name]
        if self.languages:
            spellings.append(re.split("[_-]", name)[0])
        for wanted in spellings:
            found = [key for key in keys if _normalize_column_name(key) == _normalize_column_name(wanted)]
            if len(found) == 1:
                return found[0]
        if self.languages and (language := identify_language(name)):
            found = [key for key in keys if identify_language(key) == language]
            if len(found) == 1:
                return found[0]
        return name

    def select_matching_keys(self, keys: Collection[str]) -> list[str]:
        """Return those of a row's or file's column names (``keys``) that hold the wanted columns."""
        names = (*self.names, TRANSLATION) if self.languages else self.names
        return sorted({self.find_matching_key(name, keys) for name in names}.intersection(keys))

    def get_row_texts(self, row: Mapping[str, Any], location: str, *, numbers: bool = False) -> list[str]:
        """Return the row's text in each of the columns.

        Args:
            row: the cells by column name.
            location: the row's location, for error messages.
            numbers: return JSON numbers as `JsonNumberText` instead of refusing them.
        """
        nested = row.get(self.find_matching_key(TRANSLATION, row)) if self.languages else None
        kind, cells = ("language", nested) if isinstance(nested, dict) else ("column", row)
        texts: list[str] = []
        for name in self.names:
            key = self.find_matching_key(name, cells)
            if numbers and type(cells.get(key)) is int:  # a bool is an int too
                texts.append(JsonNumberText(cells[key]))
            else:
                texts.append(get_cell_text(cells, key, location, kind, self.advice))
        return texts


def _normalize_column_name(name: str) -> str:
    return name.strip().casefold().replace("-", "_")


def get_cell_text(
    row: Mapping[str, Any], name: str, location: str, kind: str = "column", advice: str = TEXT_ADVICE
) -> str:
    """Return the text in ``row[name]``, or "" for null. Raise a DataError if it is missing or not text."""
    if name not in row:
        names = ", ".join(map(repr, sorted(row))) or "none"
        raise DataError(f"{location} has no {kind} {name!r}", f"its {kind}s are {names}", advice)
    value = row[name]
    if value is not None and not isinstance(value, str):
        cause = f"{kind} {name!r} of {location} holds {type(value).__name__} values"
        raise DataError(cause, "expected text, or null for a blank one", advice)
    return value or ""
