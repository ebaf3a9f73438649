"""Compute checksums of what a data set stores, to find a machine with other data.

A fingerprint fetches no row through ``__getitem__`` or an iterator. So random transforms do not count, no
generator or stream advances, and no file is opened that a loader's processes would then share. Samples are
loaded only once fingerprints differ, to see whether the difference matters.
"""

from __future__ import annotations

import copy
import logging
import math
import random
import re
from collections.abc import Iterable, Iterator, Mapping, Sized
from contextlib import suppress
from dataclasses import fields, is_dataclass
from itertools import islice
from numbers import Number
from pathlib import PurePath
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import xxhash
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, IterableDataset

from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.utils.seeding import use_temporary_seed

logger = logging.getLogger(__name__)
Fingerprints = dict[str, tuple[int | None, dict[str, int]]]
TOKENIZER = "the tokenizer"
# A data set is read whole within this budget, and beyond it in blocks that are spread evenly.
_BUDGET_BYTES = 1 << 28
_OBJECT_BYTES = 256  # hashing a Python object takes as long as hashing this many bytes
_TABLE_ROW_BYTES = 1024  # reading a row of a shuffled table takes as long as hashing this many bytes
_BLOCKS = 64
_MAX_PARTS = 64
_MAX_DEPTH = 5
_MIN_LOADED_SAMPLES = 2048
_RELOADED_SAMPLES = 32
# Two random draws of k * sqrt(n) out of the same n samples have about k * k in common.
_LOADED_SAMPLES_PER_ROOT = 8
# Shards have a few samples in common by chance, such as empty lines.
_MAX_OVERLAP_OF_SHARDS = 0.25
# Machines keep the same files in different folders. A path has a root, or else no space and a file's suffix.
_PATH = re.compile(r"(file://|~|\.{0,2})/[^\n*/][^\n]*|[^\s/]*/\S*\.[A-Za-z]\w{0,10}")


class DataFingerprint(NamedTuple):
    """A data set's number of rows, None if unknown, and the checksum of each column or attribute by name."""

    rows: int | None
    checksums: dict[str, int]


class LoadedSamples(NamedTuple):
    """A data set's number of rows, and for each field the checksums of a seeded selection of its samples."""

    rows: int
    checksums: dict[str, list[int]]


def compute_fingerprints(datasets: Mapping[str, object], tokenizers: Iterable[object]) -> Fingerprints:
    """Return the fingerprints of data sets by name, and that of the first tokenizer."""
    found: Fingerprints = {}
    for name, dataset in {**datasets, TOKENIZER: None}.items():
        try:
            if name != TOKENIZER:
                found[name] = compute_data_fingerprint(dataset)[:]
            elif checksum := compute_tokenizer_checksum(*tokenizers, *datasets.values()):
                found[name] = None, {"": checksum}
        except Exception as error:  # a data set may be any object, and a check must not end its training
            logger.debug("The machines cannot compare %s (%s).", name, type(error).__name__)
    return found


def describe_differences(first: Fingerprints, other: Fingerprints, here: str, there: str) -> dict[str, str]:
    """Return a phrase for each data set that differs between the machines ``here`` and ``there``, by name."""
    found = {}
    for name in filter(other.__contains__, first):
        if len(first) != len(other) and (other[name] in first.values() or first[name] in other.values()):
            continue  # a loader that only one of them has prepared shifts the numbers
        (rows, checksums) = first[name]
        (other_rows, others) = other[name]
        parts = [part for part, checksum in checksums.items() if others.get(part, checksum) != checksum]
        if rows != other_rows and None not in (rows, other_rows):
            found[name] = f"{name} has {other_rows} samples on {there}, but {rows} on {here}"
        elif parts and name == TOKENIZER:
            found[name] = f"{name} has another vocabulary or chat template on {there} than on {here}"
        elif parts:
            detail = f"{rows} samples each"
            if any(parts):
                detail += f"; see {', '.join(parts[:3])}"
            found[name] = f"{name} has other samples or another order on {there} than on {here} ({detail})"
    return found


