"""Sentence pairs: from files, from a dataset, or the small set of the package, as two columns of text.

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
from pathlib import Path
from typing import Any

from hf_decentral.errors import DataError, SettingsError, out_of_range
from hf_decentral.text import corpus, decoding, folders, hub, packing, parallel, readers
from hf_decentral.text.columns import Columns

logger = logging.getLogger(__name__)

TINY = corpus.TINY.parent
# Spreadsheets save tab-separated values as .txt.
SUFFIXES = (*readers.EXTENSIONS, ".txt")
# The names that a dataset may have for its splits, and ours.
SPLITS = {"train": "train", **dict.fromkeys(corpus.HELD_OUT, "validation"), "test": "test"}
# Part of every name in the cache: raise it when the same file would give other rows.
FORM = 3
# Pairs held in memory while a file is read.
BATCH = 10_000

_LINE_ENDS = re.compile(r"[\t-\r\x1c-\x1e\x85\u2028\u2029]+")
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\ufeff]")
_ADVICE = "name others with --source_lang and --target_lang, or --source_column and --target_column"


def clean(text: str) -> str:
    """One line of plain text: what a predictions file with one sentence a line can hold.

    Tabs and line ends of every kind become a space, other control characters (zero included) and byte order
    marks go, halves of characters become U+FFFD, and space at both ends is stripped. All else is kept.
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
) -> Any:
    """Load sentence pairs; with neither files nor a dataset, the small set of the package.

    Training rows with a blank side are left out, and their number is logged; the other splits keep all, as an
    empty reference is scored too. Equal sides are kept. Text is cleaned (`clean`); a file with zero bytes in
    it is refused. What was read is kept in the cache of `datasets`.

    Args:
        source_lang, target_lang: languages to translate from and to, for example ``en`` and ``de``; the code
            without the region is tried too (``en_XX``: ``en``).
        train, validation, test: JSON, JSONL, CSV, TSV, Parquet or Moses files; a split may have none.
        dataset_name: a dataset of the hub (``wmt/wmt14``), or a folder of such files, named by split.
        dataset_config: its configuration (``de-en``).
        source_column, target_column: the two columns, if not named as the languages; numbers if no header.
        limit: read only the first rows of each split, as many as this.

    Returns:
        A `datasets.DatasetDict` of ``train``, ``validation`` and ``test``, as far as they are there, each
        with the columns ``source`` and ``target``.

    Raises:
        DataError: missing, unreadable, empty, a corrupt line, no such column or language.
        SettingsError: arguments that do not go together.
    """
    import datasets  # heavy

    if limit is not None and limit < 1:
        raise out_of_range("limit", limit, "a number of rows, from 1 on", "leave it out to read all")
    sides = _sides(source_lang, target_lang, source_column, target_column)
    files = _files(dataset_name, sides, train=train, validation=validation, test=test)
    if dataset_name is not None:
        splits = _dataset(dataset_name, dataset_config, sides, limit)
    else:
        splits = {split: _read([path], sides, limit) for split, path in files.items()}
        splits = splits or _tiny(source_lang, target_lang, limit)
    if "train" in splits:
        splits["train"] = _without_blanks(splits["train"], str(files.get("train", dataset_name)))
    return datasets.DatasetDict(splits)


def _files(dataset_name: str | None, sides: Columns, **files: str | Path | None) -> dict[str, Path]:
    paths = {split: Path(path).expanduser() for split, path in files.items() if path is not None}
    if paths and dataset_name is not None:
        raise SettingsError(
            f"both files and the dataset {dataset_name!r} were given",
            "pairs come from files (--train_file and its like), from --dataset_name, or from the package",
            "leave one of them out",
        )
    for path in paths.values():
        _check_file(path, sides)
    return paths


def _check_file(path: Path, sides: Columns) -> None:
    if not path.is_file():
        given, advice = f"there is no file {str(path)!r}", "check the path; give a folder as --dataset_name"
    elif decoding.extension(path) in SUFFIXES or len(parallel.find_files(path, sides)) == 2:
        return
    elif parallel.is_side(path, sides):
        raise parallel.missing_side(path, sides)
    else:
        given = f"{str(path)!r} has no known ending"
        names = " and ".join(f"{path.stem}.{name}" for name in sides.names)
        advice = f"export a spreadsheet as CSV; name one file for each language {names}"
    raise DataError(given, "expected .jsonl, .json, .csv, .tsv (also .gz, .bz2, .xz) or .parquet", advice)


