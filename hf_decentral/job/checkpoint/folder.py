"""The commit protocol: all ranks write one checkpoint, which ends up complete on every host or on none.

The lowest rank on each disk is its *writer*. Only small messages are gathered; no tensor is sent.

    phase             writer                                    every rank           then gathered
    open              -                                         look for markers     a token; who writes
                      create an empty folder with the token     -                    errors
    run_on_all_ranks  write the shared files                    write its own files  errors
    commit            -                                         fsync its own files  their checksums
                      fsync, write the manifest, rename         -                    errors
                      delete the previous checkpoint            -                    a barrier

The manifest ``decentral.json`` is written last, and marks a folder as complete. If any rank reports an error,
all raise, and the writers restore the previous checkpoint of that name. So a full disk or a killed process
loses only the new one.

A checkpoint in the stock Trainer's format has neither token nor manifest, since scripts edit, copy and rename
such folders. Its ``trainer_state.json`` marks it as complete.
"""

from __future__ import annotations

import json
import logging
import re
import shutil
import uuid
from collections import ChainMap
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

from hf_decentral.errors import CheckpointError, DecentralizedError, join_worker_messages
from hf_decentral.job.checkpoint import user_files
from hf_decentral.job.checkpoint.disks import Gather, elect_one_writer_per_disk
from hf_decentral.job.checkpoint.file_sums import compute_checksum as compute_checksum
from hf_decentral.job.checkpoint.file_sums import finish_files, list_files, sync_to_disk

MANIFEST = "decentral.json"
OWN_PREFIX = "decentral"  # of the files that this package adds
JIT_MARKER = "checkpoint-is-incomplete.txt"  # left by the stock Trainer's enable_jit_checkpoint
WORKER = "decentral_worker_{}.pt"
COMMON = "decentral_common{}.pt"  # what all nodes have alike, written by this rank of the first node
LAYOUT = "library"  # in the manifest of a sharded run: what an export needs to write that library's files
NODE_RANKS = "nodes"  # in the manifest of a run in which DDP has made each node one worker
REPLICAS = "replicas"  # in the manifest of a checkpoint without the mean: the CRC-32 of every worker's file
RESCUED = "rescued"  # in the manifest of a checkpoint that one worker saved after another was lost
SURVIVOR = "survivor"  # beside it under gossip: the worker whose replica that checkpoint holds
SHARDS = "shards"  # in the manifest of a rescued FSDP2 checkpoint: the files that make up one replica
LACKS = "lacks"  # in the manifest of a rescue: the files of scheduled saves that it could not write
SKIPPED = "skipped"  # in that of a rescue before any scheduled save: the script's methods that did not run
RECEIVED = "received"  # in the manifest: the files that came from another machine
REPLACED_SUFFIX = ".replaced"  # of a file that another disk's copy has replaced
NO_MODEL_NOTE = "NO_MODEL_HERE.txt"  # in a checkpoint without the mean
FROZEN_WEIGHTS = "frozen_weights.pt"  # beside it in a Trainer's: those that the workers' files omit
TRAINER_STATE = "trainer_state.json"
WEIGHTS = re.compile(r"(adapter_|pytorch_)?model.*\.(safetensors|bin)(\.index\.json)?")
# A resume does not load these, and they hold each machine's paths or its order of a set.
DESCRIPTIONS = re.compile(
    r"(.*/)?(((adapter|generation|tokenizer)_)?config\.json|tokenizer\.json|README\.md|training_args\.bin)"
)
_RANK_FILE = re.compile(r"(?:decentral_[a-z]+|rng_state)_([0-9]+)\.[a-z]+")
_SHARD_FILE = re.compile(r"(?:decentral_common|decentral_shard_|.*/__)([0-9]+)\w*\.(?:pt|distcp)")
_TOKEN_GLOB = "[0-9a-f]" * 32
T = TypeVar("T")
logger = logging.getLogger(__name__)


class UnusableCheckpointError(Exception):
    """One rank cannot load a checkpoint. Its text becomes part of the CheckpointError on all ranks."""


def make_run_mismatch_error(setting_name: str, saved: str, expected: str) -> UnusableCheckpointError:
    """Return the error for a checkpoint that comes from a different run."""
    return UnusableCheckpointError(
        f"it comes from another run: {setting_name} was {saved}, here it is {expected}"
    )


