"""Pack documents into one flat token array, separated by end-of-text tokens, and cache it on disk.

Each cache entry is built once, under a file lock, in a temporary folder that is renamed when complete.
A build that records its progress there, as tokenizing does, is continued after an interruption.
"""

from __future__ import annotations

import glob
import hashlib
import itertools
import json
import logging
import os
import shutil
import socket
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt
from filelock import FileLock, Timeout
from tqdm import tqdm

from hf_decentral.errors import DataError
from hf_decentral.tools.text.corpus import Corpus, make_empty_dataset_error
from hf_decentral.tools.text.readers import read_json_object
from hf_decentral.tools.text.token_files import TokenShards
from hf_decentral.utils.files import write_atomically

logger = logging.getLogger(__name__)

Tokens = npt.NDArray[np.unsignedinteger[Any]]

# A longer document is tokenized in chunks, since a tokenizer needs several hundred bytes for each character.
CHUNK_CHARACTERS = 1_000_000
# Text in one task of the thread pool; this bounds the memory that a thread needs.
TASK_CHARACTERS = 1 << 18
# Work or waiting that takes less than this is not reported.
QUIET_SECONDS = 5
_ABANDONED_SECONDS = 3600
# For each token file of an unfinished build, the documents and tokens that are safely on disk.
_PROGRESS = "progress.json"
_PROGRESS_SECONDS = 60  # between its updates


def get_cache_root(cache_dir: str | None = None) -> Path:
    """Return ``cache_dir`` if it is given, else the ``hf_decentral`` folder in the Hugging Face cache."""
    if cache_dir:
        return Path(cache_dir).expanduser()
    caches = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    home = os.environ.get("HF_HOME") or os.path.join(caches, "huggingface")
    return Path(home).expanduser() / "hf_decentral"


def make_cache_key(**parts: object) -> str:
    """Return a short hash of the keyword arguments, to name a cache entry."""
    return hashlib.sha256(json.dumps(parts, sort_keys=True, default=str).encode()).hexdigest()[:20]


def build_cache_once(folder: Path, build: Callable[[Path], Any], is_complete: Callable[[Path], bool]) -> Path:
    """Build a cache folder unless it is complete, and return it. One process builds while the others wait.

    The processes synchronize through a file lock, because a collective could time out during a long build. If
    the build fails or its process dies, the lock is released and the next process tries, so each one raises a
    build error itself.
    """
    if is_complete(folder):
        return folder
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with _acquire_cache_lock(folder):
            if is_complete(folder):
                return folder
            temporary = folder.with_name(f"{folder.name}.partial-{os.getpid()}@{socket.gethostname()}")
            _take_over_builds(folder, temporary)
            temporary.mkdir(exist_ok=True)  # this also refreshes NFS's cached answer that `folder` is missing
            try:
                if not is_complete(folder):
                    build(temporary)
                if not is_complete(folder):  # where locks are local, another machine may have been first
                    shutil.rmtree(folder, ignore_errors=True)
                    os.replace(temporary, folder)
            finally:
                if is_complete(folder) or not _read_progress(temporary):
                    shutil.rmtree(temporary, ignore_errors=True)
            for path in filter(_read_progress, _list_builds(folder)):
                shutil.rmtree(path, ignore_errors=True)
    except OSError as error:
        if is_complete(folder):  # another machine has finished first, and removed this build
            return folder
        raise DataError(
            f"the cache {str(folder.parent)!r} cannot be written ({error})",
            "expected a writable folder with room for 2 to 4 bytes per token",
            "give another one with --cache_dir, or set HF_HOME",
        ) from error
    return folder


def _list_builds(folder: Path) -> list[Path]:
    return list(folder.parent.glob(f"{glob.escape(folder.name)}.partial-*"))


def _read_progress(build: Path) -> dict[str, list[int]]:
    return read_json_object(build / _PROGRESS) or {}


def _take_over_builds(folder: Path, temporary: Path) -> None:
    """Move the furthest interrupted build to ``temporary``, and remove the others. The caller holds the lock.

    On some file systems that lock is local, so another machine may still be writing. Its folder is copied.
    """
    progress = {path: list(_read_progress(path).values()) for path in _list_builds(folder)}
    furthest = max(filter(progress.get, progress), key=progress.__getitem__, default=None)
    # The furthest comes last, because another may have the name of `temporary`.
    for path in sorted(progress, key=lambda path: path == furthest):
        with suppress(OSError):
            written = max(each.stat().st_mtime for each in (path, *path.iterdir()))
            is_local = path.name.partition("@")[2] in ("", socket.gethostname())
            is_abandoned = is_local or time.time() - written > _ABANDONED_SECONDS
            if path == furthest and is_abandoned:
                os.replace(path, temporary)
            elif path == furthest:
                shutil.copytree(path, temporary)
            elif is_abandoned:
                shutil.rmtree(path)


