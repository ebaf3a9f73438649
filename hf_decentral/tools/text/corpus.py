"""Resolve a dataset's name or path to its documents, split into training and validation.

no --dataset           the small text that ships with the package (not under copyright)
--dataset my/file.txt  a local file: plain text, or a format of `readers`
--dataset my/folder    the files below it; those named valid (or val, dev; else test) are held out
--dataset NAME:CONFIG  a dataset of the hub, through `datasets`, downloaded whole or streamed; also a folder
                       that `save_to_disk` wrote
"""

from __future__ import annotations

import itertools
import math
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hf_decentral.errors import DataError
from hf_decentral.tools.text import decoding, folders, hub, readers
from hf_decentral.tools.text.columns import ColumnSelection, get_cell_text

TINY = Path(__file__).parent / "tiny" / "text.txt"
# Beside files like these, CSV and JSON files are usually metadata, and are not read.
SUFFIXES = (".txt", ".jsonl", ".parquet")
# Read beside .txt files, or alone. Beside tables, Markdown is usually their documentation.
MARKDOWN = (".md", ".markdown")
# WikiText's plain text.
OTHER_TEXT = (".raw", ".tokens")
# Splits to validate on, the best first; test data serves where there is no other.
HELD_OUT = ("validation", "valid", "val", "dev", "test")
# Part of the fingerprint of local files. Increase it when the same files would give other documents.
READER_VERSION = " reader 2"

_FORMATS = "a .txt, .md, .jsonl, .json, .csv, .tsv (also .gz, .bz2, .xz) or .parquet file"

# Plain text has no document boundaries. It is split at the first blank line after this many characters, so
# that some of it can be held out for validation.
DOCUMENT_CHARACTERS = 8_000
# Longer lines are read in chunks, so that a file without line ends is not loaded into memory at once.
LINE_BYTES = 1_000_000
# Files up to this size are checked for text before the splits are chosen; larger ones when they are read.
_SMALL_BYTES = 1_024
_SPLIT_SEED = 2357  # with which the authors of arXiv 2410.11998 split OpenWebText
# A stream is read this far beyond its validation documents, to see whether it can spare them.
_LOOK_AHEAD_FACTOR = 4
_LOOK_AHEAD_DOCUMENTS = 256
# A worker with less text than this share of another's would repeat it too often.
_MIN_FILE_BALANCE = 0.75


class CorpusFile(NamedTuple):
    """A file of training documents, which can be read without the others."""

    read: Callable[[], Iterator[str]]
    size: float  # relative to the other files


