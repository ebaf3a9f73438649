"""Load sentence pairs from files, a dataset or the bundled sample, as two text columns.

Rows are either ``{"translation": {"en": "…", "de": "…"}}`` or hold the two sentences in two named columns.
A corpus may also have one file for each language (`parallel`).
"""

from __future__ import annotations

import hashlib
import itertools
import json
import logging
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from hf_decentral.errors import DataError, SettingsError, out_of_range_error
from hf_decentral.tools.text import corpus, decoding, folders, hub, packing, pair_cache, parallel, readers
from hf_decentral.tools.text.columns import ColumnSelection
from hf_decentral.tools.text.direction import Direction

logger = logging.getLogger(__name__)

TINY = corpus.TINY.parent
# Spreadsheets save tab-separated values as .txt.
SUFFIXES = (*readers.EXTENSIONS, ".txt")
# Maps the split names that datasets use to ours.
SPLITS = {"train": "train", **dict.fromkeys(corpus.HELD_OUT, "validation"), "test": "test"}
# Part of every cache key. Increase it when the same file would give other rows.
CACHE_VERSION = 4
# Pairs held in memory while a file is read.
BATCH = 10_000

_LINE_ENDS = re.compile(r"[\t-\r\x1c-\x1e\x85\u2028\u2029]+")
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\ufeff]")
_ADVICE = (
    "name others with --source_lang and --target_lang, or --source_column and --target_column (for "
    "`reproduce`, after a `--`)"
)


def normalize_to_one_line(text: str) -> str:
    """Normalize a text to a single line, so that a file with one sentence per line can hold it.

    Tabs and all kinds of line ends become a space. Other control characters and byte order marks are removed,
    lone surrogates become U+FFFD, and leading and trailing whitespace is stripped.
    """
    if text.isprintable():
        return text.strip()
    text = _CONTROLS.sub("", _LINE_ENDS.sub(" ", text))
    return decoding.SURROGATES.sub("\ufffd", text).strip()


def load_pairs(
    source_lang: str,
    target_lang: str,
    *,
    train: str | Path | None = None,
    validation: str | Path | None = None,
    test: str | Path | None = None,
    dataset_name: str | None = None,
    dataset_config: str | None = None,
    source_column: str | None = None,
    target_column: str | None = None,
    limit: int | None = None,
    revision: str | None = None,
    strict: bool = True,
    as_stored: bool = False,
) -> Any:
    """Load sentence pairs from files or a dataset; with neither, load the sample bundled with the package.

    Training pairs with a blank source or target are dropped and counted in the log. Other splits keep them,
    since an empty reference is scored too. Pairs whose source equals the target are kept. Each text is put on
    one line, and a file with NUL bytes is rejected. The result is stored in the cache of `datasets`.

    Args:
        source_lang, target_lang: languages to translate from and to, for example ``en`` and ``de``. A column
            may name its language in another way: ``en_XX`` also finds ``en``, ``eng`` and ``English``.
        train, validation, test: JSON, JSONL, CSV, TSV, Parquet or Moses files; a split may have none.
            Those for validation and test replace a dataset's.
        dataset_name: a dataset of the hub (``wmt/wmt14``), or a folder of such files, named by split.
        dataset_config: its configuration (``de-en``).
        source_column, target_column: the two columns, if not named as the languages; numbers if no header.
        limit: the maximum number of pairs to read from each split.
        revision: a commit, branch or tag of a dataset on the hub; None: the latest.
        strict: False reads tables as release 0.8.0 did, to resume its runs: missing cells are blank, and
            stray quotes join rows.
        as_stored: True reads as release 0.10.0 did, to resume its runs: with all files of a folder, and with
            subwords left apart.

    Returns:
        A `datasets.DatasetDict` of ``train``, ``validation`` and ``test``, where they exist, each
        with the columns ``source`` and ``target``.

    Raises:
        DataError: missing, unreadable, empty, a corrupt line, no such column or language.
        SettingsError: the arguments conflict.
    """
    import datasets  # slow to import

    if limit is not None and limit < 1:
        raise out_of_range_error("limit", limit, "a number of rows, 1 or more", "leave it out to read all")
    hub.check_revision_applies(dataset_name, revision)
    columns = _choose_source_target_columns(source_lang, target_lang, source_column, target_column)
    columns = replace(columns, strict=strict, as_stored=as_stored)
    files = _validate_split_paths(dataset_name, columns, train=train, validation=validation, test=test)
    splits = {}
    found = _find_dataset_files(dataset_name, dataset_config, columns) if dataset_name else {}
    if dataset_name is not None and not found:
        name, config = _split_name_and_config(dataset_name, dataset_config, columns)
        splits = _load_hub_pairs(name, config, columns, limit, revision)
    for split, paths in _replace_splits(found, files).items():
        splits[split] = _load_pairs_from_files(paths, columns, limit)
    splits = splits or _load_bundled_pairs(source_lang, target_lang, limit)
    if "train" in splits:
        splits["train"] = _drop_blank_pairs(splits["train"], str(files.get("train", dataset_name)))
    return datasets.DatasetDict(splits)