def run_on_all_ranks(gather: Gather, action: Callable[[], T], error_parts: tuple[str, str, str]) -> T:
    """Call ``action`` on every rank and return its result; if it fails on any, raise on all. Collective.

    Args:
        error_parts: what happened, what was expected and what to do. Each rank's problem is added to them.

    Raises:
        CheckpointError: on every rank.
    """
    problem, cause, result = None, None, None
    try:
        result = action()
    except Exception as error:  # report any failure, or the other ranks would wait forever
        text = " ".join(str(error).split())
        problem = (
            text
            if isinstance(error, UnusableCheckpointError)
            else f"{type(error).__name__}: {text}".removesuffix(": ")
        )
        cause = error
    problems = {worker: text for worker, text in enumerate(gather(problem)) if text is not None}
    if problems:
        happened, expected, advice = error_parts
        raise CheckpointError(f"{happened} ({join_worker_messages(problems)})", expected, advice) from cause
    return result  # type: ignore[return-value]


def describe_unreadable_checkpoint(folder: Path) -> tuple[str, str, str]:
    """Return the error text for an unreadable checkpoint: the problem, what was expected, and the fix."""
    return (
        f"the checkpoint {folder} cannot be loaded",
        "expected a complete folder from this run's save_state() or Trainer; nothing was loaded, on any "
        "worker, and nothing in the folder was changed",
        "name another checkpoint, or copy the missing files from where it was written",
    )


