"""Write a saved model to the disk of each worker that saves it, once for each disk.

A script may save on rank 0 alone, so no collective is possible. Instead, each writer lists its files in the
process group's store. A worker that sees those very files shares the writer's disk, and has nothing to do.
Rank 0 always writes, so its model is the one that stays on its disk, as under DDP.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch.distributed as dist

from hf_decentral.job.checkpoint.disks import write_files_atomically

_WAIT_SECONDS = 10.0
_POLL_SECONDS = 0.05
_LOCK = ".saving.lock"
_MODEL_CARD = "README.md"
_SHARD_NUMBER = re.compile(r"-[0-9]{5}-of-[0-9]{5}")


class ModelSave:
    """One worker's part in a save to ``folder``, which has the same ``name`` on all workers."""

    def __init__(self, folder: Path, name: str, rank: int) -> None:
        self._folder = folder
        self._name = name
        self._rank = rank
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # torchrun's store outlives its workers
        self._key = f"hf_decentral/models/{attempt}/{os.path.realpath(folder)!a}"
        self._store: Any = dist.distributed_c10d._get_default_store() if dist.is_initialized() else None

    def wait_for_writer(self) -> None:
        """Let another worker on this disk go first, since its script may still be preparing the folder."""
        deadline = time.monotonic() + _WAIT_SECONDS
        while self._store is not None and not self._is_done() and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)

    def complete(self, write: Callable[[str], object]) -> None:
        """Call ``write`` with a folder to fill, unless another worker has saved the model on this disk."""
        while not self._is_done():
            with _lock_folder(self._folder) as is_locked:
                if is_locked and not self._is_done():
                    self._announce(self._write(write))
                    return

    def _write(self, write: Callable[[str], object]) -> list[str]:
        """Replace the files atomically, since another worker may be loading them, and return their names."""
        with write_files_atomically(self._folder) as staged:
            with suppress(FileNotFoundError):  # PEFT updates an existing one
                shutil.copyfile(self._folder / _MODEL_CARD, staged / _MODEL_CARD)
            write(str(staged))
            names = [str(path.relative_to(staged)) for path in staged.rglob("*") if path.is_file()]
        _delete_outdated_shards(self._folder, names)
        return names

    def _announce(self, names: list[str]) -> None:
        stamps = {name: stamp for name in names if (stamp := _read_stamp(self._folder / name))}
        with suppress(dist.DistError):  # the store's process has ended
            if self._store is not None:
                self._store.append(self._key, json.dumps([self._rank, self._name, stamps]) + "\n")

    def _is_done(self) -> bool:
        saves = self._list_saves() if self._rank else []
        writers = {rank for rank, name, _ in saves if name == self._name}
        # Any of a writer's saves shows its disk, since a later one may have replaced this one.
        files = (file for rank, _, stamps in saves if rank in writers for file in stamps.items())
        return any(_read_stamp(self._folder / name) == stamp for name, stamp in files)

    def _list_saves(self) -> list[tuple[int, str, dict[str, list[int]]]]:
        try:
            if self._store is not None and self._store.check([self._key]):
                return [json.loads(line) for line in self._store.get(self._key).splitlines()]
        except dist.DistError:
            self._store = None
        return []


def _read_stamp(path: Path) -> list[int] | None:
    """Return what tells a file from a copy on another disk; None if it does not exist."""
    with suppress(OSError):
        status = path.stat()
        return [status.st_ino, status.st_size, status.st_mtime_ns]
    return None


@contextmanager
def _lock_folder(folder: Path) -> Iterator[bool]:
    """Wait for the folder's lock. Yield False if its holder has removed it, so the caller must try again."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / _LOCK
    is_current = False
    with path.open("a") as file:  # NFS locks only files that are open for writing
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
        except OSError:  # this file system has no locks
            is_current = True
        with suppress(OSError):
            is_current = is_current or os.path.samestat(os.fstat(file.fileno()), path.stat())
        try:
            yield is_current
        finally:
            if is_current:
                path.unlink(missing_ok=True)


def _delete_outdated_shards(folder: Path, written: list[str]) -> None:
    """Delete an earlier save's shards of the same weights, as ``save_pretrained`` does in its folder."""
    weights = {_SHARD_NUMBER.sub("", name) for name in written}
    for name in set(os.listdir(folder)).difference(written):
        if _SHARD_NUMBER.search(name) and _SHARD_NUMBER.sub("", name) in weights:
            (folder / name).unlink(missing_ok=True)