def find_local_files(
    direction: Direction, dataset_name: str | None, dataset_config: str | None, **files: str | None
) -> dict[str, list[tuple[Path, ...]]]:
    """Return the files that :func:`load_pairs` would read for each split: tables, or those of two languages.

    Splits that only `datasets` can load are left out.

    Raises:
        DataError, SettingsError: as :func:`load_pairs`.
    """
    columns = _choose_source_target_columns(*direction)
    given = _validate_split_paths(dataset_name, columns, **files)
    found = _find_dataset_files(dataset_name, dataset_config, columns) if dataset_name else {}
    if dataset_name and not found:
        return {}
    return {
        split: [parallel.find_source_and_target_files(path, columns) for path in paths]
        for split, paths in _replace_splits(found, given).items()
    }


def read_local_pairs(file_groups: Sequence[Sequence[Path]], direction: Direction) -> Iterator[list[str]]:
    """Return a lazy reader of one split of :func:`find_local_files`, which needs no cache."""
    return _read_sentence_pairs(file_groups, _choose_source_target_columns(*direction), [])


def _replace_splits(found: dict[str, list[Path]], given: dict[str, Path]) -> dict[str, list[Path]]:
    """Return a dataset's files with the given ones in their place, and with no file in two splits."""
    used = {path.resolve().with_suffix("") for path in given.values()}  # of either language
    kept = {
        split: own
        for split, own in found.items()
        if split == "train" or own[0].resolve().with_suffix("") not in used
    }
    return kept | {split: [path] for split, path in given.items()}


def download_pairs(
    direction: Direction, dataset_name: str | None, dataset_config: str | None, revision: str | None
) -> None:
    """Download the dataset that :func:`load_pairs` would read, if it is on the Hub."""
    if dataset_name and hub.get_hub_id(dataset_name):
        columns = _choose_source_target_columns(*direction)
        name, config = _split_name_and_config(dataset_name, dataset_config, columns)
        hub.load_splits(name, config, revision=revision, cells_as_text=True)


def _validate_split_paths(
    dataset_name: str | None, columns: ColumnSelection, **files: str | Path | None
) -> dict[str, Path]:
    paths = {split: Path(path).expanduser() for split, path in files.items() if path is not None}
    if "train" in paths and dataset_name is not None:
        raise SettingsError(
            f"both files and the dataset {dataset_name!r} were given",
            "pairs come from files (such as --train_file), from --dataset_name, or from the package",
            "leave one of them out",
        )
    for path in paths.values():
        _check_file_is_supported(path, columns)
    return paths


