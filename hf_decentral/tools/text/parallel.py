"""Read corpora with one file for each language and one sentence a line: ``train.en`` and ``train.de``."""

from __future__ import annotations

import html
import re
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

from hf_decentral.errors import DataError
from hf_decentral.tools.text import decoding, readers
from hf_decentral.tools.text.columns import ColumnSelection
from hf_decentral.tools.text.languages import identify_language

LINE_CHARACTERS = 1 << 24
_SAMPLE_LINES = 1_000
_SUBWORD = re.compile(r"\w@@ \w")
_WORD_START = "\u2581"  # of SentencePiece
_MOSES_END = re.compile(r" [.?!]\s*$")
_MOSES_HYPHEN = re.compile(r" (?:@-@|##AT##-##AT##) ")
_MOSES_ENTITY = re.compile(r"&(?:amp|lt|gt|apos|quot|#124|#91|#93);")


def _split_off_language_suffix(file: Path) -> tuple[Path, str]:
    """Split a file name into corpus name and language: ``train`` and ``en`` for ``train.en.txt.gz``."""
    file = decoding.strip_compression_suffix(file)
    if file.suffix.lower() == ".txt":
        file = file.with_suffix("")
    return file.with_suffix(""), file.suffix[1:]


def has_language_suffix(file: Path, columns: ColumnSelection) -> bool:
    """Return whether a file's suffix names the source or the target language, as in ``train.en``."""
    language = _split_off_language_suffix(file)[1]
    if language.isdecimal() or decoding.get_extension(file) in readers.EXTENSIONS:
        return False
    return any(columns.find_matching_key(name, [language]) == language for name in columns.names)


def pair_source_and_target_files(files: Iterable[Path], columns: ColumnSelection) -> list[tuple[Path, Path]]:
    """Pair up the source and target language files of each corpus, such as ``train.en`` and ``train.de``."""
    corpora: dict[Path, dict[str, Path]] = {}
    for file in sorted(files):
        if has_language_suffix(file, columns):
            corpus, language = _split_off_language_suffix(file)
            corpora.setdefault(corpus, {}).setdefault(language, file)
    found = (
        [each.get(columns.find_matching_key(name, each)) for name in columns.names]
        for each in corpora.values()
    )
    return [(source, target) for source, target in found if source and target and source != target]


def find_source_and_target_files(file: Path, columns: ColumnSelection) -> tuple[Path, ...]:
    """Return the source and target language files of the corpus that ``file`` belongs to; only ``file`` if it
    has no counterpart, as for a CSV table.
    """
    if not has_language_suffix(file, columns):
        return (file,)
    corpus, language = _split_off_language_suffix(file)
    names = ((other, *_split_off_language_suffix(other)) for other in file.parent.iterdir())
    others = [other for other, stem, tag in names if stem == corpus and tag != language]
    return next(
        (pair for pair in pair_source_and_target_files([file, *others], columns) if file in pair), (file,)
    )


def list_languages(file: Path) -> list[str]:
    """Return the language suffixes of the corpus that ``file`` belongs to, beginning with its own."""
    corpus, language = _split_off_language_suffix(file)
    if not identify_language(language):
        return []
    names = map(_split_off_language_suffix, sorted(file.parent.iterdir()))
    others = [tag for stem, tag in names if stem == corpus and identify_language(tag)]
    return list(dict.fromkeys([language, *others]))


def make_missing_language_error(file: Path, columns: ColumnSelection) -> DataError:
    """Return the error for a file such as ``train.en`` whose counterpart in the other language is missing."""
    corpus = _split_off_language_suffix(file)[0].name
    return DataError(
        f"{str(file)!r} has no file of the other language beside it",
        f"expected {' and '.join(f'{corpus}.{name}' for name in columns.names)}",
        "add the missing file, or check --source_lang and --target_lang",
    )


def read_pairs(source: Path, target: Path, restores_words: bool = True) -> Iterator[list[str]]:
    """Yield each line of the source file with the same line of the target file.

    With ``restores_words``, a file in subwords or Moses tokens is read as whole words.

    Raises:
        DataError: a file is unreadable, or their numbers of lines differ.
    """
    # Counted first: a caller that reads only the first rows must not get misaligned ones.
    (source_lines, source_end) = _count_lines(source)
    (target_lines, target_end) = _count_lines(target)
    if source_lines != target_lines and source_end != target_end:
        raise DataError(
            f"{str(source)!r} has {source_lines:,} lines and {str(target)!r} has {target_lines:,}",
            "expected the same number, each line the translation of the same line in the other file",
            "restore the files; if one was filtered, remove the same lines from the other",
        )
    both = (_read_words(file) if restores_words else _read_lines(file) for file in (source, target))
    yield from map(list, zip(*both, strict=False))  # either may end with blank lines


def _read_lines(file: Path) -> Iterator[str]:
    return (line for _, line in decoding.read_lines_with_length_limit(file, LINE_CHARACTERS))


def _read_words(file: Path) -> Iterator[str]:
    # Ordinary text may hold these marks too, so it takes many lines to show that a file is tokenized.
    sample = list(islice(_read_lines(file), _SAMPLE_LINES))
    has_pieces = sum(line.startswith(_WORD_START) for line in sample) > 0.5 * len(sample)
    has_subwords = sum(bool(_SUBWORD.search(line)) for line in sample) > 0.02 * len(sample)
    has_tokens = sum(bool(_MOSES_END.search(line)) for line in sample) > 0.3 * len(sample)
    for line in _read_lines(file):
        if has_pieces:
            line = line.replace(" ", "").replace(_WORD_START, " ")
        if has_subwords:
            line = line.replace("@@ ", "")
        if has_subwords or has_tokens:
            line = _MOSES_HYPHEN.sub("-", line)
            line = _MOSES_ENTITY.sub(lambda entity: html.unescape(entity[0]), line)
        yield line


def _count_lines(file: Path) -> tuple[int, int]:
    """Return a file's number of lines, with and without trailing blank lines."""
    count = end = 0
    for count, line in decoding.read_lines_with_length_limit(file, LINE_CHARACTERS):
        if not line.isspace():
            end = count
    return count, end