def hash_loaded_samples(dataset: Any) -> LoadedSamples | None:
    """Load enough samples to tell shards from copies of the same data; return None if that fails."""
    checksums: dict[str, list[int]] = {}
    try:
        dataset = copy.copy(dataset)  # A file that it opens on first use must not stay with the original.
        rows = len(dataset)
        count = min(rows, max(_MIN_LOADED_SAMPLES, _LOADED_SAMPLES_PER_ROOT * math.isqrt(rows)))
        indices = sorted(random.Random(rows).sample(range(rows), count))
        for index in indices:
            for name, checksum in _hash_sample(dataset, index).items():
                checksums.setdefault(name, []).append(checksum)
        # A field that a transform changes with its own generator says nothing about the data.
        for position, index in enumerate(indices[:_RELOADED_SAMPLES]):
            for name, checksum in _hash_sample(dataset, index).items():
                if name in checksums and checksums[name][position] != checksum:
                    del checksums[name]
    except Exception as error:  # a data set may be any object
        logger.debug("The samples cannot be loaded for a comparison (%s).", type(error).__name__)
        return None
    return LoadedSamples(rows, checksums)


def _hash_sample(dataset: Any, index: int) -> dict[str, int]:
    with use_temporary_seed(0):  # so that a random transform treats equal samples alike
        sample = dataset[index]
    if not isinstance(sample, Mapping):
        sample = dict(enumerate(sample)) if isinstance(sample, tuple) else {"": sample}
    fields = islice(sample.items(), _MAX_PARTS)
    return {str(name): compute_rows_checksum(value) % 2**32 for name, value in fields}


def are_shards(first: LoadedSamples, other: LoadedSamples) -> bool:
    """Return whether two data sets have hardly a sample in common, as when a script has sharded its data."""
    fields = sorted(first.checksums.keys() & other.checksums.keys())
    if not fields:
        return False
    # The field with the most values identifies a sample best: a text, say, and not its label.
    field = max(fields, key=lambda name: len({*first.checksums[name], *other.checksums[name]}))
    smaller, larger = sorted((first, other), key=lambda samples: samples.rows)
    values = set(smaller.checksums[field])
    common_if_copies = len(values) * len(larger.checksums[field]) / larger.rows
    return len(values.intersection(larger.checksums[field])) < _MAX_OVERLAP_OF_SHARDS * common_if_copies


