"""Take validation and test pairs out of the training pairs."""

from __future__ import annotations

import hashlib
import logging
import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from hf_decentral.errors import DataError
from hf_decentral.tools.text import pair_cache

logger = logging.getLogger(__name__)

# Each held-out split gets one source sentence in this many, up to the maximum.
_SENTENCES_PER_HELD_OUT = 10
_MAX_HELD_OUT = 500
# Part of the cache key. Increase it when the same pairs would be split differently.
_CACHE_VERSION = 2


def hold_out_missing_splits(splits: Mapping[str, Any], *, keep_marks: bool = True) -> dict[str, Any]:
    """Return the splits with those of ``validation`` and ``test`` that they lack, taken out of ``train``.

    A hash of the source sentence chooses the pairs, so all workers and seeds hold out the same ones. Other
    pairs with a held-out source are dropped, also if they differ in case, punctuation or Unicode form.

    Args:
        keep_marks: False repeats the choice of release 0.8.0, which took combining marks for punctuation.

    Raises:
        DataError: there are too few training pairs.
    """
    missing = [name for name in ("validation", "test") if name not in splits]
    if "train" not in splits or not missing:
        return dict(splits)
    train = splits["train"]
    key = {"form": _CACHE_VERSION, "value": "held-out pairs", "splits": missing, "marks": keep_marks}
    choose = partial(_choose_pairs, split_count=len(missing), keep_marks=keep_marks)
    chosen = pair_cache.compute_once(train, choose, key)
    held_out = {name: train.select(rows) for name, rows in zip(missing, chosen["splits"], strict=True)}
    repeats = len(chosen["removed"]) - sum(map(len, held_out.values()))
    if repeats:
        logger.info("%d pairs repeat the source of a held-out pair, and are left out of training", repeats)
    remaining = train.select(np.delete(np.arange(len(train)), chosen["removed"]))
    return {**splits, "train": remaining, **held_out}


def check_enough_to_hold_out(sources: list[str]) -> None:
    """Raise a DataError if these training sentences are too few to hold any out."""
    _count_held_out(len(set(map(_hash_sentence, sources))))


def describe_overlap(train: Iterable[Sequence[str]], held_out: Mapping[str, Iterable[Sequence[str]]]) -> str:
    """Return a sentence on the held-out pairs that are among these training pairs; nothing if none is."""
    splits = {name: set(map(tuple, pairs)) for name, pairs in held_out.items()}
    seen = set().union(*splits.values()).intersection(map(tuple, train)) if splits else set()
    counts = [
        f"{len(own & seen):,} of {len(own):,} {name} pairs" for name, own in splits.items() if own & seen
    ]
    return f"The training pairs include {' and '.join(counts)}, which flatters the results." if counts else ""


def _choose_pairs(train: Any, split_count: int, keep_marks: bool) -> dict[str, Any]:
    """Return the indices of each held-out split, and of all pairs to remove from training."""
    sources = (text for batch in train.select_columns("source").iter(10_000) for text in batch["source"])
    hashes = np.fromiter((_hash_sentence(text, keep_marks) for text in sources), np.uint64, len(train))
    distinct, first_indices = np.unique(hashes, return_index=True)  # sorted by hash, so in a random order
    total = split_count * _count_held_out(len(distinct))
    return {
        "splits": first_indices[:total].reshape(split_count, -1).tolist(),
        "removed": np.flatnonzero(hashes <= distinct[total - 1]).tolist(),
    }


def _count_held_out(distinct_sources: int) -> int:
    if distinct_sources < _SENTENCES_PER_HELD_OUT:
        raise DataError(
            f"the number of different source sentences in the training pairs is {distinct_sources}",
            f"expected at least {_SENTENCES_PER_HELD_OUT}, to hold out validation and test pairs",
            "give more pairs, or a --validation_file",
        )
    return min(distinct_sources // _SENTENCES_PER_HELD_OUT, _MAX_HELD_OUT)


def _hash_sentence(sentence: str, keep_marks: bool = True) -> int:
    if keep_marks:
        text = unicodedata.normalize("NFC", unicodedata.normalize("NFD", sentence).casefold())
        words = re.sub(r"[^\w\s]", _blank_unless_mark, text).split()
    else:
        words = re.findall(r"\w+", sentence.casefold())
    return int.from_bytes(hashlib.sha256(" ".join(words).encode()).digest()[:8], "big")


def _blank_unless_mark(character: re.Match[str]) -> str:
    # The vowel signs of Indic scripts and Thai are marks, which `\w` does not match.
    return character[0] if unicodedata.category(character[0]).startswith("M") else " "