@dataclass(frozen=True)
class Corpus:
    """A dataset of text documents that can be iterated repeatedly, always in the same order."""

    name: str  # as the user gave it
    fingerprint: str  # changes with the text; part of the cache keys
    documents: Callable[[int], Iterator[str]]  # documents(n) yields the training split from index n
    held_out: Callable[[], Iterator[str]] | None = None  # yields the validation split, if there is one
    size: int | None = None  # number of `documents`, if known without reading them
    commit: str | None = None  # of a dataset that was downloaded from the Hub
    files: Sequence[CorpusFile] = ()  # those of `documents`, in order, if they are known
    paths: Mapping[str, Sequence[Path]] = field(default_factory=dict)  # of each split of a local dataset

    def iter_train_documents(self, fraction: float, skip: int = 0) -> Iterator[tuple[int, str]]:
        """Yield the index and text of each training document, starting at index ``skip``."""
        period = self._get_validation_stride(fraction)
        for number, text in enumerate(self.documents(skip), start=skip):
            if period == 0 or number % period != period // 2:
                yield number, text

    def iter_valid_documents(self, fraction: float) -> Iterator[str]:
        """Return the validation documents: the dataset's validation split if it has one, else an evenly
        spaced ``fraction`` of its documents.

        They are chosen by position, so that runs with different seeds are evaluated on the same text.
        """
        if self.held_out is not None:
            return self.held_out()
        period = self._get_validation_stride(fraction)
        return itertools.islice(self.documents(0), period // 2, None, period)

    def hold_out_random_documents(self, fraction: float) -> Corpus:
        """Return a corpus that validates on what ``datasets.train_test_split`` draws, if it has no split."""
        if self.held_out is not None or (size := self.size or sum(1 for _ in self.documents(0))) < 2:
            return self
        held = np.zeros(size, dtype=bool)
        held[np.random.default_rng(_SPLIT_SEED).permutation(size)[: math.ceil(fraction * size)]] = True
        return Corpus(
            self.name,
            f"{self.fingerprint} random {fraction}",
            lambda skip: itertools.islice(itertools.compress(self.documents(0), ~held), skip, None),
            lambda: itertools.compress(self.documents(0), held),
            size - int(held.sum()),
            self.commit,
        )

    def hold_out_first_documents(
        self, tokens: int, count_tokens: Callable[[str], int], fraction: float
    ) -> Corpus:
        """Return a corpus that validates on its first ``tokens`` tokens, if it has no split.

        A stream thus need not be read to its end. A short one gives only ``fraction`` of its documents.
        """
        if self.held_out is not None:
            return self
        files = self.files or [CorpusFile(partial(self.documents, 0), 1)]
        documents = ((index, text) for index, file in enumerate(files) for text in file.read())
        first = []
        for index, text in documents:
            first.append((index, text))
            tokens -= count_tokens(text)
            if tokens <= 0:
                break
        if not first:
            raise make_empty_dataset_error(self.name)

        look_ahead = max(_LOOK_AHEAD_DOCUMENTS, _LOOK_AHEAD_FACTOR * len(first))
        seen = Counter(index for index, _ in first)
        seen.update(index for index, _ in itertools.islice(documents, look_ahead - len(first)))
        is_short = seen.total() < look_ahead
        if is_short:
            first = first[: math.ceil(fraction * seen.total())]

        held = Counter(index for index, _ in first)
        remaining = list(files)
        for index, count in held.items():
            is_counted = is_short or index < max(seen)
            share = 1 - count / seen[index] if is_counted else 1
            remaining[index] = CorpusFile(
                partial(_read_files, [files[index]], count), share * files[index].size
            )
        texts = [text for _, text in first]
        corpus = replace(self, held_out=partial(iter, texts), size=None)
        return corpus.select_files([file for file in remaining if file.size])

    def select_files(self, files: Sequence[CorpusFile]) -> Corpus:
        """Return a corpus that trains on these files."""
        return replace(self, documents=partial(_read_files, files), files=files)

    def count_file_groups(self, workers: int) -> int:
        """Return the most groups into which both the workers and, in turn, the files divide evenly."""
        if self.held_out is None:  # validation documents are then known only by their place in all files
            return 1
        sizes = [file.size for file in self.files]
        for groups in range(min(workers, len(sizes)), 1, -1):
            totals = [sum(sizes[group::groups]) for group in range(groups)]
            if workers % groups == 0 and min(totals) >= _MIN_FILE_BALANCE * max(totals):
                return groups
        return 1

    def _get_validation_stride(self, validation_fraction: float) -> int:
        if self.held_out is not None:
            return 0
        return max(2, round(min(1 / validation_fraction, sys.maxsize // 2)))


def _read_files(files: Sequence[CorpusFile], skip: int) -> Iterator[str]:
    return itertools.islice(itertools.chain.from_iterable(file.read() for file in files), skip, None)


def open_corpus(
    dataset: str | None, text_column: str = "text", *, streaming: bool = False, revision: str | None = None
) -> Corpus:
    """Return the `Corpus` for a dataset's name or path.

    Args:
        dataset: a file, a folder or ``NAME[:CONFIG]`` on the Hub; None is the text bundled with the package.
        text_column: the column, or JSON key, that holds the text.
        streaming: read a hub dataset over the network instead of downloading it first.
        revision: a commit, branch or tag of a hub dataset.

    Raises:
        DataError: it is missing, unreadable, or has no such column.
        SettingsError: a revision was given for local data.
    """
    hub.check_revision_applies(dataset, revision)
    if dataset is None or dataset == "tiny":
        return _open_local_corpus("tiny", TINY, text_column)
    path = hub.locate_dataset(dataset)
    if hub.is_save_to_disk_folder(path):
        return _open_hub_corpus(dataset, dataset, None, text_column, streaming)
    if path.exists():
        return _open_local_corpus(dataset, path, text_column)
    if hub.looks_like_path(dataset):
        raise DataError(
            f"there is no file or folder {dataset!r}",
            f"--dataset is {_FORMATS}, a folder of them, or the id of a dataset on the Hub",
            "check the path",
        )
    name, _, config = dataset.partition(":")
    return _open_hub_corpus(
        dataset, hub.resolve_dataset_id(name), config or None, text_column, streaming, revision
    )


def _open_local_corpus(name: str, path: Path, column: str) -> Corpus:
    files = _list_data_files(path)
    train, valid = _split_train_validation_files(path, files, column) if path.is_dir() else (files, [])
    reported: set[Path] = set()

    def read(files: list[Path]) -> Iterator[str]:
        found = False
        for file in files:
            texts = _iter_nonblank_documents(file, column)
            if first := next(texts, ""):
                found = True
                yield first
                yield from texts
            elif len(files) > 1 and file not in reported:
                reported.add(file)
                folders.warn_about_files(path, [file], "no text, skipped")
        if not found:
            raise make_empty_dataset_error(str(files[0] if len(files) == 1 else path))

    return Corpus(
        name,
        f"{path.resolve()} {column} {folders.stat_files(path, files)}{READER_VERSION}",
        lambda skip: itertools.islice(read(train), skip, None),
        (lambda: read(valid)) if valid else None,
        files=[
            CorpusFile(partial(_iter_nonblank_documents, file, column), file.stat().st_size) for file in train
        ],
        paths={"train": train, "validation": valid},
    )


def _split_train_validation_files(
    folder: Path, files: list[Path], column: str
) -> tuple[list[Path], list[Path]]:
    """Split a folder's text files into training and validation files by their names, skipping blank ones."""
    blank = {file for file in files if _is_blank_file(file, column)}
    train, valid = folders.assign_text_splits(folder, files, blank)
    if not train:
        raise DataError(
            f"{str(folder)!r} holds no text to train on",
            "expected at least one document outside the validation and test files",
            "check whether its files were written or copied completely",
        )
    folders.warn_about_files(folder, sorted(blank), "no text, skipped")
    return train, valid


def _is_blank_file(file: Path, column: str) -> bool:
    try:
        return file.stat().st_size <= _SMALL_BYTES and not any(_iter_nonblank_documents(file, column))
    except (OSError, DataError):  # reported if the file is used
        return False


def _select_document_files(folder: Path) -> list[Path]:
    """Return the files in a dataset folder to read documents from, and warn about the skipped files."""
    visible = [
        file
        for file in folders.list_files(folder)
        if not (folders.is_readme_or_license(file) and decoding.get_extension(file) in MARKDOWN)
    ]
    preferred = (*SUFFIXES, *MARKDOWN) if folders.select_files_by_extension(visible, (".txt",)) else SUFFIXES
    if files := folders.select_files_by_extension(
        visible, preferred, readers.EXTENSIONS, OTHER_TEXT, MARKDOWN
    ):
        folders.warn_about_skipped_files(folder, visible, files)
    return files


def _list_data_files(path: Path) -> list[Path]:
    """Return the sorted files to read: ``path`` itself, or the supported files below it if it is a folder."""
    if path.is_dir():
        files = _select_document_files(path)
    else:
        extensions = (*SUFFIXES, *MARKDOWN, *OTHER_TEXT, *readers.EXTENSIONS)
        files = [path] if decoding.get_extension(path) in extensions else []
    if not files:
        raise DataError(
            f"{str(path)!r} holds no text, or has an unsupported extension",
            f"expected {_FORMATS}, or a folder of them",
            "rename or convert the file; plain text is .txt",
        )
    return files


def _iter_nonblank_documents(path: Path, column: str) -> Iterator[str]:
    if decoding.get_extension(path) in readers.EXTENSIONS:
        texts: Iterator[str] = (text for (text,) in readers.read_rows(path, ColumnSelection((column,))))
    else:
        texts = _split_text_file_into_documents(path)
    for text in texts:
        if text.strip():
            # JSON can contain lone surrogates, which tokenizers reject.
            yield text if decoding.is_utf8_encodable(text) else decoding.SURROGATES.sub("\ufffd", text)


def _split_text_file_into_documents(path: Path) -> Iterator[str]:
    lines: list[str] = []
    length = 0
    for _, line in decoding.read_lines(path, LINE_BYTES, universal_newlines=True):
        lines.append(line)
        length += len(line)
        if length >= DOCUMENT_CHARACTERS and (not line.strip() or length >= 8 * DOCUMENT_CHARACTERS):
            yield "".join(lines).strip("\n")
            lines = []
            length = 0
    yield "".join(lines).strip("\n")


def _open_hub_corpus(
    label: str, name: str, config: str | None, column: str, streaming: bool, revision: str | None = None
) -> Corpus:
    from datasets.distributed import split_dataset_by_node  # slow to import

    splits = hub.load_splits(name, config, streaming=streaming, revision=revision)
    part = "train" if "train" in splits else next(iter(splits))
    train = splits[part]
    held = next((splits[split] for split in HELD_OUT if split in splits), None)
    # The columns of some streams are only known once they are read.
    columns: Sequence[str] = train.column_names or list(next(iter(train), {}))
    column = ColumnSelection((column,)).find_matching_key(column, columns)
    get_cell_text(dict.fromkeys(columns), column, repr(label))
    fingerprints = [getattr(split, "_fingerprint", "") for split in (train, held)]

    def read(rows: Any) -> Iterator[str]:
        # Keep blank documents: `skip` relies on document indices being row indices.
        for batch in rows.select_columns([column]).iter(batch_size=256):
            yield from (get_cell_text({column: text}, column, repr(label)) for text in batch[column])

    shards = getattr(train, "n_shards", 0)  # only a stream has them

    def read_shard(index: int) -> Iterator[str]:
        return read(split_dataset_by_node(train, index, shards))

    return Corpus(
        label,
        f"{name} {config} {part} {column} {fingerprints}",
        lambda skip: read(train.skip(skip) if skip else train),
        None if held is None or held is train else lambda: read(held),
        getattr(train, "num_rows", None),
        hub.get_cached_commit(splits) if hub.get_hub_id(label) and not streaming else None,
        [CorpusFile(partial(read_shard, index), 1) for index in range(shards)],
    )


def make_empty_dataset_error(name: str) -> DataError:
    """Return the error for a file or dataset that contains no text."""
    return DataError(f"{name!r} holds no text", "expected at least one document", "give another dataset")