def _check_file_is_supported(path: Path, columns: ColumnSelection) -> None:
    if not path.is_file():
        given = f"there is no file {str(path)!r}"
        advice = "check the path; give a folder as --dataset_name"
    elif (
        decoding.get_extension(path) in SUFFIXES
        or len(parallel.find_source_and_target_files(path, columns)) == 2
    ):
        return
    elif parallel.has_language_suffix(path, columns):
        raise parallel.make_missing_language_error(path, columns)
    else:
        given = f"{str(path)!r} has an unsupported extension"
        names = " and ".join(f"{path.stem}.{name}" for name in columns.names)
        advice = f"export a spreadsheet as CSV; name one file for each language {names}"
    raise DataError(given, "expected .jsonl, .json, .csv, .tsv (also .gz, .bz2, .xz) or .parquet", advice)


def _choose_source_target_columns(
    source_lang: str, target_lang: str, source_column: str | None, target_column: str | None
) -> ColumnSelection:
    """Return the source and target columns to read: those named explicitly, else the ones named after the two
    languages.
    """
    if source_column is None and target_column is None:
        return ColumnSelection((source_lang, target_lang), languages=True, advice=_ADVICE)
    if source_column is None or target_column is None:
        raise SettingsError(
            f"only one column was named, {source_column or target_column!r}",
            "expected none, or one for the source and one for the target",
            "give both --source_column and --target_column",
        )
    return ColumnSelection((str(source_column), str(target_column)), advice=_ADVICE)


def _load_pairs_from_files(paths: Sequence[Path], columns: ColumnSelection, limit: int | None) -> Any:
    """Return the sentence pairs in these files as a dataset that is memory-mapped from the cache."""
    import datasets

    groups = [parallel.find_source_and_target_files(path, columns) for path in paths]
    files = [(path.resolve(), folders.stat_files(path, [path])) for group in groups for path in group]
    folder = packing.build_cache_once(
        pair_cache.get_entry_folder(
            form=CACHE_VERSION,
            files=files,
            columns=columns.names,
            languages=columns.languages,
            strict=columns.strict,
            as_stored=columns.as_stored,
            limit=limit,
        ),
        lambda temporary: _write_pairs_cache(groups, columns, limit, temporary),
        lambda entry: (entry / "pairs.arrow").exists() and (entry / "warnings.json").exists(),
    )
    # Warnings are cached too: the rank that read the files may not be the one that logs.
    for warning in json.loads((folder / "warnings.json").read_text()):
        logger.warning("%s", warning)
    return datasets.Dataset.from_file(str(folder / "pairs.arrow"))


def _read_sentence_pairs(
    file_groups: Sequence[Sequence[Path]], columns: ColumnSelection, warnings: list[str]
) -> Iterator[list[str]]:
    """Yield the sentence pairs from each group of files: either one table, or a source and a target file."""
    for files in file_groups:
        rows = (
            parallel.read_pairs(files[0], files[1], restores_words=not columns.as_stored)
            if len(files) == 2
            else readers.read_rows(files[0], columns, warnings.append)
        )
        if first := next(rows, None):
            yield first
            yield from rows
        else:
            warnings.append(f"{files[0]}: no pairs, skipped")


def _write_pairs_cache(
    file_groups: Sequence[Sequence[Path]], columns: ColumnSelection, limit: int | None, folder: Path
) -> None:
    import pyarrow

    warnings: list[str] = []
    paths = [path for files in file_groups for path in files]
    rows = itertools.islice(_read_sentence_pairs(file_groups, columns, warnings), limit)
    count = 0
    schema = pyarrow.schema({"source": pyarrow.string(), "target": pyarrow.string()})
    with (
        (folder / "pairs.arrow").open("wb") as file,
        pyarrow.ipc.new_stream(file, schema) as writer,
        packing.make_progress_bar(f"Reading {paths[0].name}", "pairs") as bar,
    ):
        while batch := list(itertools.islice(rows, BATCH)):
            writer.write_table(pyarrow.table(_normalize_pair_texts(batch), schema=schema))
            count += len(batch)
            bar.update(len(batch))
    if count == 0:
        raise _make_no_pairs_error(", ".join(map(str, paths)))
    (folder / "warnings.json").write_text(json.dumps(warnings))


def _normalize_pair_texts(pairs: list[list[str]]) -> dict[str, list[str]]:
    return {
        "source": [normalize_to_one_line(pair[0]) for pair in pairs],
        "target": [normalize_to_one_line(pair[1]) for pair in pairs],
    }


