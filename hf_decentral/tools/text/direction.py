"""Choose the source and the target of sentence pairs from the names of their columns.

Names such as ``source_fr`` and ``target_en`` give the direction. Without them English is the source, and
otherwise the first column. Among more than two languages, the default is English to German.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from hf_decentral.errors import DataError
from hf_decentral.tools.text import languages
from hf_decentral.tools.text.columns import ColumnSelection
from hf_decentral.tools.text.headers import Header
from hf_decentral.tools.text.languages import SOURCE, TARGET, UNKNOWN, identify_language, parse_column_name

DEFAULT_SOURCE = "en"
DEFAULT_TARGET = "de"
# Codes of Indonesian and Norwegian, but usually the column that numbers the rows.
_ROW_NUMBERS = ("id", "no", "ind", "nb")
# A title above a table may have a separator too. Lines further down are rows, and not the header.
_MAX_TITLE_LINES = 2


class Direction(NamedTuple):
    """The languages to translate from and to, and their columns unless the languages' names find those."""

    source_lang: str
    target_lang: str
    source_column: str | None = None
    target_column: str | None = None


def name_languages_of_columns(
    source_column: str, target_column: str, source_lang: str | None, target_lang: str | None
) -> Direction:
    """Return the direction between two columns. A language that neither flag nor name gives is `UNKNOWN`."""
    return Direction(
        source_lang or languages.get_code_with_region(source_column) or UNKNOWN,
        target_lang or languages.get_code_with_region(target_column) or UNKNOWN,
        source_column,
        target_column,
    )


def choose_direction(
    headers: Iterable[Header], source_lang: str | None, target_lang: str | None
) -> Direction:
    """Return the direction for data with one of these headers, given the languages that the user has named.

    If no header fits, return the defaults: loading the pairs then says which columns the data has.

    Raises:
        DataError: the data has several languages to choose from.
    """
    default = Direction(source_lang or DEFAULT_SOURCE, target_lang or DEFAULT_TARGET)
    likely = []
    for header in headers:
        if _fits_default(header, default):
            return default
        if header.lines_above <= _MAX_TITLE_LINES:
            likely.append(header)
    for header in likely:
        if direction := _choose_among_languages(header, source_lang, target_lang):
            return direction
    for header in likely:
        if direction := _choose_other_columns(header, source_lang, target_lang):
            return direction
    return default


def _find_column(language: str | None, names: list[str]) -> str | None:
    if language is None:
        return None
    key = ColumnSelection((language,), languages=True).find_matching_key(language, names)
    return key if key in names else None


def _fits_default(header: Header, default: Direction) -> bool:
    source = _find_column(default.source_lang, header.names)
    target = _find_column(default.target_lang, header.names)
    if source is None or target is None or source == target:
        return False
    return parse_column_name(source).side != TARGET and parse_column_name(target).side != SOURCE


def _choose_among_languages(
    header: Header, source_lang: str | None, target_lang: str | None
) -> Direction | None:
    """Return the direction between two columns that are named after languages, if the header has such."""
    names = [name for name in header.names if identify_language(name)]
    if len(header.names) > 2:
        names = [name for name in names if name.lower() not in _ROW_NUMBERS]
    if header.are_languages and len(names) < 2:
        names = header.names
    source = _find_column(source_lang, header.names)
    target = _find_column(target_lang, header.names)
    if (source_lang and not source) or (target_lang and not target):
        return None
    others = sorted((name for name in names if name not in (source, target)), key=_rank_as_source)
    if len(others) < [source, target].count(None):
        return None
    if source is None:
        if len(others) > (1 if target else 2) and _rank_as_source(others[0]) == _rank_as_source(others[1]):
            raise _make_choice_error(names)
        source = others.pop(0)
    if target is None:
        targets = [name for name in others if parse_column_name(name).side == TARGET] or others
        if len(targets) > 1:
            raise _make_choice_error(names)
        target = targets[0]
    return Direction(
        source_lang or _name_language(source, header), target_lang or _name_language(target, header)
    )


def _rank_as_source(name: str) -> tuple[bool, bool, bool]:
    """Return a key that sorts the most likely source first."""
    label = parse_column_name(name)
    return label.side != SOURCE, label.side == TARGET, label.language != DEFAULT_SOURCE


def _name_language(column: str, header: Header) -> str:
    """Return the code of a column's language, or the column's name if the code would find another column."""
    code = languages.get_code_with_region(column)
    return code if code and _find_column(code, header.names) == column else column


def _choose_other_columns(
    header: Header, source_lang: str | None, target_lang: str | None
) -> Direction | None:
    """Return the direction for a header that does not name both languages, such as ``source,target``."""
    if header.are_languages or header.lines_above:
        return None
    names = [name for name in header.names if name]
    if len(names) > 2:
        names = [name for name in names if name.lower() not in _ROW_NUMBERS]
    if len(names) > 2:
        names = [name for name in names if any(parse_column_name(name))]
    if len(names) != 2 or not any(any(parse_column_name(name)) for name in names):
        return None
    source, target = sorted(names, key=_rank_as_source)
    if _find_column(source_lang, [target]) or _find_column(target_lang, [source]):
        source, target = target, source
    if is_other_language(source, source_lang) or is_other_language(target, target_lang):
        return None
    return name_languages_of_columns(source, target, source_lang, target_lang)


def is_other_language(column: str, language: str | None) -> bool:
    """Return whether a column is named after another language than the given one."""
    named = identify_language(column)
    return bool(named and language and named != identify_language(language))


def _make_choice_error(names: list[str]) -> DataError:
    return DataError(
        f"the data has the languages {', '.join(map(repr, names))}",
        "expected two, one to translate from and one to translate to",
        "choose them with --source_lang and --target_lang (for `reproduce`, after a `--`)",
    )