class CheckpointWriter:
    """Writes one checkpoint atomically: call :meth:`begin_save`, :meth:`run_on_all_ranks`, then
    :meth:`commit`.

    If one rank fails, all raise a CheckpointError that names it, and the previous checkpoint is restored.

    Args:
        in_place: write directly to ``target`` and back up the previous checkpoint, for code that knows
            only that path. Otherwise the files go to a hidden folder, which the commit renames.
        is_stock: leave the folder to the stock Trainer, and add no manifest. It needs ``in_place``.

    Attributes:
        path: the folder to write to.
        is_writer: whether this rank creates and commits the folder on its disk.
        disks: the number of separate disks, known after :meth:`begin_save`.
        wait_for_disks: call it on all ranks between writing and a collective.
    """

    def __init__(
        self, target: Path, worker: int, gather: Gather, in_place: bool = False, is_stock: bool = False
    ) -> None:
        self.target, self._is_stock = target, is_stock
        self._new = target.with_name(f".{target.name}.new")
        self._previous = target.with_name(f".{target.name}.{'former' if in_place else 'old'}")
        self.path = target if in_place else self._new
        self.is_writer, self.disks = worker == 0, 1
        self._worker, self._gather, self._in_place = worker, gather, in_place
        self._token = ""
        self.wait_for_disks: Callable[[], None] = lambda: None
        self._checksums: dict[str, int] | None = None
        self._is_kept = False  # whether the save goes into a folder that a script has made
        # For the rollback: the previous checkpoint was backed up; the target is ours; it is complete.
        self._moved = self._placed = self._complete = False

    def begin_save(self) -> None:
        """Start the save: pick one rank per disk, which creates the empty checkpoint folder. Collective."""
        self._token = self._gather(uuid.uuid4().hex)[0]
        folder, name = self.target.parent, self.target.name
        writers = elect_one_writer_per_disk(folder, self._worker, self._gather, name, self._token)
        self.is_writer, self.disks = self._worker in writers, len(writers)
        self.run_on_all_ranks(lambda: self._create_folder() if self.is_writer else None)

    @contextmanager
    def allow_slow_disks(self, processes: int) -> Iterator[None]:
        """Return a context, for after :meth:`begin_save`, in which a rank that writes causes no timeout."""
        from hf_decentral.job.checkpoint.slow_disks import DiskBarrier  # the launcher does not load torch

        if processes == 1:
            yield
            return
        with closing(DiskBarrier(self._token)) as barrier:
            self.wait_for_disks = barrier.wait
            yield

    def gather_after_writing(self, value: Any) -> list[Any]:
        """Return a value of each rank, once all have finished their work on the disk. Collective."""
        self.wait_for_disks()
        return self._gather(value)

    def _create_folder(self) -> None:
        """Create the empty checkpoint folder, with a marker file that flags it as unfinished."""
        if self.target.exists() and not self.target.is_dir():
            raise OSError(f"{self.target} is a file, not a folder")
        self.recover_interrupted_save()
        shutil.rmtree(self._new, ignore_errors=True)
        has_state = any((self.target / name).exists() for name in (TRAINER_STATE, JIT_MARKER))
        is_checkpoint = has_state or was_written_by_hf_decentral(self.target)
        self._is_kept = self._is_stock and self.target.exists() and not is_checkpoint
        if self._is_kept:
            return  # a callback may have prepared the folder, and the script may still use it
        if self._in_place and self.target.exists() and not was_save_interrupted(self.target):
            self._new.mkdir()  # marks the replacement as unfinished, which a stock folder may not show
            self._back_up_previous_checkpoint()
        shutil.rmtree(self.path, ignore_errors=True)
        self._placed = self._in_place
        if self._moved or not self._is_stock:
            self.path.mkdir(parents=True)
        if not self._is_stock:
            (self.path / self._token).touch()

    def _back_up_previous_checkpoint(self) -> None:
        self.target.rename(self._previous)
        self._moved = True

    def _is_replaced(self) -> bool:
        if self._in_place:
            return is_checkpoint_complete(self.target) and not self._new.exists()
        return self.target.exists()  # a renamed folder is complete once it exists

    def identify_replacement(self) -> str | bool:
        """Return the token of the save in ``target``; without one, whether that save is complete."""
        return self._is_replaced() and read_manifest(self.target).get("token", True)

    def recover_interrupted_save(self) -> None:
        """Clean up after a killed save: restore the previous checkpoint, or delete it if it was replaced.

        Hosts that share the disk may do this concurrently, so each step tolerates being done already.
        """
        if self._previous.exists():
            if not self._is_replaced():
                if self._in_place:
                    shutil.rmtree(self.target, ignore_errors=True)
                    shutil.rmtree(self._new, ignore_errors=True)
                with suppress(FileNotFoundError):
                    self._previous.rename(self.target)
            self._delete_previous_checkpoint()

    def discard_new_checkpoint(self) -> None:
        """Undo an overwrite: delete the new checkpoint, so that :meth:`recover_interrupted_save` restores the
        old one.

        It does nothing if there is no backup of an old one.
        """
        if self._previous.exists():
            if self._in_place:
                self._new.mkdir(exist_ok=True)  # first, since a part of the new one could pass for complete
            shutil.rmtree(self.target, ignore_errors=True)

    def run_on_all_ranks(self, action: Callable[[], Any], gather: Gather | None = None) -> None:
        """Call ``action`` on every rank; if it fails on any, roll the save back and raise. Collective."""
        error_parts = (
            f"the checkpoint {self.target} was not written",
            "every worker writes its replica; an earlier checkpoint of that name is unchanged",
            "make room on the disk or name another folder, and save again",
        )
        try:
            run_on_all_ranks(gather or self.gather_after_writing, action, error_parts)
        except DecentralizedError as error:
            # If a peer was lost after our commit, other hosts may have kept theirs: keep ours too.
            if self.is_writer and (isinstance(error, CheckpointError) or not self._complete):
                with suppress(OSError):  # the next save to this name recovers
                    self.roll_back()
            raise

    def set_marker(self, is_present: bool) -> None:
        """Add or remove the token, which a script must not copy along with the folder. Only for a writer."""
        with suppress(FileNotFoundError):  # the script has moved the folder
            if not self._is_stock:
                (self.path / self._token).touch() if is_present else (self.path / self._token).unlink()

    def leave_as_stock(self) -> None:
        """Have the commit add no manifest, since the script has moved the folder on some disk."""
        if self.is_writer:
            self.set_marker(False)
        self._is_stock = True

    def has_shared_files(self) -> bool:
        """Return whether the new folder holds more than the token and single ranks' files."""
        return any(p.name != self._token and parse_file_rank(p.name) is None for p in self.path.glob("*"))

    def roll_back(self) -> None:
        """Delete the new checkpoint, and restore the one that it was to replace. Only for a writer."""
        if self._placed and self.target.exists():
            self.target.rename(self._new)
        if self._is_kept:  # it must not count as complete
            (self.target / TRAINER_STATE).unlink(missing_ok=True)
        if self._moved:
            self._previous.rename(self.target)
        shutil.rmtree(self._new, ignore_errors=True)

    def commit(self, metadata: dict[str, Any]) -> None:
        """Finish the save: write the manifest, rename the folder, delete the one it replaces. Collective.

        The manifest is a JSON file with ``metadata``, the list of files and a random ID of this save.
        """
        if not self._is_stock:
            metadata = metadata | {"crc32": self.gather_checksums()}
        self.run_on_all_ranks(lambda: self._write_manifest_and_rename(metadata) if self.is_writer else None)
        try:
            if self.is_writer:
                self._delete_previous_checkpoint()
        except OSError as error:
            logger.warning("%s is complete, but %s was not deleted: %s", self.target, self._previous, error)
        self.gather_after_writing(None)

    def gather_checksums(self, last_action: Callable[[], Any] = lambda: None) -> dict[str, int]:
        """Have each rank flush its own files, and return their checksums. Only the first call communicates.

        Args:
            last_action: runs first, as in :meth:`run_on_all_ranks`, but without a further round trip.
        """
        sums: dict[str, int] = {}

        def finish() -> None:
            last_action()
            listed = [] if self._is_stock else list_files(self.path)
            names = (name for name in listed if _parse_writing_rank(name) == self._worker)
            sums.update(finish_files(self.path, names))

        def gather_with_sums(problem: Any) -> list[Any]:
            problems, all_sums = zip(*self.gather_after_writing((problem, sums)), strict=True)
            sums.update(ChainMap(*all_sums))
            return list(problems)

        if self._checksums is None:
            self.run_on_all_ranks(finish, gather_with_sums)
            self._checksums = sums
        return self._checksums

    def _write_manifest_and_rename(self, metadata: dict[str, Any]) -> None:
        """Write the manifest, flush all files to the disk, and give the folder its final name."""
        if not self._is_stock:
            (self.path / self._token).unlink(missing_ok=True)
            write_manifest(self.path, {"token": self._token} | metadata)
        if self._in_place:
            shutil.rmtree(self._new, ignore_errors=True)
        else:
            if self.target.exists():
                self._back_up_previous_checkpoint()
            self.path.rename(self.target)
            self._placed = True
        self._complete = True
        sync_to_disk(self.target.parent)

    def _delete_previous_checkpoint(self) -> None:
        """Delete the checkpoint that was overwritten, after moving the user's own files to the new one."""
        if self._previous.is_symlink():  # its files are kept elsewhere
            self._previous.unlink(missing_ok=True)
        if not self._previous.exists():
            return
        manifest, names = read_manifest(self._previous), set(user_files.list_entries(self._previous))
        ours = {MANIFEST, JIT_MARKER, *manifest.get("files", {})}
        if lacks_averaged_weights(self.target):  # older weights would pass for those of this step
            ours |= set(filter(WEIGHTS.fullmatch, names))
        # A folder that a script has made has no stock state, and a subclass's partial save outdates none.
        was_stock = not manifest and {TRAINER_STATE, JIT_MARKER} & names
        if was_stock and (self.target / TRAINER_STATE).exists():
            ours |= user_files.select_stock_files(names, self.target)
            ours |= user_files.list_received_files(self._previous)
        user_files.move_entries(names - ours, self._previous, self.target)
        while self._previous.exists():
            with suppress(FileNotFoundError):
                shutil.rmtree(self._previous)


