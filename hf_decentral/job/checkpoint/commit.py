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
import shutil
import uuid
from collections import ChainMap
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from hf_decentral.errors import CheckpointError, DecentralizedError
from hf_decentral.job.checkpoint import user_files
from hf_decentral.job.checkpoint.disks import Gather, elect_one_writer_per_disk
from hf_decentral.job.checkpoint.file_sums import flush_and_checksum_files, list_files, sync_to_disk
from hf_decentral.job.checkpoint.folder import (
    JIT_MARKER,
    MANIFEST,
    REPLACED_SUFFIX,
    TOKEN_GLOB,
    TRAINER_STATE,
    WEIGHTS,
    is_checkpoint_complete,
    lacks_averaged_weights,
    parse_file_rank,
    parse_writing_rank,
    read_manifest,
    run_on_all_ranks,
    was_save_interrupted,
    was_written_by_hf_decentral,
)
from hf_decentral.migrations import MANIFEST_VERSION
from hf_decentral.utils.files import write_atomically

logger = logging.getLogger(__name__)


class CheckpointWriter:
    """Writes one checkpoint atomically.

    Call :meth:`elect_writers_and_create_folder`, :meth:`run_on_all_ranks`, then :meth:`commit`.

    If one rank fails, all raise a CheckpointError that names it, and the previous checkpoint is restored.

    Args:
        in_place: write directly to ``target`` and back up the previous checkpoint, for code that knows
            only that path. Otherwise the files go to a hidden folder, which the commit renames.
        is_stock: leave the folder to the stock Trainer, and add no manifest. It needs ``in_place``.

    Attributes:
        path: the folder to write to.
        is_writer: whether this rank creates and commits the folder on its disk.
        disks: the number of separate disks, known after :meth:`elect_writers_and_create_folder`.
        wait_for_disks: call it on all ranks between writing and a collective.
    """

    def __init__(
        self, target: Path, worker: int, gather: Gather, in_place: bool = False, is_stock: bool = False
    ) -> None:
        self.target = target
        self._is_stock = is_stock
        self._staging_folder = target.with_name(f".{target.name}.new")
        self._backup_folder = target.with_name(f".{target.name}.{'former' if in_place else 'old'}")
        self.path = target if in_place else self._staging_folder
        self.is_writer = worker == 0
        self.disks = 1
        self._rank = worker
        self._gather = gather
        self._in_place = in_place
        self._token = ""
        self.wait_for_disks: Callable[[], None] = lambda: None
        self._checksums: dict[str, int] | None = None
        # If the script has created the target folder, a stock save keeps it, as the stock Trainer would.
        self._uses_existing_folder = False
        # A rollback must know whether the previous checkpoint was backed up, whether the target folder is
        # this save's, and whether the commit has finished.
        self._has_backup = False
        self._owns_target = False
        self._is_committed = False

    def elect_writers_and_create_folder(self) -> None:
        """Start the save: pick one rank per disk, which creates the empty checkpoint folder. Collective."""
        self._token = self._gather(uuid.uuid4().hex)[0]
        folder = self.target.parent
        name = self.target.name
        writers = elect_one_writer_per_disk(folder, self._rank, self._gather, name, self._token)
        self.is_writer = self._rank in writers
        self.disks = len(writers)
        self._run_on_writers(self._create_folder_marked_unfinished)

    def _run_on_writers(self, action: Callable[[], None]) -> None:
        """Call ``action`` on each disk's writer; if it fails on any, all ranks raise. Collective."""
        self.run_on_all_ranks(action if self.is_writer else lambda: None)

    @contextmanager
    def wait_for_slow_disks_without_timeout(self, processes: int) -> Iterator[None]:
        """Return a context, for use once the folder exists, in which a writing rank causes no timeout."""
        # The import is local, since the launcher uses this module without loading torch.
        from hf_decentral.job.checkpoint.slow_disks import DiskBarrier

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

    def _create_folder_marked_unfinished(self) -> None:
        """Create the empty checkpoint folder, with a marker file that flags it as unfinished."""
        if self.target.exists() and not self.target.is_dir():
            raise OSError(f"{self.target} is a file, not a folder")
        self.recover_interrupted_save()
        shutil.rmtree(self._staging_folder, ignore_errors=True)

        has_state = any((self.target / name).exists() for name in (TRAINER_STATE, JIT_MARKER))
        is_checkpoint = has_state or was_written_by_hf_decentral(self.target)
        self._uses_existing_folder = self._is_stock and self.target.exists() and not is_checkpoint
        if self._uses_existing_folder:
            # The folder is left alone: a callback may have prepared it, and the script may still use it.
            return

        if self._in_place and self.target.exists() and not was_save_interrupted(self.target):
            # The empty staging folder marks the overwrite as unfinished, since the stock Trainer's
            # checkpoints have no manifest whose absence would show that.
            self._staging_folder.mkdir()
            self._back_up_previous_checkpoint()
        shutil.rmtree(self.path, ignore_errors=True)
        self._owns_target = self._in_place
        if self._has_backup or not self._is_stock:
            self.path.mkdir(parents=True)
        if not self._is_stock:
            (self.path / self._token).touch()

    def _back_up_previous_checkpoint(self) -> None:
        self.target.rename(self._backup_folder)
        self._has_backup = True

    def _is_new_checkpoint_complete(self) -> bool:
        if self._in_place:
            return is_checkpoint_complete(self.target) and not self._staging_folder.exists()
        # The staging folder is renamed to the target only once it is complete, so existing means complete.
        return self.target.exists()

    def get_id_of_save_in_target(self) -> str | bool:
        """Return the token of the save in ``target``; without one, whether that save is complete."""
        return self._is_new_checkpoint_complete() and read_manifest(self.target).get("token", True)

    def recover_interrupted_save(self) -> None:
        """Clean up after a killed save: restore the previous checkpoint, or delete it if it was replaced.

        Hosts that share the disk may do this concurrently, so each step tolerates being done already.
        """
        if self._backup_folder.exists():
            if not self._is_new_checkpoint_complete():
                if self._in_place:
                    shutil.rmtree(self.target, ignore_errors=True)
                    shutil.rmtree(self._staging_folder, ignore_errors=True)
                with suppress(FileNotFoundError):
                    self._backup_folder.rename(self.target)
            self._delete_previous_checkpoint()

    def discard_new_checkpoint(self) -> None:
        """Undo an overwrite: delete the new checkpoint, so that :meth:`recover_interrupted_save` restores the
        old one.

        It does nothing if there is no backup of an old one.
        """
        if self._backup_folder.exists():
            if self._in_place:
                # The staging folder marks the target as unfinished first, since a partly deleted checkpoint
                # could pass for a complete one.
                self._staging_folder.mkdir(exist_ok=True)
            shutil.rmtree(self.target, ignore_errors=True)

    def run_on_all_ranks(self, action: Callable[[], Any], gather: Gather | None = None) -> None:
        """Call ``action`` on every rank; if it fails on any, roll the save back and raise. Collective."""
        error_parts = (
            f"the checkpoint {self.target} was not written",
            "every worker writes its replica; an earlier checkpoint of that name is unchanged",
            "fix that cause, or name another folder, and save again",
        )
        try:
            run_on_all_ranks(gather or self.gather_after_writing, action, error_parts)
        except DecentralizedError as error:
            # A committed checkpoint stays if a peer was lost, since the other hosts may have kept theirs.
            if self.is_writer and (isinstance(error, CheckpointError) or not self._is_committed):
                # If the rollback fails, the next save to this folder finishes it.
                with suppress(OSError):
                    self.roll_back()
            raise

    def set_unfinished_marker(self, is_present: bool) -> None:
        """Add or remove the file that marks the save as unfinished. Only for a writer.

        A script that copies the folder must not copy that file.
        """
        if self._is_stock:
            return
        marker = self.path / self._token
        # A missing folder is no error, since the script may have moved the checkpoint.
        with suppress(FileNotFoundError):
            if is_present:
                marker.touch()
            else:
                marker.unlink()

    def omit_manifest_from_commit(self) -> None:
        """Have the commit add no manifest, since the script has moved the folder on some disk."""
        if self.is_writer:
            self.set_unfinished_marker(False)
        self._is_stock = True

    def has_files_besides_per_rank_files(self) -> bool:
        """Return whether the new folder holds more than the token and single ranks' files."""
        return any(p.name != self._token and parse_file_rank(p.name) is None for p in self.path.glob("*"))

    def roll_back(self) -> None:
        """Delete the new checkpoint, and restore the one that it was to replace. Only for a writer."""
        if self._owns_target and self.target.exists():
            self.target.rename(self._staging_folder)
        # A folder that the script created is kept. Without the Trainer's state file, it cannot pass for a
        # complete checkpoint.
        if self._uses_existing_folder:
            (self.target / TRAINER_STATE).unlink(missing_ok=True)
        if self._has_backup:
            self._backup_folder.rename(self.target)
        shutil.rmtree(self._staging_folder, ignore_errors=True)

    def commit(self, metadata: dict[str, Any]) -> None:
        """Finish the save: write the manifest, rename the folder, delete the one it replaces. Collective.

        The manifest is a JSON file with ``metadata``, the list of files and a random ID of this save.
        """
        if not self._is_stock:
            metadata = metadata | {"crc32": self.gather_checksums()}
        self._run_on_writers(partial(self._write_manifest_and_rename, metadata))
        try:
            if self.is_writer:
                self._delete_previous_checkpoint()
        except OSError as error:
            logger.warning(
                "%s is complete, but %s was not deleted: %s", self.target, self._backup_folder, error
            )
        self.gather_after_writing(None)

    def gather_checksums(self, last_action: Callable[[], Any] = lambda: None) -> dict[str, int]:
        """Have each rank flush its own files, and return their checksums. Only the first call communicates.

        Args:
            last_action: runs first, as in :meth:`run_on_all_ranks`, but without a further round trip.
        """
        checksums: dict[str, int] = {}

        def flush_own_files() -> None:
            last_action()
            listed = [] if self._is_stock else list_files(self.path)
            names = (name for name in listed if parse_writing_rank(name) == self._rank)
            checksums.update(flush_and_checksum_files(self.path, names))

        def gather_with_sums(problem: Any) -> list[Any]:
            problems, checksums_by_rank = zip(*self.gather_after_writing((problem, checksums)), strict=True)
            checksums.update(ChainMap(*checksums_by_rank))
            return list(problems)

        if self._checksums is None:
            self.run_on_all_ranks(flush_own_files, gather_with_sums)
            self._checksums = checksums
        return self._checksums

    def _write_manifest_and_rename(self, metadata: dict[str, Any]) -> None:
        """Write the manifest, flush all files to the disk, and give the folder its final name."""
        if not self._is_stock:
            (self.path / self._token).unlink(missing_ok=True)
            write_manifest(self.path, {"token": self._token} | metadata)
        if self._in_place:
            shutil.rmtree(self._staging_folder, ignore_errors=True)
        else:
            if self.target.exists():
                self._back_up_previous_checkpoint()
            self.path.rename(self.target)
            self._owns_target = True
        self._is_committed = True
        sync_to_disk(self.target.parent)

    def _delete_previous_checkpoint(self) -> None:
        """Delete the checkpoint that was overwritten, after moving the user's own files to the new one."""
        # If the old checkpoint was a symbolic link, the folder that it points to is the user's, and stays.
        if self._backup_folder.is_symlink():
            self._backup_folder.unlink(missing_ok=True)
        if not self._backup_folder.exists():
            return

        manifest = read_manifest(self._backup_folder, any_version=True)
        names = set(user_files.list_entries(self._backup_folder))
        outdated = {MANIFEST, JIT_MARKER, *manifest.get("files", {})}
        # If the new checkpoint has no averaged weights, the old one's weight files are not carried over,
        # since they would pass for the weights of this step.
        if lacks_averaged_weights(self.target):
            outdated |= set(filter(WEIGHTS.fullmatch, names))
        # A checkpoint of the stock Trainer has no manifest, so its files are recognized by name. They are
        # deleted only if the new save has the Trainer's state too, and so replaces them.
        was_stock = not manifest and {TRAINER_STATE, JIT_MARKER} & names
        if was_stock and (self.target / TRAINER_STATE).exists():
            outdated |= user_files.select_stock_files(names, self.target)
            outdated |= user_files.list_received_files(self._backup_folder)

        user_files.move_entries(names - outdated, self._backup_folder, self.target)
        while self._backup_folder.exists():
            with suppress(FileNotFoundError):
                shutil.rmtree(self._backup_folder)


