"""Read files of token ids where they lie, as nanoGPT and llm.c write them.

A ``.bin`` file is a row of little-endian numbers, after a header of 256 int32 in the case of llm.c.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from hf_decentral.errors import DataError
from hf_decentral.tools.text import decoding, folders, hub

USUAL_TOKENIZER = "gpt2"
_SUFFIXES = ".bin", ".npy"
# A split, or a shard's number, ends the name. So train_labels.npy and training_args.bin are no token files.
_NAME = re.compile(r"((.*[-_.])?(train|val|valid|validation|dev|test)|.*\d)\.(bin|npy)")
# By the first number of llm.c's header, for GPT-2's tokens and for Llama 3's. The third one counts them.
_HEADER_DTYPES = {20240520: "<u2", 20240801: "<u4"}
_HEADER_BYTES = 1024
_LARGEST_VOCABULARY = 1 << 19
_LEAST_TEXT = 0.4  # of the token files' bytes; with less, a text is not the one that they were made from
# Before training, so many blocks are checked. Each batch is checked too.
_CHECKED_BLOCKS = 256
_BLOCK_TOKENS = 1 << 16
_OPEN_FILES = 128


class Span(NamedTuple):
    """So many tokens of a file, from a byte on."""

    path: Path
    dtype: str
    offset: int
    length: int


class TokenShards:
    """The tokens of several files, which can be indexed like one flat array.

    Raises:
        DataError: a token that is read lies outside the vocabulary.
    """

    def __init__(self, spans: Sequence[Span], vocabulary: int) -> None:
        self._spans = spans
        self._vocabulary = vocabulary
        self._starts = np.cumsum([0, *(span.length for span in spans)])
        self._map = lru_cache(_OPEN_FILES)(_map)  # each holds a descriptor, and there may be thousands

    def __reduce__(self) -> tuple[Any, ...]:
        return TokenShards, (self._spans, self._vocabulary)

    def __len__(self) -> int:
        return int(self._starts[-1])

    def __getitem__(self, index: slice | npt.NDArray[np.int64]) -> npt.NDArray[np.uint32]:
        if isinstance(index, slice):
            index = np.arange(*index.indices(len(self)))
        files = np.searchsorted(self._starts, index, side="right") - 1
        tokens = np.empty(index.shape, np.uint32)
        for file in np.unique(files).tolist():
            inside = files == file
            tokens[inside] = self._read(self._spans[file], index[inside] - self._starts[file])
        return tokens

    def check_sample(self) -> None:
        """Check all tokens, or of large files some blocks that are spread evenly."""
        for span in self._spans:
            blocks = 1 + _CHECKED_BLOCKS * span.length // len(self)
            last = max(0, span.length - _BLOCK_TOKENS)
            for start in np.unique(np.linspace(last, 0, blocks, dtype=np.int64)):
                self._read(span, slice(start, start + _BLOCK_TOKENS))

    def _read(self, span: Span, index: Any) -> npt.NDArray[Any]:
        tokens: npt.NDArray[Any] = self._map(span)[index]
        if tokens.max() >= self._vocabulary:
            raise DataError(
                f"{str(span.path)!r} holds the token {tokens.max():,}",
                f"expected tokens below {self._vocabulary:,}, the size of the tokenizer's vocabulary",
                "give the --tokenizer with which the file was made",
            )
        return tokens


class TokenFiles(NamedTuple):
    """The token files of a dataset."""

    train: list[Path]
    valid: list[Path]

    def map(self, vocabulary: int, validation_fraction: float) -> tuple[TokenShards, TokenShards]:
        """Return the training and validation tokens. Without validation files, the last ones are held out.

        Raises:
            DataError: a file is damaged, or has tokens outside the vocabulary.
        """
        train = list(map(_read_span, self.train))
        valid = list(map(_read_span, self.valid))
        if not valid:
            train, valid = _cut_off_end(train, validation_fraction)
        splits = TokenShards(train, vocabulary), TokenShards(valid, vocabulary)
        for shards in splits:
            shards.check_sample()
        return splits


def find_token_files(dataset: str | None, trains_tokenizer: bool) -> TokenFiles | None:
    """Return a local dataset's token files; None if its text is to be read.

    A folder may hold the text too. That is read if a tokenizer is to be trained, or if the tokens are from a
    vocabulary of their own, which nanoGPT stores in ``meta.pkl``.

    Raises:
        DataError: the tokens are of such a vocabulary, and neither text nor tokenizer is given.
    """
    if not dataset or dataset == "tiny":
        return None
    path = hub.locate_dataset(dataset)
    if path.is_file():
        return TokenFiles([path], []) if path.suffix in _SUFFIXES else None
    files = folders.list_files(path) if path.is_dir() else []
    named = [file for file in files if _NAME.fullmatch(file.name.lower())]
    if not any(folders.has_split_name_in_path(path, file) for file in named):
        return None

    has_own_vocabulary = any(file.with_name("meta.pkl").exists() for file in named)
    others = [file for file in files if file.suffix not in (*_SUFFIXES, ".pkl", ".py")]
    text_share = folders.count_bytes(others) / max(1, folders.count_bytes(named))
    if text_share >= _LEAST_TEXT and (trains_tokenizer or has_own_vocabulary):
        return None
    if has_own_vocabulary and trains_tokenizer:
        raise DataError(
            f"the tokens in {dataset!r} are from the vocabulary of its meta.pkl",
            "expected GPT-2's tokens, or those of a --tokenizer",
            "give the text from which they were made as the dataset",
        )
    folders.warn_about_skipped_files(path, [file for file in files if file.suffix != ".py"], named)
    return TokenFiles(*folders.assign_text_splits(path, named, ()))


def _read_span(path: Path) -> Span:
    if path.with_suffix(".idx").exists():
        raise DataError(
            f"{str(path)!r} has an index beside it, as fairseq and Megatron write",
            "expected a plain row of token ids, as nanoGPT or llm.c writes it",
            "give the text from which it was made as the dataset",
        )
    try:
        size = path.stat().st_size
        first = np.fromfile(path, "<u4", count=_HEADER_BYTES // 4)
        if path.suffix == ".npy":
            array = np.load(path, mmap_mode="r")
            dtype = array.dtype.str.replace("i", "u")  # so a negative token is too large
            span = Span(path, dtype, array.offset, array.size if array.flags.c_contiguous else 0)
        elif len(first) > 2 and first[0] in _HEADER_DTYPES:
            span = Span(path, _HEADER_DTYPES[first[0]], _HEADER_BYTES, int(first[2]))
        else:
            # Two tokens of 16 bits make a larger number, unless every other token is one of the first eight.
            width = 4 if len(first) and first.max() < _LARGEST_VOCABULARY else 2
            if width == 4 and first.any() and not first[1::2].any():
                width = 8
            span = Span(path, f"<u{width}", 0, size // width)
    except (OSError, ValueError, EOFError) as error:
        raise decoding.make_unreadable_file_error(path, error) from error

    expected = span.offset + span.length * np.dtype(span.dtype).itemsize
    if size != expected or not span.length or np.dtype(span.dtype).kind != "u":
        raise DataError(
            f"{str(path)!r} has {size:,} bytes, which do not fit {span.length:,} tokens of type {span.dtype}",
            "expected a complete file of token ids, as nanoGPT or llm.c writes it",
            "prepare or copy it again",
        )
    return span


def _cut_off_end(spans: list[Span], fraction: float) -> tuple[list[Span], list[Span]]:
    kept = round((1 - fraction) * sum(span.length for span in spans))
    first = []
    rest = []
    for span in spans:
        length = min(kept, span.length)
        kept -= length
        offset = span.offset + length * np.dtype(span.dtype).itemsize
        first.append(span._replace(length=length))
        rest.append(span._replace(offset=offset, length=span.length - length))
    return [span for span in first if span.length], [span for span in rest if span.length]


def _map(span: Span) -> npt.NDArray[Any]:
    return np.memmap(span.path, span.dtype, "r", span.offset, span.length)