def _split_name_and_config(name: str, config: str | None, columns: ColumnSelection) -> tuple[str, str | None]:
    """Split ``NAME[:CONFIG]``. For WMT, the languages give the default: ``de-en`` in either direction."""
    if config is not None or Path(name).expanduser().is_dir():
        return name, config
    name, _, config = name.partition(":")
    others = {re.split("[_-]", language)[0] for language in columns.names} - {"en"}
    if (
        not config
        and hub.resolve_dataset_id(name).startswith("wmt/")
        and columns.languages
        and len(others) == 1
    ):
        config = f"{others.pop()}-en"
    return name, config or None


def _find_dataset_files(name: str, config: str | None, columns: ColumnSelection) -> dict[str, list[Path]]:
    """Return the files of a dataset by split; an empty dict if `datasets` must load it instead."""
    path = hub.locate_dataset(name)
    if path.is_file():
        _check_file_is_supported(path, columns)
        return {"train": [path]}
    if path.is_dir():
        return _find_split_files(path, config, columns)
    if hub.looks_like_path(name):
        raise DataError(
            f"there is no file or folder {name!r}",
            "--dataset_name is a folder of pairs, or the id of a dataset on the Hub",
            "check the path",
        )
    return {}


def _find_split_files(folder: Path, config: str | None, columns: ColumnSelection) -> dict[str, list[Path]]:
    """Return a dataset folder's files by split; an empty dict if the folder must be loaded by `datasets`
    instead.
    """
    if hub.is_save_to_disk_folder(folder):
        return {}
    if declared := hub.read_split_files_from_dataset_card(folder, config):
        splits = {SPLITS[split]: paths for split, paths in declared.items() if split in SPLITS}
        files = list(itertools.chain(*splits.values()))
        return (
            splits
            if all(decoding.get_extension(file) in SUFFIXES and file.is_file() for file in files)
            else {}
        )
    if config is not None and (folder / config).is_dir():
        folder /= config
    elif config not in (None, "default"):
        logger.warning("%s has no configuration %r; the whole folder is read", folder, config)
    files = _list_translation_files(folder, columns)
    return folders.assign_translation_splits(folder, files, columns.as_stored) if files else {}


def _list_translation_files(folder: Path, columns: ColumnSelection) -> list[Path]:
    """Return the files of a folder that hold sentence pairs: its tables (CSV, JSON, Parquet), else the
    source-language files of its parallel corpora.

    Warn about the others.
    """
    visible = folders.list_files(folder)

    def is_data(file: Path) -> bool:
        return decoding.get_extension(file) in SUFFIXES or parallel.has_language_suffix(file, columns)

    candidates = visible if columns.as_stored else folders.drop_working_folders(folder, visible, is_data)
    corpora = dict(parallel.pair_source_and_target_files(candidates, columns))
    both_sides = {*corpora, *corpora.values()}
    others = [file for file in candidates if file not in both_sides]
    # Beside a parallel corpus, a .txt file is only a table if it is named as a split.
    named = [
        file
        for file in others
        if folders.has_split_name_in_path(folder, file) and not parallel.has_language_suffix(file, columns)
    ]
    if corpora and not (
        folders.select_files_by_extension(others, readers.EXTENSIONS)
        or folders.select_files_by_extension(named, SUFFIXES)
    ):
        folders.warn_about_skipped_files(folder, visible, both_sides)
        return list(corpora)
    files = folders.select_files_by_extension(
        others, readers.EXTENSIONS, (".arrow", ".zip", ".zst"), SUFFIXES
    )
    if files and decoding.get_extension(files[0]) in SUFFIXES:
        folders.warn_about_skipped_files(folder, visible, files)
        return files
    if not files and (lone := [file for file in others if parallel.has_language_suffix(file, columns)]):
        raise parallel.make_missing_language_error(lone[0], columns)
    return []


