"""Find the data files of a folder, and infer their splits from their names.

Pretraining reads .txt, .jsonl and .parquet files, and Markdown beside a .txt; failing those, the other
tables; failing those, Markdown. A file without a split in its name is training text.

Pairs come from tables, else from one file for each language, else from .txt files, which go second if they
are named as a split. A file without a split in its name counts only if no file is named "train".
Of several test sets, or several stages of one corpus, one is read.

Hidden files, READMEs and licences are ignored. Empty and other files are skipped with a warning.
"""

from __future__ import annotations

import logging
import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path

from hf_decentral.tools.text import decoding
from hf_decentral.utils.log import format_with_unit

logger = logging.getLogger(__name__)

# The same words as in `datasets`.
SPLIT_WORDS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
_METADATA = ("config.json", "dataset_info.json", "dataset_infos.json", "dataset_dict.json")
_NOTICES = ("readme", "license", "licence", "notice")
# valid.jsonl, wiki.test.txt, validation-00000-of-00002.parquet
_EXPLICIT = re.compile(r"(?:^|\.)(train|validation|valid|val|dev|test)(?:[-_]?\d[^.]*)?(?=\.)")
# wiki_test.txt and test/a.txt, but also test-drive.txt
_WORD = re.compile(rf"(?<![^\W\d_])({'|'.join(SPLIT_WORDS)})(?![^\W\d_])")
# The test sets of WMT, IWSLT and FLORES.
_TEST_SET = re.compile(r"(?<![a-z])(?:(?P<test>newstest|tst|devtest)|newsdev)(?![a-z])")
_YEAR = re.compile(r"(?<!\d)(?:19|20)\d\d(?!\d)")
_SHARD = re.compile(r"[-_.]?(?:part|shard)[-_]?\d+|[-_.]\d+-of-\d+(?:-\w+)?|[-_.](?:0\d+|\d)(?!\d)")
# What the scripts of Moses, subword-nmt and SentencePiece are run to add: train.tok.clean.bpe.32000.en
_STAGE = re.compile(r"\.(?:tok|clean|lc|tc|true|norm|(?:bpe|spm?)(?:\.?\d+k?)?)(?=\.|$)|^bpe\.")


def list_files(folder: Path) -> list[Path]:
    """Return the sorted files below a folder, without hidden ones and metadata."""
    return [
        file
        for file in sorted(folder.rglob("*"))
        if not any(part.startswith((".", "__MACOSX", "~$")) for part in file.relative_to(folder).parts)
        and file.name not in _METADATA
        and file.is_file()
    ]


def is_readme_or_license(file: Path) -> bool:
    """Return whether a file is a README or a licence."""
    return file.stem.lower() in _NOTICES


def select_files_by_extension(files: Sequence[Path], *preferred: Sequence[str]) -> list[Path]:
    """Try each group of extensions in ``preferred`` in order, and return the files of the first that matches.

    A group that matches only READMEs and licences is skipped.
    """
    for extensions in preferred:
        selected = [file for file in files if decoding.get_extension(file) in extensions]
        if not all(map(is_readme_or_license, selected)):
            return selected
    return []


def warn_about_skipped_files(folder: Path, files: Sequence[Path], used_files: Collection[Path]) -> None:
    """Warn about the files that are not read, other than READMEs and licences."""
    skipped = [file for file in sorted(set(files).difference(used_files)) if not is_readme_or_license(file)]
    extensions = ", ".join(sorted({decoding.get_extension(file) for file in used_files}))
    warn_about_files(
        folder, skipped, f"not read; the data is taken from {len(used_files)} of the {extensions} files"
    )


def has_split_name_in_path(folder: Path, file: Path) -> bool:
    """Return whether a file's path names a dataset split, such as ``train`` or ``test``."""
    return bool(_infer_split(folder, file)[0])


def _infer_split(folder: Path, file: Path) -> tuple[str, str]:
    """Infer a file's dataset split from its path ("" if none).

    Return ``(split, pattern)``. If the split word is only part of a longer name, ``pattern`` is that name
    with ``*`` in the word's place: ``wiki_test.txt`` gives ``("test", "wiki_*")``.
    """
    if words := _EXPLICIT.findall(file.name.lower()):
        return SPLIT_WORDS[words[-1]], ""
    *parents, _ = file.relative_to(folder).parts
    for part in map(str.lower, (*parents, decoding.strip_compression_suffix(file).stem)):
        splits = {SPLIT_WORDS[word] for word in _WORD.findall(part)}
        if len(splits) == 1:
            return splits.pop(), re.sub(r"\d+", "", _WORD.sub("*", part))
    return "", ""


def assign_text_splits(
    folder: Path, files: list[Path], blank_files: Collection[Path]
) -> tuple[list[Path], list[Path]]:
    """Return the training and validation files of a folder of documents, without the ``blank_files`` ones.

    File names decide the split, but "test" may just be a word in a title. So ``turing_test.txt`` counts as a
    test file only if the folder also has ``turing_train.txt``, ``train.txt`` or ``train/``.
    """
    named = {file: _infer_split(folder, file) for file in files}
    patterns = {pattern for split, pattern in named.values() if split == "train"}
    splits: dict[str, list[Path]] = {"train": [], "validation": [], "test": []}
    for file, (split, pattern) in named.items():
        certain = not pattern or patterns & {"", "*", pattern}
        splits[split if split and certain else "train"].append(file)
    train, valid, test = splits.values()
    if not train:  # a lone valid.jsonl is a dataset like any other
        train = files
        valid = []
        test = []
    train, valid, test = ([file for file in part if file not in blank_files] for part in (train, valid, test))
    doubtful = [file for file in train if named[file][0] in ("validation", "test")]
    warn_about_files(
        folder, doubtful, "used for training; to hold a file out, name it valid.* beside a training file"
    )
    _log_splits(folder, {"train": train, "validation": valid or test, "unused": test if valid else []})
    return train, valid or test


