"""Find the wanted columns of a row, whatever their letter case."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from hf_decentral.errors import DataError

TEXT_ADVICE = "name the column that holds the text with --text_column"
TRANSLATION = "translation"


class Number(str):
    """The text of a cell that a JSON file holds as a number."""


class JsonFloat(float):
    """A float that keeps its spelling: ``1.50`` must not become ``1.5`` in a sentence."""

    def __init__(self, text: str) -> None:
        self.text = text


@dataclass(frozen=True)
class Columns:
    """The columns to read.

    Attributes:
        names: as the user gave them.
        languages: the names are language codes, so ``en`` serves for ``en_XX``, and they may be nested in a
            ``translation`` column.
        advice: what an error tells the user to do about a missing one.
    """

    names: tuple[str, ...]
    languages: bool = False
    advice: str = TEXT_ADVICE

    def find(self, name: str, keys: Collection[str]) -> str:
        """Return the key that stands for ``name``, or ``name`` itself if no single one does."""
        if name in keys:
            return name
        for wanted in (name, re.split("[_-]", name)[0]) if self.languages else (name,):
            found = [key for key in keys if _fold(key) == _fold(wanted)]
            if len(found) == 1:
                return found[0]
        return name

    def present(self, keys: Collection[str]) -> list[str]:
        """Return the keys that `texts` may read."""
        names = (*self.names, TRANSLATION) if self.languages else self.names
        return sorted({self.find(name, keys) for name in names}.intersection(keys))

    def texts(self, row: Mapping[str, Any], place: str, *, numbers: bool = False) -> list[str]:
        """Return the row's text in each of the columns.

        Args:
            row: its cells by name.
            place: names the row in errors.
            numbers: return JSON numbers as `Number` instead of refusing them.
        """
        nested = row.get(self.find(TRANSLATION, row)) if self.languages else None
        kind, cells = ("language", nested) if isinstance(nested, dict) else ("column", row)
        keys = [self.find(name, cells) for name in self.names]
        return [
            (numbers and _spell_number(cells.get(key))) or text_of(cells, key, place, kind, self.advice)
            for key in keys
        ]


def _spell_number(value: Any) -> Number | None:
    if isinstance(value, JsonFloat):
        return Number(value.text)
    return Number(value) if type(value) is int else None  # a bool is an int too


def _fold(name: str) -> str:
    return name.strip().casefold().replace("-", "_")


def text_of(
    row: Mapping[str, Any], name: str, place: str, kind: str = "column", advice: str = TEXT_ADVICE
) -> str:
    """Return the text that a row holds under a name; null is blank."""
    if name not in row:
        names = ", ".join(map(repr, sorted(row))) or "none"
        raise DataError(f"{place} has no {kind} {name!r}", f"its {kind}s are {names}", advice)
    value = row[name]
    if value is not None and not isinstance(value, str):
        cause = f"{kind} {name!r} of {place} holds {type(value).__name__} values"
        raise DataError(cause, "expected text, or null for a blank one", advice)
    return value or ""