def compute_data_fingerprint(dataset: object) -> DataFingerprint:
    """Return the fingerprint of a data set, at a bounded cost; that of a stream is empty."""
    if (rows := _count_rows(dataset)) is None:
        return DataFingerprint(None, {})
    parts = dict(islice(_find_stored_rows("", dataset, rows, _MAX_DEPTH), _MAX_PARTS))
    return DataFingerprint(rows, {n: _hash_rows(p, _BUDGET_BYTES // len(parts)) for n, p in parts.items()})


def compute_tokenizer_checksum(*owners: object) -> int | None:
    """Return a checksum of the vocabulary and chat template of the first that is or has a tokenizer."""
    for owner in owners:
        tokenizer = getattr(owner, "__dict__", {}).get("tokenizer", owner)
        if hasattr(type(tokenizer), "get_vocab"):
            with suppress(NotImplementedError):
                content = sorted(tokenizer.get_vocab().items()), getattr(tokenizer, "chat_template", None)
                return xxhash.xxh3_64_intdigest(ascii(content).encode())
    return None


def compute_rows_checksum(rows: object) -> int:
    """Return a checksum of the whole content of rows that are loaded already."""
    checksum = _LoadedRowsChecksum()
    checksum.add(rows)
    return checksum.state.intdigest()


def _count_rows(value: object) -> int | None:
    with suppress(TypeError, NotImplementedError, OverflowError):
        if isinstance(value, Sized) and not isinstance(value, IterableDataset):
            return len(value)
    return None


def _is_table(value: object) -> bool:
    """Return whether a value is a ``datasets.Dataset``, without the slow import of that package."""
    return hasattr(type(value), "flatten_indices") and not isinstance(value, Mapping)  # not a DatasetDict


def _find_stored_rows(name: str, value: Any, rows: int, depth: int) -> Iterator[tuple[str, Any]]:
    """Yield the columns, arrays and lists with at least ``rows`` entries, but no seeds or other settings."""
    length = _count_rows(value)
    children = {}
    if not length or not depth:
        return
    if _is_table(value):
        for column in sorted(value.column_names):
            # A new data set on the same table: with_format() would copy and hash the user's transform.
            table = value.data.select([column])
            plain = type(value)(table, indices_table=value._indices, fingerprint="compared")
            plain._format_type = "arrow"
            yield f"{name}.{column}".lstrip("."), plain
    elif isinstance(value, ConcatDataset):
        children = {str(k): part for k, part in enumerate(value.datasets)}
        rows = 1
    elif isinstance(value, list | tuple):
        if length < rows or isinstance(value[0], Dataset) or _is_table(value[0]):
            children = {str(k): item for k, item in enumerate(value[:_MAX_PARTS])}
        elif value[0] is not None:  # else a cache that is still empty
            yield name, value
    elif isinstance(value, Tensor | np.ndarray | range):
        if length >= rows:
            yield name, value
    elif hasattr(type(value), "iloc"):  # pandas
        columns = value.items() if value.ndim > 1 else [("values", value)]
        children = {str(key): column.values for key, column in columns}
    elif hasattr(type(value), "to_numpy"):
        if length >= rows and hasattr(value, "dtype"):
            yield name, value
    elif isinstance(value, Mapping):
        stored = value if isinstance(value, dict) else getattr(value, "data", {})  # a BatchEncoding
        children = {key: item for key, item in islice(stored.items(), _MAX_PARTS) if isinstance(key, str)}
        if any(map(_is_table, children.values())):  # A DatasetDict's length counts its splits.
            rows = 1
    elif isinstance(value, Dataset) or not name:
        children = _select_attributes(value, length, depth)
        rows = length
    for key in sorted(children):
        yield from _find_stored_rows(f"{name}.{key}".lstrip("."), children[key], rows, depth - 1)


def _select_attributes(dataset: object, rows: int, depth: int) -> dict[str, Any]:
    """Return a data set's attributes without those that it declares as local, and without its caches."""
    local = getattr(type(dataset), "machine_local_attributes", ())
    stored = {key: item for key, item in getattr(dataset, "__dict__", {}).items() if key not in local}
    sources = {key: item for key, item in stored.items() if "cache" not in key.lower().split("_")}
    # A cache that is filled from nothing else is the data.
    return sources if any(_find_stored_rows("", sources, rows, depth)) else stored


def _hash_rows(rows: Any, budget: int) -> int:
    checksum = _Checksum()
    length = len(rows)
    checksum.add([length, rows[:1], rows[length - 1 :]])
    size = max(1, budget // _BLOCKS // checksum.cost)
    bits = (length // size).bit_length()
    for k in range(1 << bits):
        if checksum.cost > budget:
            break
        # Reversed bits cover the rows evenly, wherever the budget ends.
        if (start := size * int(f"{k:0{bits}b}"[::-1], 2)) < length:
            checksum.add(rows[start : start + size])
    return checksum.state.intdigest()


class _Checksum:
    """A running checksum of values, which ignores their layout in memory, and what they cost to read."""

    def __init__(self) -> None:
        self.state = xxhash.xxh3_64()
        self.cost = 0

    def add(self, value: Any) -> None:
        self.cost += _OBJECT_BYTES
        if isinstance(value, bytes):
            self.state.update(value)
            self.cost += len(value)
        elif isinstance(value, Tensor):
            self.add(b"%d," % compute_tensor_checksum(value))
            self.cost += value.numel() * value.itemsize + 9 * _OBJECT_BYTES
        elif isinstance(value, str | PurePath):
            text = str(value)
            self.add((PurePath(text).name if _PATH.fullmatch(text) else text).encode(errors="replace"))
        elif isinstance(value, Number):
            self.add(f"{value},".encode())
        elif isinstance(value, np.ndarray):
            self.add(value.tolist() if value.dtype.kind in "OUT" else value.tobytes())
        elif isinstance(value, pa.Table):
            self._add_arrow(value.column(0).combine_chunks())
            self.cost += len(value) * _TABLE_ROW_BYTES
        elif isinstance(value, list | tuple | range):
            if set(map(type, value)) <= {int, float}:
                self.add(repr(list(value)).encode())
                self.cost += 16 * len(value)
            else:
                for item in value:
                    self.add(item)
        elif isinstance(value, Mapping):
            self.add([value[key] for key in sorted(value, key=str)])
        elif is_dataclass(value):
            self.add([getattr(value, field.name, None) for field in fields(value)])
        elif hasattr(type(value), "to_numpy"):
            self.add(value.to_numpy())
        else:
            self._add_other(value)

    def _add_other(self, value: object) -> None:
        """Skip an object of another type, since reading it may open a file."""

    def _add_arrow(self, array: pa.Array) -> None:
        if isinstance(array, pa.ExtensionArray):
            self._add_arrow(array.storage)
        elif isinstance(array, pa.StructArray):
            for column in array.flatten():
                self._add_arrow(column)
        elif type(array) in (pa.ListArray, pa.LargeListArray, pa.FixedSizeListArray):
            self._add_arrow(pc.list_value_length(array).cast(pa.int64()))
            self._add_arrow(array.flatten())
        else:
            self.add(array.to_numpy(zero_copy_only=False))


class _LoadedRowsChecksum(_Checksum):
    def _add_other(self, value: object) -> None:
        self.add(np.asarray(value) if hasattr(type(value), "__array_interface__") else repr(value))