def _sides(
    source_lang: str, target_lang: str, source_column: str | None, target_column: str | None
) -> Columns:
    """Return the columns to read: those named, else the languages."""
    if source_column is None and target_column is None:
        return Columns((source_lang, target_lang), languages=True, advice=_ADVICE)
    if source_column is None or target_column is None:
        raise SettingsError(
            f"only one column was named, {source_column or target_column!r}",
            "expected none, or one for the source and one for the target",
            "give both --source_column and --target_column",
        )
    return Columns((str(source_column), str(target_column)), advice=_ADVICE)


def _read(paths: Sequence[Path], sides: Columns, limit: int | None) -> Any:
    """Return the pairs of the files as a dataset that is memory-mapped from the cache."""
    import datasets

    groups = [parallel.find_files(path, sides) for path in paths]
    files = [(path.resolve(), folders.stamps(path, [path])) for group in groups for path in group]
    name = packing.key(form=FORM, files=files, columns=sides.names, languages=sides.languages, limit=limit)
    folder = packing.once(
        Path(datasets.config.HF_DATASETS_CACHE) / "hf_decentral_pairs" / name,
        lambda aside: _write(groups, sides, limit, aside),
        lambda there: (there / "pairs.arrow").exists() and (there / "warnings.json").exists(),
    )
    # Warnings are cached too: the rank that read the files may not be the one that logs.
    for warning in json.loads((folder / "warnings.json").read_text()):
        logger.warning("%s", warning)
    return datasets.Dataset.from_file(str(folder / "pairs.arrow"))


def _read_rows(groups: Sequence[Sequence[Path]], sides: Columns, warnings: list[str]) -> Iterator[list[str]]:
    """Yield the pairs of each group, which is one table or one file for each language."""
    for files in groups:
        rows = parallel.read(*files) if len(files) == 2 else readers.read(files[0], sides, warnings.append)
        if first := next(rows, None):
            yield first
            yield from rows
        else:
            warnings.append(f"{files[0]}: no pairs, skipped")


def _write(groups: Sequence[Sequence[Path]], sides: Columns, limit: int | None, folder: Path) -> None:
    import pyarrow  # type: ignore[import-untyped]

    warnings: list[str] = []
    paths = [path for files in groups for path in files]
    rows, count = itertools.islice(_read_rows(groups, sides, warnings), limit), 0
    schema = pyarrow.schema({"source": pyarrow.string(), "target": pyarrow.string()})
    with (
        (folder / "pairs.arrow").open("wb") as file,
        pyarrow.ipc.new_stream(file, schema) as writer,
        packing.progress(f"Reading {paths[0].name}", "pairs") as bar,
    ):
        while batch := list(itertools.islice(rows, BATCH)):
            writer.write_table(pyarrow.table(_cleaned(batch), schema=schema))
            count += len(batch)
            bar.update(len(batch))
    if count == 0:
        raise _no_pairs(", ".join(map(str, paths)))
    (folder / "warnings.json").write_text(json.dumps(warnings))


def _cleaned(pairs: list[list[str]]) -> dict[str, list[str]]:
    return {"source": [clean(pair[0]) for pair in pairs], "target": [clean(pair[1]) for pair in pairs]}


def _dataset(name: str, config: str | None, sides: Columns, limit: int | None) -> dict[str, Any]:
    path = Path(name).expanduser()
    if path.is_file():
        _check_file(path, sides)
        return {"train": _read([path], sides, limit)}
    if path.is_dir():
        if files := _folder(path, config, sides):
            return {split: _read(paths, sides, limit) for split, paths in files.items()}
    elif hub.is_path(name):
        raise DataError(
            f"there is no file or folder {name!r}",
            "--dataset_name is a folder of pairs, or the id of a dataset on the Hub",
            "check the path",
        )
    elif config is None:
        name, _, suffix = name.partition(":")
        config = suffix or _wmt_config(name, sides)
    return _loaded(name, config, sides, limit)


def _wmt_config(name: str, sides: Columns) -> str | None:
    """Return the configuration of a WMT dataset, which is ``de-en`` for either direction."""
    others = {re.split("[_-]", language)[0] for language in sides.names} - {"en"}
    if hub.full_id(name).startswith("wmt/") and sides.languages and len(others) == 1:
        return f"{others.pop()}-en"
    return None