def _load_hub_pairs(
    name: str, config: str | None, columns: ColumnSelection, limit: int | None, revision: str | None
) -> dict[str, Any]:
    splits: dict[str, Any] = {}
    for split, rows in hub.load_splits(name, config, revision=revision, cells_as_text=columns.strict).items():
        if split in SPLITS and SPLITS[split] not in splits:
            if len(rows) == 0:
                raise _make_no_pairs_error(f"{name}, {split}")
            splits[SPLITS[split]] = pair_cache.map_once(
                rows.select(range(min(limit or len(rows), len(rows)))),
                _extract_pairs,
                {"form": CACHE_VERSION, "columns": columns.names, "languages": columns.languages},
                location=f"a row of {f'{name}, {split}'!r}",
                columns=columns,
                may_have_merged_rows=columns.strict and rows.info.builder_name == "csv",
            )
    if not splits:
        raise _make_no_pairs_error(name)
    return splits


def _extract_pairs(
    batch: dict[str, list[Any]], location: str, columns: ColumnSelection, may_have_merged_rows: bool
) -> dict[str, list[str]]:
    rows = (dict(zip(batch, values, strict=True)) for values in zip(*batch.values(), strict=True))
    pairs = [columns.get_row_texts(row, location) for row in rows]
    if may_have_merged_rows:  # `datasets` takes the quotes of a raw TSV for syntax
        for text in itertools.chain(*pairs):
            if "\t" in text and "\n" in text:
                raise DataError(
                    f"{location} has several lines of a TSV file in one cell: {text[:120]!r}",
                    "expected one pair on each line, but `datasets` joins the lines between two quotes",
                    "download the files, and give their folder as the dataset",
                )
    return _normalize_pair_texts(pairs)


def _drop_blank_pairs(rows: Any, name: str) -> Any:
    blank = pair_cache.compute_once(rows, _find_blank_pairs, {"form": CACHE_VERSION, "value": "blank pairs"})
    if len(blank) == len(rows):
        raise DataError(
            f"all {len(rows)} training rows of {name!r} are blank on one side",
            "expected pairs of two sentences",
            "look at the file, and whether the languages or columns are the ones you mean",
        )
    if not blank:
        return rows
    logger.warning("%s: %d of %d training pairs are blank on one side, left out", name, len(blank), len(rows))
    return rows.select(np.delete(np.arange(len(rows)), blank))


def _find_blank_pairs(rows: Any) -> list[int]:
    pairs = (
        pair for batch in rows.iter(BATCH) for pair in zip(batch["source"], batch["target"], strict=True)
    )
    return [number for number, pair in enumerate(pairs) if not all(pair)]


def _load_bundled_pairs(source_lang: str, target_lang: str, limit: int | None) -> dict[str, Any]:
    """Return the bundled sample, split 80/10/10 into training, validation and test pairs.

    Each pair is assigned by a hash of its English sentence, so the splits are the same for all languages and
    both translation directions.
    """
    shipped = {path.name.removesuffix(".permissive.jsonl"): path for path in TINY.glob("*.permissive.jsonl")}
    languages = {re.split("[_-]", name)[0] for name in (source_lang, target_lang)}
    path = next((path for pair, path in shipped.items() if set(pair.split("-")) == languages), None)
    if path is None:
        raise DataError(
            f"no file was given, and no pairs from {source_lang!r} to {target_lang!r} come with the package",
            f"it has {', '.join(sorted(shipped))}, in both directions",
            "give your own with --train_file, or --dataset_name",
        )
    rows = _load_pairs_from_files(
        [path], _choose_source_target_columns(source_lang, target_lang, None, None), None
    )
    parts: dict[str, list[int]] = {"train": [], "validation": [], "test": []}
    for number, text in enumerate(rows["source" if source_lang.startswith("en") else "target"]):
        tenth = int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") % 10
        parts["validation" if tenth == 8 else "test" if tenth == 9 else "train"].append(number)
    return {split: rows.select(numbers[:limit]) for split, numbers in parts.items()}


def _make_no_pairs_error(name: str) -> DataError:
    return DataError(f"{name!r} holds no pairs", "expected at least one row", "give another one")