def write_manifest(folder: Path, metadata: dict[str, Any]) -> None:
    """Flush a checkpoint's files to the disk, and write the manifest that marks it as complete."""
    names = list_files(folder)
    known_checksums = metadata.get("crc32", {})
    checksums = known_checksums | flush_and_checksum_files(
        folder, (name for name in names if name not in known_checksums)
    )
    content = {
        "version": MANIFEST_VERSION,
        **metadata,
        "files": {name: (folder / name).stat().st_size for name in names},
        "crc32": {name: checksums[name] for name in names},
    }
    with write_atomically(folder / MANIFEST) as temporary:
        temporary.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")
        sync_to_disk(temporary)


def move_staged_checkpoint_into_place(staged: Path, target: Path, is_addition: bool = False) -> None:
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
    # The target exists, so the files are moved one by one.
    except OSError:
        token = read_manifest(staged).get("token")
        earlier_manifest = read_manifest(target)
        if not is_addition and token and token == earlier_manifest.get("token"):
            # Another machine that shares this disk has already installed the same save.
            files = []
        elif not is_addition:
            # On all machines but the first, the stock Trainer saves only their workers' random states. A
            # target that is such a partial checkpoint keeps those files.
            is_stock_part = not (
                token or was_written_by_hf_decentral(target) or is_checkpoint_complete(target)
            )
            (target / JIT_MARKER).touch()
            (target / MANIFEST).unlink(missing_ok=True)
            for path in list(target.iterdir()):
                is_listed = path.name in earlier_manifest.get("files", ()) or path.match(TOKEN_GLOB)
                is_kept = is_stock_part and path.match("rng_state_*.pth")
                is_rank_file = parse_file_rank(path.name) is not None
                if is_listed or (is_rank_file and not is_kept) or WEIGHTS.fullmatch(path.name):
                    path.unlink(missing_ok=True)
        for path in files:
            destination = target / path.relative_to(staged)
            destination.parent.mkdir(parents=True, exist_ok=True)
            # The replaced file is kept, since it may be the only good copy.
            if is_addition and destination.exists() and path.name != MANIFEST:
                destination.replace(destination.with_name(destination.name + REPLACED_SUFFIX))
            path.replace(destination)
        (target / JIT_MARKER).unlink(missing_ok=True)
        shutil.rmtree(staged)
    sync_to_disk(target.parent)