def _acquire_cache_lock(folder: Path) -> AbstractContextManager[Any]:
    lock = FileLock(f"{folder}.lock")
    try:
        return lock.acquire(timeout=QUIET_SECONDS)
    except Timeout:
        logger.info("Waiting for another process to prepare %s", folder)
        return lock.acquire()


def make_progress_bar(description: str, unit: str, total: int | None = None) -> Any:
    """Return a progress bar that appears only for long work, and updates rarely in a log file."""
    interval = 0.5 if sys.stderr.isatty() else QUIET_SECONDS * 2
    return tqdm(
        desc=description,
        total=total,
        unit=f" {unit}",
        unit_scale=True,
        delay=QUIET_SECONDS,
        mininterval=interval,
    )


@dataclass(frozen=True)
class PackedTokens:
    """The training and validation tokens of a dataset, as flat memory-mapped arrays."""

    train: Tokens | TokenShards  # ``[T]``, an end-of-text after each document
    valid: Tokens | TokenShards


def tokenize(texts: Iterable[str], tokenizer: Any) -> Iterator[list[int]]:
    """Yield the token ids of each non-empty document, followed by the end-of-text token."""
    for batch in _batch_texts_by_characters(filter(None, texts)):
        if len(batch[-1]) <= CHUNK_CHARACTERS:
            for tokens in _encode(batch, tokenizer):
                yield [*tokens, tokenizer.eos_token_id]
            continue
        # A long document ends its batch.
        yield from tokenize(batch[:-1], tokenizer)
        chunks = (_encode([chunk], tokenizer)[0] for chunk in split_long_text(batch[-1]))
        yield [*itertools.chain.from_iterable(chunks), tokenizer.eos_token_id]


def _encode(texts: list[str], tokenizer: Any) -> list[list[int]]:
    return list(tokenizer(texts, add_special_tokens=False, return_attention_mask=False)["input_ids"])


def split_long_text(text: str) -> Iterator[str]:
    """Yield a text in chunks of at most `CHUNK_CHARACTERS`.

    A chunk ends before a space if it can, because a byte-level BPE starts a token there anyway.
    """
    start = 0
    while len(text) - start > CHUNK_CHARACTERS:
        limit = start + CHUNK_CHARACTERS
        space = text.rfind(" ", start + 1, limit)
        end = space if space > 0 else limit
        yield text[start:end]
        start = end
    yield text[start:]


def _count_cores() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def _batch_texts_by_characters(texts: Iterable[str]) -> Iterator[list[str]]:
    task: list[str] = []
    characters = 0
    for text in texts:
        task.append(text)
        characters += len(text)
        if characters >= TASK_CHARACTERS:
            yield task
            task = []
            characters = 0
    if task:
        yield task


def _tokenize_in_parallel(
    texts: Iterable[str], tokenizer: Any, dtype: np.dtype[Any]
) -> Iterator[tuple[int, Tokens]]:
    """Tokenize documents in a thread pool; yield, in order, each batch's number of documents and its flat
    token array.

    Rust tokenizers release the GIL, so the threads use all cores and run while the next documents are read.
    They also work with TOKENIZERS_PARALLELISM off and, unlike forked processes, are safe with NCCL.
    """

    def encode(task: list[str]) -> tuple[int, Tokens]:
        return len(task), np.fromiter(itertools.chain.from_iterable(tokenize(task, tokenizer)), dtype=dtype)

    # The first call resets the tokenizer's truncation and padding, which is not thread-safe.
    encode(["."])
    threads = _count_cores() if getattr(tokenizer, "is_fast", False) else 1
    pending: deque[Future[tuple[int, Tokens]]] = deque()  # Executor.map would read all text at once
    with ThreadPoolExecutor(threads) as pool:
        for task in _batch_texts_by_characters(texts):
            pending.append(pool.submit(encode, task))
            if len(pending) > 2 * threads:
                yield pending.popleft().result()
        yield from (future.result() for future in pending)


def fingerprint_tokenizer(tokenizer: Any) -> str:
    """Return a string that differs for any two tokenizers that could tokenize a text differently."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is None:
        return f"{type(tokenizer).__name__} {sorted(tokenizer.get_vocab().items())}"
    return f"{tokenizer.eos_token_id} {backend.to_str()}"


def get_token_folder(
    corpus: Corpus, tokenizer: Any, validation_fraction: float, cache_dir: str | None = None
) -> Path:
    """Return the folder in which a corpus's tokens are cached."""
    name = make_cache_key(
        form=2,
        text=corpus.fingerprint,
        tokenizer=fingerprint_tokenizer(tokenizer),
        fraction=validation_fraction,
    )
    return get_cache_root(cache_dir) / "tokens" / name