def drop_working_folders(folder: Path, files: list[Path], is_data: Callable[[Path], bool]) -> list[Path]:
    """Return the files without those in a subfolder of a training file's folder, if that has their split too.

    A script that prepares a corpus keeps its earlier stages there.
    """
    splits: defaultdict[Path, set[str]] = defaultdict(set)
    for file in filter(is_data, files):
        if _EXPLICIT.search(file.name.lower()) or _TEST_SET.search(file.name.lower()):
            splits[file.parent].add(_infer_pair_split(file.parent, file))
    kept = []
    for file in files:
        above = next((own for own in reversed(file.parent.parents) if "train" in splits.get(own, ())), None)
        is_in_split_folder = above and file.relative_to(above).parts[0].lower() in SPLIT_WORDS
        if (
            not above
            or is_in_split_folder
            or (_infer_pair_split(above, file) or "train") not in splits[above]
        ):
            kept.append(file)
    return kept


def _infer_pair_split(folder: Path, file: Path) -> str:
    split = _infer_split(folder, file)[0]
    if not split and (known := _TEST_SET.search(file.name.lower())):
        return "test" if known["test"] else "validation"
    return split


def assign_translation_splits(folder: Path, files: list[Path], merges_sets: bool) -> dict[str, list[Path]]:
    """Assign a folder's translation files to the train, validation and test splits by their names.

    With ``merges_sets``, all test sets and all stages of a corpus are read, as release 0.10.0 did.
    """
    splits: dict[str, list[Path]] = {"train": [], "validation": [], "test": [], "": []}
    originals: dict[Path, Path] = {}
    by_stage = (
        files if merges_sets else sorted(files, key=lambda file: len(_STAGE.findall(file.name.lower())))
    )
    for file in by_stage:
        corpus = decoding.strip_compression_suffix(file).with_suffix("")
        split = _infer_split(folder, file)[0] if merges_sets else _infer_pair_split(folder, file)
        if not merges_sets:
            corpus = corpus.with_name(_STAGE.sub("", corpus.name) or corpus.name)
        original = originals.setdefault(corpus, file)
        if original == file:
            splits[split].append(file)
        else:
            warn_about_files(folder, [file], f"not read, because it looks like a copy of {original.name}")
    if not merges_sets:
        tests = _group_by_set(folder, splits["test"])
        validations = _group_by_set(folder, splits["validation"])
        splits["test"] = tests.pop() if tests else []
        spare = validations or tests  # as newstest2013 is beside newstest2014
        splits["validation"] = spare.pop() if spare else []
        unread = [file for own in (*validations, *tests) for file in own]
        warn_about_files(folder, unread, "not read; to use one, give it as --test_file or --validation_file")
    unnamed = splits.pop("")
    if splits["train"]:
        warn_about_files(folder, unnamed, "not read; put one of train, valid and test in the name")
    else:
        splits["train"] = unnamed
    _log_splits(folder, splits)
    return {split: paths for split, paths in splits.items() if paths}


def _group_by_set(folder: Path, files: Sequence[Path]) -> list[list[Path]]:
    """Return the shards of each test set. The preferred set is last: a plain ``test``, or else the newest."""
    sets: defaultdict[tuple[bool, str, str], list[Path]] = defaultdict(list)
    for file in files:
        path = str(file.relative_to(folder)).lower()
        *parents, name = Path(path).parts
        if not (_WORD.search(name) or _TEST_SET.search(name)):  # its folder names the set
            name = "/".join(parents)
        name = _SHARD.sub("", name)
        year = max(_YEAR.findall(path), default="")
        is_plain = name.partition(".")[0] in SPLIT_WORDS and not year
        sets[is_plain, year, name].append(file)
    return [sets[key] for key in sorted(sets)]


def count_bytes(files: Iterable[Path]) -> int:
    """Return the size of some files."""
    return sum(file.stat().st_size for file in files)


def describe_splits(folder: Path, splits: Mapping[str, Sequence[Path]]) -> str:
    """Return which files serve as which split, and their size."""
    return "; ".join(
        f"{split}: {_format_file_names(folder, files)} ({format_with_unit(count_bytes(files), 'B')})"
        for split, files in splits.items()
        if files
    )


def _log_splits(folder: Path, splits: Mapping[str, Sequence[Path]]) -> None:
    logger.info("%s: %s", folder, describe_splits(folder, splits))


def warn_about_files(folder: Path, files: Sequence[Path], problem: str) -> None:
    """Log a warning that names ``files`` and gives ``problem`` as the problem; do nothing if there are no
    files.
    """
    if files:
        logger.warning("%s: %s: %s", folder, _format_file_names(folder, files), problem)


def _format_file_names(folder: Path, files: Sequence[Path], max_names: int = 3) -> str:
    names = ", ".join(os.path.relpath(file, folder) for file in files[:max_names])
    return names if len(files) <= max_names else f"{names} and {len(files) - max_names} more"


def stat_files(folder: Path, files: Sequence[Path]) -> list[tuple[str, int, int]]:
    """Return the relative name, size and modification time of each file, for the key of a cache."""
    try:
        return [
            (str(file.relative_to(folder)), file.stat().st_size, file.stat().st_mtime_ns) for file in files
        ]
    except OSError as error:
        raise decoding.make_unreadable_file_error(folder, error) from error
