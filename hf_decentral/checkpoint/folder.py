"""A checkpoint as a folder that all workers write together, complete on every host or on none.

The manifest ``decentral.json`` is written last; a folder without it is not complete. A former checkpoint of
the same name stays until every worker has agreed that the new one is complete, so that a full disk or a
killed process costs the new one only.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import uuid
import zlib
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from hf_decentral.checkpoint.disks import Gather, find_writers
from hf_decentral.errors import CheckpointError, DecentralizedError, format_by_worker

MANIFEST = "decentral.json"
JIT_MARKER = "checkpoint-is-incomplete.txt"  # left by the stock Trainer's enable_jit_checkpoint
WORKER = "decentral_worker_{}.pt"
REPLICAS = "replicas"  # in the manifest of a checkpoint without the mean: the CRC-32 of every worker's file
_WEIGHTS = re.compile(r"(adapter_|pytorch_)?model.*\.(safetensors|bin)(\.index\.json)?")
T = TypeVar("T")
logger = logging.getLogger(__name__)


class Unfit(Exception):
    """Why one worker cannot load a folder; the CheckpointError that all workers raise repeats it."""


def other_run(what: str, saved: str, expected: str) -> Unfit:
    """The checkpoint is one of another run."""
    return Unfit(f"it comes from another run: {what} was {saved}, here it is {expected}")


def run_on_all_ranks(gather: Gather, action: Callable[[], T], refusal: tuple[str, str, str]) -> T:
    """The result of ``action``, called on every worker; where it fails on one, none goes on. Collective.

    Raises:
        CheckpointError: on every worker; ``refusal`` is what happened, what was expected and what to do, to
            which the problem of each worker is added.
    """
    problem, cause, result = None, None, None
    try:
        result = action()
    except Exception as error:  # whatever it is, the others must hear of it instead of waiting for ever
        text = " ".join(str(error).split())
        problem = text if isinstance(error, Unfit) else f"{type(error).__name__}: {text}".removesuffix(": ")
        cause = error
    problems = {worker: text for worker, text in enumerate(gather(problem)) if text is not None}
    if problems:
        happened, expected, advice = refusal
        raise CheckpointError(f"{happened} ({format_by_worker(problems)})", expected, advice) from cause
    return result  # type: ignore[return-value]


def not_loaded(folder: Path) -> tuple[str, str, str]:
    """The refusal of a checkpoint that a worker cannot read."""
    return (
        f"the checkpoint {folder} cannot be loaded",
        "a complete folder, as this run's save_state() or Trainer writes it; nothing was loaded, on any "
        "worker, and nothing in the folder was changed",
        "name another checkpoint, or copy the missing files from where it was written",
    )


class Saving:
    """One checkpoint that all workers write: :meth:`open`, :meth:`together` for each part, :meth:`commit`.

    Hosts that do not share the disk each get a folder of their own; the first worker of each is its keeper.
    Where one worker fails, all raise a CheckpointError that names it, and the former checkpoint is put back.

    Args:
        in_place: write at the target itself, with the former checkpoint put aside, for writers that know only
            that name. Otherwise the parts go to ``path``, which is renamed in the end.

    Attributes:
        path: where the parts are written.
        keeper: whether this worker looks after the folder of its disk.
        disks: how many there are, once it is open.
    """

    def __init__(self, target: Path, worker: int, gather: Gather, in_place: bool = False) -> None:
        self.target = target
        self._new = target.with_name(f".{target.name}.new")
        self._former = target.with_name(f".{target.name}.{'former' if in_place else 'old'}")
        self.path = target if in_place else self._new
        self.keeper, self.disks = worker == 0, 1
        self._worker, self._gather, self._in_place = worker, gather, in_place
        self._token = ""
        # What this save has done on its disk: put the former one aside, written at the target, completed it.
        self._moved = self._placed = self._complete = False

    def open(self) -> None:
        """Make an empty folder on every disk. Collective."""
        self._token = self._gather(uuid.uuid4().hex)[0]
        writers = find_writers(self.target.parent, self._worker, self._gather, self.target.name)
        self.keeper, self.disks = self._worker in writers, len(writers)
        self.together(lambda: self._make() if self.keeper else None)

    def _make(self) -> None:
        if self.target.exists() and not self.target.is_dir():
            raise OSError(f"{self.target} is a file, not a folder")
        self.recover()
        if self._in_place and (self.target / MANIFEST).is_file():
            self._put_aside()
        for path in {self._new, self.path}:
            shutil.rmtree(path, ignore_errors=True)
        self.path.mkdir(parents=True)
        self._placed = self._in_place
        (self.path / self._token).touch()

    def _put_aside(self) -> None:
        self.target.rename(self._former)
        self._moved = True

    def recover(self) -> None:
        """After a kill: put the former checkpoint back, or finish where the new one is complete.

        Hosts that share the disk may do so at the same time; each then finds a part of it done.
        """
        if self._former.exists():
            # A folder that was written aside is complete in its place, though it may have no manifest.
            if not (self.target / MANIFEST if self._in_place else self.target).exists():
                if self._in_place:
                    shutil.rmtree(self.target, ignore_errors=True)
                with suppress(FileNotFoundError):
                    self._former.rename(self.target)
            self._drop_former()

    def together(self, action: Callable[[], Any]) -> None:
        """Do something on every worker. Collective."""
        refusal = (
            f"the checkpoint {self.target} was not written",
            "every worker writes its replica; a checkpoint of the same name from before is left as it was",
            "make room on the disk or name another folder, and save again",
        )
        try:
            run_on_all_ranks(self._gather, action, refusal)
        except DecentralizedError as error:
            # Where a worker was lost, the others may have taken this one for complete.
            if self.keeper and (isinstance(error, CheckpointError) or not self._complete):
                with suppress(OSError):  # the next save to this name recovers
                    if self._placed:
                        self.target.rename(self._new)
                    if self._moved:
                        self._former.rename(self.target)
                    shutil.rmtree(self._new, ignore_errors=True)
            raise

    def commit(self, about: dict[str, Any]) -> None:
        """Write the manifest, put the folder in its place, and delete the former one. Collective.

        ``about`` is what the manifest says besides the files and the token of this save.
        """
        self.together(lambda: self._commit(about) if self.keeper else None)
        try:
            if self.keeper:
                self._drop_former()
        except OSError as error:
            logger.warning(
                "%s is complete, but the one before stays in %s: %s", self.target, self._former, error
            )
        self._gather(None)

    def _commit(self, about: dict[str, Any]) -> None:
        (self.path / self._token).unlink(missing_ok=True)
        files = {p.relative_to(self.path).as_posix(): p for p in sorted(self.path.rglob("*")) if p.is_file()}
        known = about.get(REPLICAS, {})
        content = {
            **about,
            "token": self._token,
            "files": {name: path.stat().st_size for name, path in files.items()},
            "crc32": {name: known.get(name) or checksum(path) for name, path in files.items()},
        }
        manifest = self.path / f".{MANIFEST}"
        manifest.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")
        for path in (*files.values(), manifest):
            _to_disk(path)
        manifest.rename(self.path / MANIFEST)
        if not self._in_place:
            if self.target.exists():
                self._put_aside()
            self.path.rename(self.target)
            self._placed = True
        self._complete = True
        _to_disk(self.target.parent)

    def _drop_former(self) -> None:
        """Carry over what others had put into the former folder, then delete that."""
        if not self._former.exists():
            return
        ours = {MANIFEST, *read_manifest(self._former).get("files", {})}
        paths: list[Path] = []
        with suppress(FileNotFoundError):  # another host may be doing the same
            paths = sorted(path for path in self._former.rglob("*") if path.is_file())
        if lacks_mean(self.target):  # older weights would pass for those of this step
            ours |= {path.name for path in paths if _WEIGHTS.fullmatch(path.name)}
        for path in paths:
            name = path.relative_to(self._former)
            there = self.target / name
            if name.as_posix() not in ours and not there.exists():
                there.parent.mkdir(parents=True, exist_ok=True)
                with suppress(FileNotFoundError):
                    path.rename(there)
        while self._former.exists():
            with suppress(FileNotFoundError):
                shutil.rmtree(self._former)


def _to_disk(path: Path) -> None:
    """See that a power cut after the rename cannot leave an empty file behind."""
    handle = os.open(path, os.O_RDONLY)
    try:
        with suppress(OSError):  # some network disks cannot
            os.fsync(handle)
    finally:
        os.close(handle)


def read_manifest(folder: Path) -> dict[str, Any]:
    """The manifest of a folder; empty where none can be read."""
    try:
        content = json.loads((folder / MANIFEST).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return content if isinstance(content, dict) else {}


def lacks_mean(folder: Path) -> bool:
    """Return whether a checkpoint holds only the workers' replicas, as after a signal under gossip."""
    return REPLICAS in read_manifest(folder)


