"""Find the languages that the flags of finetune_translation.py mean, from the flags and from the data."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from hf_decentral.errors import DataError, SettingsError
from hf_decentral.tools.experiments.experiment import is_flag_on
from hf_decentral.tools.text import direction, hub, languages
from hf_decentral.tools.text.direction import DEFAULT_SOURCE, DEFAULT_TARGET, Direction
from hf_decentral.tools.text.headers import Header, list_headers
from hf_decentral.tools.text.languages import UNKNOWN
from hf_decentral.utils.log import warn_once

SAMPLE_PAIRS = 1_000


def find_direction(flags: Mapping[str, Any]) -> Direction:
    """Return the languages and columns, as far as the flags and the names of the data's columns give them."""
    source_lang = _get_language_flag(flags, "source_lang")
    target_lang = _get_language_flag(flags, "target_lang")
    source_column = _get_flag(flags, "source_column")
    target_column = _get_flag(flags, "target_column")
    if source_column is None and target_column is None:
        return direction.choose_direction(_list_headers(flags), source_lang, target_lang)
    found = direction.name_languages_of_columns(
        source_column or "", target_column or "", source_lang, target_lang
    )
    return found._replace(source_column=source_column, target_column=target_column)


def _get_flag(flags: Mapping[str, Any], name: str) -> str | None:
    value = flags.get(name)
    return None if value is None else str(value)  # YAML reads a column's number as a number


def _get_language_flag(flags: Mapping[str, Any], name: str) -> str | None:
    language = _get_flag(flags, name)
    return None if language == UNKNOWN else language  # as a resumed run has recorded it


def _list_headers(flags: Mapping[str, Any]) -> Iterable[Header]:
    for name in ("train_file", "validation_file", "test_file"):
        if flags.get(name):
            return list_headers(Path(str(flags[name])).expanduser())
    dataset = _get_flag(flags, "dataset_name")
    if not dataset:
        return []
    config = _get_flag(flags, "dataset_config_name") or dataset.partition(":")[2]
    path = hub.locate_dataset(dataset)
    if (path / config).is_dir():
        return list_headers(path / config)
    names = config.split("-")
    if len(names) == 2 and all(map(languages.identify_language, names)):  # such as WMT's fr-en
        return [Header(names, are_languages=True)]
    return list_headers(path)


def settle_languages(
    found: Direction, sample: Sequence[Sequence[str]], flags: Mapping[str, Any]
) -> Direction:
    """Return the direction with the default languages for unknown ones, if the sentences are in those.

    Args:
        found: from `find_direction`.
        sample: some pairs of a source and a target sentence.

    Raises:
        SettingsError: a language stays unknown, and the model or BLEU needs it.
    """
    sources = [pair[0] for pair in sample]
    targets = [pair[1] for pair in sample]
    _refuse_row_numbers(found.source_lang, sources, flags.get("source_lang"))
    _refuse_row_numbers(found.target_lang, targets, flags.get("target_lang"))
    if found.source_lang == UNKNOWN and languages.is_written_in(DEFAULT_SOURCE, sources):
        found = found._replace(source_lang=DEFAULT_SOURCE)
    if found.target_lang == UNKNOWN and languages.is_written_in(DEFAULT_TARGET, targets):
        found = found._replace(target_lang=DEFAULT_TARGET)
    if UNKNOWN not in (found.source_lang, found.target_lang):
        return found
    need = None
    if found.target_lang == UNKNOWN and languages.is_east_asian(targets):
        need = "BLEU needs the target language, to split Chinese, Japanese or Korean text"
    elif flags.get("model"):
        from hf_decentral.tools.text.models import explain_need_for_languages  # imports torch

        need = explain_need_for_languages(
            str(flags["model"]), found.source_lang, found.target_lang, _get_flag(flags, "prefix")
        )
    if not need:
        return found
    problem = f"the columns {found.source_column!r} and {found.target_column!r} do not name both languages"
    advice = (
        "name them in the header, as in `en,fr`, or add --source_lang en --target_lang fr (for "
        "`reproduce`, after a `--`)"
    )
    sides = ((found.source_lang, sources), (found.target_lang, targets))
    may_be_defaults = all(languages.is_latin_word_list(texts) for code, texts in sides if code == UNKNOWN)
    # Earlier releases assumed the defaults, and had no --hold_out. Commands that may be right still run.
    if not may_be_defaults or is_flag_on(flags, "hold_out"):
        raise SettingsError(problem, need, advice)
    if found.source_lang == UNKNOWN:
        found = found._replace(source_lang=DEFAULT_SOURCE)
    if found.target_lang == UNKNOWN:
        found = found._replace(target_lang=DEFAULT_TARGET)
    assumed = languages.describe_direction(found.source_lang, found.target_lang)
    warn_once(f"The run translates {assumed} by default, since {problem}. If that is wrong, {advice}.")
    return found


def _refuse_row_numbers(language: str, texts: Sequence[str], flag_value: object) -> None:
    """Raise if a column ``id`` was taken for Indonesian, whose code that is, although it holds numbers."""
    numbers = sum(text.strip().isdigit() for text in texts)
    if language == "id" and flag_value is None and numbers > len(texts) / 2:
        raise DataError(
            "the column 'id' holds numbers",
            "expected two columns of sentences, a source and its translation",
            "give a file with a column for each language, as in `en,fr`",
        )


def list_contradictions(found: Direction) -> list[str]:
    """Return a warning for each column that is named after another language than its flag gives."""
    sides = (
        (found.source_column, found.source_lang, "--source_lang"),
        (found.target_column, found.target_lang, "--target_lang"),
    )
    return [
        f"The column {column!r} is read as {languages.get_language_name(language)} ({flag} {language})."
        for column, language, flag in sides
        if column and direction.is_other_language(column, language)
    ]


def describe_translation(found: Direction) -> str:
    """Return a sentence such as "Translating English to French"."""
    text = f"Translating {languages.describe_direction(found.source_lang, found.target_lang)}"
    if found.source_column:
        text += f" (column {found.source_column!r} to column {found.target_column!r})"
    return text
