"""Read corpora with one file for each language and one sentence a line: ``train.en`` and ``train.de``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from hf_decentral.errors import DataError
from hf_decentral.text import decoding, readers
from hf_decentral.text.columns import Columns

LINE_CHARACTERS = 1 << 24


def _split_name(file: Path) -> tuple[Path, str]:
    """Return the corpus and the language that a name gives: ``train`` and ``en`` for ``train.en.txt.gz``."""
    file = decoding.strip_compression(file)
    if file.suffix.lower() == ".txt":
        file = file.with_suffix("")
    return file.with_suffix(""), file.suffix[1:]


def is_language_file(file: Path, sides: Columns) -> bool:
    """Return whether a file's suffix names the source or the target language, as in ``train.en``."""
    language = _split_name(file)[1]
    if language.isdecimal() or decoding.get_extension(file) in readers.EXTENSIONS:
        return False
    return any(sides.find(name, [language]) == language for name in sides.names)


def match_files(files: Iterable[Path], sides: Columns) -> list[tuple[Path, Path]]:
    """Return the source and target file of each corpus that has both."""
    corpora: dict[Path, dict[str, Path]] = {}
    for file in sorted(files):
        if is_language_file(file, sides):
            corpus, language = _split_name(file)
            corpora.setdefault(corpus, {}).setdefault(language, file)
    found = ([each.get(sides.find(name, each)) for name in sides.names] for each in corpora.values())
    return [(source, target) for source, target in found if source and target and source != target]


def find_files(file: Path, sides: Columns) -> tuple[Path, ...]:
    """Return the source and target file of the corpus that a file belongs to; for a table, only itself."""
    if not is_language_file(file, sides):
        return (file,)
    corpus, language = _split_name(file)
    names = ((other, *_split_name(other)) for other in file.parent.iterdir())
    others = [other for other, stem, tag in names if stem == corpus and tag != language]
    return next((pair for pair in match_files([file, *others], sides) if file in pair), (file,))


def missing_language_error(file: Path, sides: Columns) -> DataError:
    """Return the error for a file of one language without that of the other."""
    corpus = _split_name(file)[0].name
    return DataError(
        f"{str(file)!r} has no file of the other language beside it",
        f"expected {' and '.join(f'{corpus}.{name}' for name in sides.names)}",
        "add the missing file, or check --source_lang and --target_lang",
    )


def read_pairs(source: Path, target: Path) -> Iterator[list[str]]:
    """Yield each line of the source file with the same line of the target file.

    Raises:
        DataError: a file is unreadable, or their numbers of lines differ.
    """
    # Counted first: a caller that reads only the first rows must not get misaligned ones.
    (source_lines, source_end), (target_lines, target_end) = _count_lines(source), _count_lines(target)
    if source_lines != target_lines and source_end != target_end:
        raise DataError(
            f"{str(source)!r} has {source_lines:,} lines and {str(target)!r} has {target_lines:,}",
            "expected the same number, each line the translation of the same line in the other file",
            "restore the files; if one was filtered, remove the same lines from the other",
        )
    both = (decoding.read_whole_lines(file, LINE_CHARACTERS) for file in (source, target))
    for (_, one), (_, other) in zip(*both, strict=False):  # either may end with blank lines
        yield [one, other]


def _count_lines(file: Path) -> tuple[int, int]:
    """Return the number of lines, and that of the last one that is not blank."""
    count = end = 0
    for count, line in decoding.read_whole_lines(file, LINE_CHARACTERS):
        if not line.isspace():
            end = count
    return count, end
