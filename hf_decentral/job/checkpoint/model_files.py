"""Write a saved model to the disk of each worker that saves it, once for each disk.

A script may save on rank 0 alone, so no collective is possible. Instead, each writer lists its files in the
process group's store. A worker that sees those very files shares the writer's disk, and has nothing to do.
Rank 0 always writes, so its model is the one that stays on its disk, as under DDP.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch.distributed as dist
from filelock import FileLock

from hf_decentral.job.checkpoint.disks import write_files_atomically

_WAIT_SECONDS = 10.0
_POLL_SECONDS = 0.05
_LOCK_FILE = ".saving.lock"
_MODEL_CARD = "README.md"
_SHARD_NUMBER = re.compile(r"-[0-9]{5}-of-[0-9]{5}")


class ModelSave:
    """One worker's part in a save to ``folder``, which has the same ``name`` on all workers."""

    def __init__(self, folder: Path, name: str, rank: int) -> None:
        self._folder = folder
        self._name = name
        self._rank = rank
        # The key includes the restart count, since torchrun's store outlives its workers.
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        self._key = f"hf_decentral/models/{attempt}/{os.path.realpath(folder)!a}"
        self._store: Any = dist.distributed_c10d._get_default_store() if dist.is_initialized() else None

    def wait_for_writer(self) -> None:
        """Let another worker on this disk go first, since its script may still be preparing the folder."""
        deadline = time.monotonic() + _WAIT_SECONDS
        while self._store is not None and not self._is_saved_on_this_disk() and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)

    def complete(self, write: Callable[[str], object]) -> None:
        """Call ``write`` with a folder to fill, unless another worker has saved the model on this disk."""
        if self._is_saved_on_this_disk():
            return
        self._folder.mkdir(parents=True, exist_ok=True)
        lock_path = self._folder / _LOCK_FILE
        lock = FileLock(lock_path, fallback_to_soft=False)  # a soft lock would outlive a killed worker
        with suppress(OSError):  # on a file system without locks, the save continues without one
            lock.acquire()
        try:
            if not self._is_saved_on_this_disk():
                self._announce_written_files(self._write(write))
        finally:
            lock_path.unlink(missing_ok=True)  # a worker that waits for it then locks a new file
            lock.release()

    def _write(self, write: Callable[[str], object]) -> list[str]:
        """Replace the files atomically, since another worker may be loading them, and return their names."""
        with write_files_atomically(self._folder) as staged:
            # An existing model card is copied, since PEFT updates it rather than writing a new one.
            with suppress(FileNotFoundError):
                shutil.copyfile(self._folder / _MODEL_CARD, staged / _MODEL_CARD)
            write(str(staged))
            names = [str(path.relative_to(staged)) for path in staged.rglob("*") if path.is_file()]
        _delete_outdated_shards(self._folder, names)
        return names

    def _announce_written_files(self, names: list[str]) -> None:
        """Publish the identities of the written files, by which other workers recognize a shared disk."""
        identities = {}
        for name in names:
            identity = _read_file_identity(self._folder / name)
            if identity:
                identities[name] = identity
        # The process that hosts the store may have ended.
        with suppress(dist.DistError):
            if self._store is not None:
                self._store.append(self._key, json.dumps([self._rank, self._name, identities]) + "\n")

    def _is_saved_on_this_disk(self) -> bool:
        """Return whether another worker has made this save on this worker's disk."""
        saves = self._list_announced_saves() if self._rank else []
        writers = {rank for rank, name, _ in saves if name == self._name}
        # All of a writer's saves are compared, since a later one may have replaced the files of this one.
        files = (file for rank, _, identities in saves if rank in writers for file in identities.items())
        return any(_read_file_identity(self._folder / name) == identity for name, identity in files)

    def _list_announced_saves(self) -> list[tuple[int, str, dict[str, list[int]]]]:
        try:
            if self._store is not None and self._store.check([self._key]):
                return [json.loads(line) for line in self._store.get(self._key).splitlines()]
        except dist.DistError:
            self._store = None
        return []


def _read_file_identity(path: Path) -> list[int] | None:
    """Return what tells a file from a copy on another disk; None if it does not exist."""
    with suppress(OSError):
        status = path.stat()
        return [status.st_ino, status.st_size, status.st_mtime_ns]
    return None


def _delete_outdated_shards(folder: Path, written: list[str]) -> None:
    """Delete an earlier save's shards of the same weights, as ``save_pretrained`` does in its folder."""
    weights = {_SHARD_NUMBER.sub("", name) for name in written}
    for name in set(os.listdir(folder)).difference(written):
        if _SHARD_NUMBER.search(name) and _SHARD_NUMBER.sub("", name) in weights:
            (folder / name).unlink(missing_ok=True)