def write_manifest(folder: Path, metadata: dict[str, Any]) -> None:
    """Flush a checkpoint's files to the disk, and write the manifest that marks it as complete."""
    names, known = list_files(folder), metadata.get("crc32", {})
    sums = known | finish_files(folder, (name for name in names if name not in known))
    content = {
        **metadata,
        "files": {name: (folder / name).stat().st_size for name in names},
        "crc32": {name: sums[name] for name in names},
    }
    manifest = folder / f".{MANIFEST}"
    manifest.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")
    sync_to_disk(manifest)
    manifest.rename(folder / MANIFEST)


def install_checkpoint(staged: Path, target: Path, is_addition: bool = False) -> None:
    """Move the checkpoint ``staged`` to ``target``, which does not count as complete meanwhile.

    An earlier or unfinished save there is replaced, and the user's own files are kept.

    Args:
        is_addition: ``staged`` holds further files of the save that is in ``target``.
    """
    files = sorted((p for p in staged.rglob("*") if p.is_file()), key=lambda p: p.name == MANIFEST)
    for path in files:
        sync_to_disk(path)
    try:
        staged.rename(target)
    except OSError:  # it exists
        token, earlier = read_manifest(staged).get("token"), read_manifest(target)
        if not is_addition and token and token == earlier.get("token"):
            files = []  # another machine on this disk was first
        elif not is_addition:
            # On all machines but the first, the stock Trainer saves only their workers' random states.
            is_stock_part = not (
                token or was_written_by_hf_decentral(target) or is_checkpoint_complete(target)
            )
            (target / JIT_MARKER).touch()
            (target / MANIFEST).unlink(missing_ok=True)
            for path in list(target.iterdir()):
                is_listed = path.name in earlier.get("files", ()) or path.match(_TOKEN_GLOB)
                is_kept = is_stock_part and path.match("rng_state_*.pth")
                is_rank_file = parse_file_rank(path.name) is not None
                if is_listed or (is_rank_file and not is_kept) or WEIGHTS.fullmatch(path.name):
                    path.unlink(missing_ok=True)
        for path in files:
            there = target / path.relative_to(staged)
            there.parent.mkdir(parents=True, exist_ok=True)
            if is_addition and there.exists() and path.name != MANIFEST:  # it may be the only good copy
                there.replace(there.with_name(there.name + REPLACED_SUFFIX))
            path.replace(there)
        (target / JIT_MARKER).unlink(missing_ok=True)
        shutil.rmtree(staged)
    sync_to_disk(target.parent)