def checksum(path: Path) -> int:
    """CRC-32 of a file, read piece by piece."""
    value = 0
    with path.open("rb") as file:
        while piece := file.read(1 << 20):
            value = zlib.crc32(piece, value)
    return value


def check(folder: Path, own: Collection[str], first: bool) -> None:
    """See that a folder has all that this worker needs: its ``own`` files, and the common ones.

    The ``first`` worker of each host looks at every byte of the common files, the others at their sizes.

    Raises:
        Unfit: a file is missing, or not as it was written.
    """
    manifest = read_manifest(folder)
    if not manifest:
        raise Unfit(f"{folder} holds no {MANIFEST}, which every complete checkpoint has")
    sums = manifest.get("crc32", {})  # folders from before there were any have none
    for name, size in manifest.get("files", {}).items():
        path, common = folder / name, not name.startswith("decentral_")
        if not path.is_file():
            if common or name in own:
                raise Unfit(f"{name} is missing")
        elif path.stat().st_size != size:
            raise Unfit(f"{name} has {path.stat().st_size} bytes, not {size}")
        elif name in sums and (name in own or (common and first)) and checksum(path) != sums[name]:
            raise Unfit(f"{name} is damaged: its bytes are not those that were written")


def has_manifest(folder: Path) -> bool:
    """Return whether a save to this folder was committed."""
    return (folder / MANIFEST).is_file()


def was_interrupted(folder: Path) -> bool:
    """Return whether a folder still holds the token with which :class:`Saving` opened it."""
    return any(folder.glob("[0-9a-f]" * 32))


def needs_manifest(folder: Path) -> bool:
    """Return whether :class:`Saving` wrote to this folder, rather than the stock Trainer alone."""
    return has_manifest(folder) or was_interrupted(folder) or any(folder.glob("decentral_worker_*.pt"))


def is_complete(folder: Path) -> bool:
    """Return whether the save of a checkpoint, ours or the stock Trainer's, ran to its end."""
    if needs_manifest(folder):
        return has_manifest(folder)
    try:  # the stock Trainer writes its state last, and not atomically
        json.loads((folder / "trainer_state.json").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return False
    return not (folder / JIT_MARKER).exists()