def tokenize_and_cache_corpus(
    corpus: Corpus, tokenizer: Any, validation_fraction: float, cache_dir: str | None = None
) -> PackedTokens:
    """Tokenize a corpus, unless it is cached, and return memory-mapped training and validation tokens.

    ``validation_fraction`` is the share held out for validation.
    """
    folder = build_cache_once(
        get_token_folder(corpus, tokenizer, validation_fraction, cache_dir),
        lambda temporary: _write_token_files(corpus, tokenizer, validation_fraction, temporary),
        is_token_cache_complete,
    )
    return map_tokens(folder)


def map_tokens(folder: Path) -> PackedTokens:
    """Return the memory-mapped tokens of a complete cache folder."""
    kind = json.loads((folder / "about.json").read_text())["type"]
    return PackedTokens(
        *(np.memmap(folder / f"{part}.bin", dtype=kind, mode="r") for part in ("train", "valid"))
    )


def _write_token_files(corpus: Corpus, tokenizer: Any, validation_fraction: float, folder: Path) -> None:
    kind = np.dtype(np.uint16 if len(tokenizer) <= 1 << 16 else np.uint32)
    texts = {
        "train": (text for _, text in corpus.iter_train_documents(validation_fraction)),
        "valid": corpus.iter_valid_documents(validation_fraction),
    }
    with make_progress_bar(f"Tokenizing {corpus.name}", "documents", corpus.size) as bar:
        counts = _append_tokens(texts, tokenizer, kind, folder, bar)
    (folder / _PROGRESS).unlink(missing_ok=True)
    total = sum(counts.values())
    if total == 0:
        raise make_empty_dataset_error(corpus.name)
    if 0 in counts.values():  # too few documents for both splits: split the tokens instead
        row = np.concatenate([np.fromfile(folder / f"{part}.bin", dtype=kind) for part in counts])
        valid = max(1, round(total * validation_fraction))
        row[:-valid].tofile(folder / "train.bin")
        row[-valid:].tofile(folder / "valid.bin")
        counts = {"train": total - valid, "valid": valid}
    about = {"dataset": corpus.name, "type": kind.name, **{f"{part}_tokens": n for part, n in counts.items()}}
    (folder / "about.json").write_text(json.dumps(about))


def _append_tokens(
    texts: Mapping[str, Iterable[str]], tokenizer: Any, kind: np.dtype[Any], folder: Path, bar: Any
) -> dict[str, int]:
    """Write the token file of each part, from where its recorded progress ends; return their token counts."""
    recorded = _read_progress(folder)
    recorded_at = time.monotonic()
    progress: dict[str, list[int]] = {}
    for part, documents in texts.items():
        with (folder / f"{part}.bin").open("ab") as file:
            done, count = recorded.get(part, (0, 0))
            if file.tell() < count * kind.itemsize:  # the copy of another machine's build was incomplete
                done = 0
                count = 0
            file.truncate(count * kind.itemsize)
            if done:
                logger.info("Tokenizing resumes after %d documents of the split %s", done, part)
                bar.update(done)
            progress[part] = [done, count]
            for more, tokens in _tokenize_in_parallel(
                itertools.islice(documents, done, None), tokenizer, kind
            ):
                file.write(tokens.tobytes())
                done, count = progress[part] = [done + more, count + len(tokens)]
                bar.set_postfix_str(f"{sum(n for _, n in progress.values()):,} tokens", refresh=False)
                bar.update(more)
                if time.monotonic() - recorded_at >= _PROGRESS_SECONDS:
                    _sync_to_disk(file)
                    with write_atomically(folder / _PROGRESS) as temporary:
                        temporary.write_text(json.dumps(progress))
                    recorded_at = time.monotonic()
            _sync_to_disk(file)
    return {part: count for part, (_, count) in progress.items()}


def _sync_to_disk(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())


def is_token_cache_complete(folder: Path) -> bool:
    """Return whether a token cache is complete: its training and validation files have the sizes recorded in
    ``about.json``, which is written last.
    """
    try:
        about = json.loads((folder / "about.json").read_text())
        size = np.dtype(about["type"]).itemsize
        return all(
            (folder / f"{part}.bin").stat().st_size == about[f"{part}_tokens"] * size > 0
            for part in ("train", "valid")
        )
    except (OSError, ValueError, KeyError, TypeError):
        return False