def parse_file_rank(name: str) -> int | None:
    """Return the rank whose own state a checkpoint's file holds, or None for a file that all share."""
    match = _RANK_FILE.fullmatch(name)
    return int(match[1]) if match else None


def _parse_writing_rank(name: str) -> int | None:
    match = _SHARD_FILE.fullmatch(name)
    return int(match[1]) if match else parse_file_rank(name)


def read_manifest(folder: Path) -> dict[str, Any]:
    """Return the manifest of a checkpoint, or an empty dict if it is missing or unreadable."""
    try:
        content = json.loads((folder / MANIFEST).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return content if isinstance(content, dict) else {}


def list_ranks_by_worker(manifest: dict[str, Any]) -> list[list[int]]:
    """Return the ranks of each saved worker: one process, those of a sharded model, or a DDP node's."""
    workers, processes = get_saved_world_size(manifest)
    size = processes // max(1, workers)
    return manifest.get(NODE_RANKS) or [list(range(k * size, (k + 1) * size)) for k in range(workers)]


def get_saved_world_size(manifest: dict[str, Any]) -> tuple[int, int]:
    """Return the numbers of workers and of processes that saved a checkpoint."""
    workers = manifest.get("workers", 0)
    return workers, manifest.get("processes", workers)


def lacks_averaged_weights(folder: Path) -> bool:
    """Return whether a checkpoint holds each worker's own weights, but not their average.

    A gossip run saves such a checkpoint when a stop signal leaves no time to average.
    """
    return REPLICAS in read_manifest(folder)


def has_rescued_shards(folder: Path) -> bool:
    """Return whether the processes of one FSDP2 replica saved this checkpoint after a loss."""
    return SHARDS in read_manifest(folder)


def verify_file_checksums(
    folder: Path, rank_files: Collection[str], is_local_main: bool, changed: Collection[str] = ()
) -> None:
    """Check the size and CRC-32 of the checkpoint files that this rank needs.

    Args:
        rank_files: the names of this rank's own files. Files that all ranks share are checked too.
        is_local_main: True on the first rank of each host. The others check only the shared files' sizes.
        changed: files that were edited or deleted on purpose.

    Raises:
        UnusableCheckpointError: a file is missing or damaged.
    """
    manifest = read_manifest(folder)
    if not manifest:
        raise UnusableCheckpointError(f"{folder} holds no {MANIFEST}, which every complete checkpoint has")
    sums = manifest.get("crc32", {})  # older checkpoints have no checksums
    for name, size in manifest.get("files", {}).items():
        path, common = folder / name, not name.startswith("decentral_") or bool(_SHARD_FILE.fullmatch(name))
        if name in changed:
            continue
        if not path.is_file():
            if common or name in rank_files:
                raise UnusableCheckpointError(f"{name} is missing")
        elif path.stat().st_size != size:
            raise UnusableCheckpointError(f"{name} has {path.stat().st_size} bytes, not {size}")
        elif (
            name in sums
            and (name in rank_files or (common and is_local_main))
            and compute_checksum(path) != sums[name]
        ):
            raise UnusableCheckpointError(f"{name} is damaged: its checksum differs from the manifest's")


def has_manifest(folder: Path) -> bool:
    """Return whether a checkpoint folder has the manifest file, which a save writes last."""
    return (folder / MANIFEST).is_file()


def was_save_interrupted(folder: Path) -> bool:
    """Return whether a save to this folder began but never finished, leaving its marker file behind."""
    with suppress(FileNotFoundError):  # the save has just ended
        return any(not path.stat().st_size for path in folder.glob(_TOKEN_GLOB))  # a user's file has content
    return False


def was_written_by_hf_decentral(folder: Path) -> bool:
    """Return whether hf_decentral, rather than the stock Trainer alone, wrote to this checkpoint.

    Such a checkpoint is complete only if it has a manifest, the file that a save writes last.
    """
    return has_manifest(folder) or was_save_interrupted(folder) or any(folder.glob("decentral_worker_*.pt"))


def is_checkpoint_complete(folder: Path) -> bool:
    """Return whether a checkpoint, ours or the stock Trainer's, was saved completely."""
    if was_written_by_hf_decentral(folder):
        return has_manifest(folder)
    try:  # the stock Trainer writes its state last, and not atomically
        json.loads((folder / TRAINER_STATE).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return False
    return not (folder / JIT_MARKER).exists()