def _folder(folder: Path, config: str | None, sides: Columns) -> dict[str, list[Path]]:
    """Return the files of each split; none if only `datasets` can read the folder."""
    if hub.is_saved(folder):
        return {}
    if declared := hub.declared_files(folder, config):
        splits = {SPLITS[split]: paths for split, paths in declared.items() if split in SPLITS}
        files = list(itertools.chain(*splits.values()))
        return (
            splits if all(decoding.extension(file) in SUFFIXES and file.is_file() for file in files) else {}
        )
    if config is not None and (folder / config).is_dir():
        folder /= config
    elif config not in (None, "default"):
        logger.warning("%s has no configuration %r; the whole folder is read", folder, config)
    files = _list_folder(folder, sides)
    return folders.pair_splits(folder, files) if files else {}


def _list_folder(folder: Path, sides: Columns) -> list[Path]:
    """Return a folder's tables, else the source files of its parallel corpora, and warn about the rest."""
    visible = folders.list_files(folder)
    corpora = dict(parallel.match_files(visible, sides))
    both_sides = {*corpora, *corpora.values()}
    others = [file for file in visible if file not in both_sides]
    # Beside a parallel corpus, a .txt file is only a table if it is named as a split.
    named = [file for file in others if folders.has_split(folder, file) and not parallel.is_side(file, sides)]
    if corpora and not (
        folders.select_files(others, readers.EXTENSIONS) or folders.select_files(named, SUFFIXES)
    ):
        folders.warn_skipped(folder, visible, both_sides)
        return list(corpora)
    files = folders.select_files(others, readers.EXTENSIONS, (".arrow", ".zip", ".zst"), SUFFIXES)
    if files and decoding.extension(files[0]) in SUFFIXES:
        folders.warn_skipped(folder, visible, files)
        return files
    if not files and (lone := [file for file in others if parallel.is_side(file, sides)]):
        raise parallel.missing_side(lone[0], sides)
    return []


def _loaded(name: str, config: str | None, sides: Columns, limit: int | None) -> dict[str, Any]:
    splits: dict[str, Any] = {}
    for split, rows in hub.load_splits(name, config).items():
        if split in SPLITS and SPLITS[split] not in splits:
            if len(rows) == 0:
                raise _no_pairs(f"{name}, {split}")
            splits[SPLITS[split]] = rows.select(range(min(limit or len(rows), len(rows)))).map(
                _columns,
                batched=True,
                fn_kwargs={"place": f"a row of {f'{name}, {split}'!r}", "sides": sides},
                remove_columns=rows.column_names,
            )
    if not splits:
        raise _no_pairs(name)
    return splits


def _columns(batch: dict[str, list[Any]], place: str, sides: Columns) -> dict[str, list[str]]:
    rows = (dict(zip(batch, values, strict=True)) for values in zip(*batch.values(), strict=True))
    return _cleaned([sides.texts(row, place) for row in rows])


def _without_blanks(rows: Any, name: str) -> Any:
    whole = rows.filter(
        lambda sources, targets: [bool(s and t) for s, t in zip(sources, targets, strict=True)],
        batched=True,
        input_columns=["source", "target"],
    )
    if len(whole) == 0:
        raise DataError(
            f"all {len(rows)} training rows of {name!r} are blank on one side",
            "expected pairs of two sentences",
            "look at the file, and whether the languages or columns are the ones you mean",
        )
    if len(whole) < len(rows):
        blank = len(rows) - len(whole)
        logger.warning("%s: %d of %d training pairs are blank on one side, left out", name, blank, len(rows))
    return whole


def _tiny(source_lang: str, target_lang: str, limit: int | None) -> dict[str, Any]:
    """The pairs of the package: 8 of 10 to train on, 1 to validate on, 1 to test with.

    A hash of the English side chooses, so that both directions, and German and French, split alike.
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
    rows = _read([path], _sides(source_lang, target_lang, None, None), None)
    parts: dict[str, list[int]] = {"train": [], "validation": [], "test": []}
    for number, text in enumerate(rows["source" if source_lang.startswith("en") else "target"]):
        tenth = int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") % 10
        parts["validation" if tenth == 8 else "test" if tenth == 9 else "train"].append(number)
    return {split: rows.select(numbers[:limit]) for split, numbers in parts.items()}


def _no_pairs(name: str) -> DataError:
    return DataError(f"{name!r} holds no pairs", "expected at least one row", "give another one")
