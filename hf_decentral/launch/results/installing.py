"""Move verified files to their places, and keep whatever stood there."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Collection
from pathlib import Path

from hf_decentral.checkpoint.folder import is_checkpoint_complete
from hf_decentral.launch.output import print_message
from hf_decentral.launch.record import LaunchRecord
from hf_decentral.launch.results.listing import FarFile
from hf_decentral.launch.results.placement import Placement, Transfer, nest

INCOMING = ".hf-decentral-incoming"


class FileInstaller:
    """Places the files of one run. It deletes only what it has placed itself.

    Attributes:
        checkpoints: the place here of each of the first machine's checkpoints, the latest last.
    """

    def __init__(self, record: LaunchRecord) -> None:
        self._record = record
        self._fetched: dict[Path, FarFile] = {}
        self.checkpoints: dict[str, Path] = {}

    def install(self, transfer: Transfer, incoming: Path, placement: Placement) -> Transfer:
        """Move a transfer's files to their place, and return it with the place that it got."""
        if not transfer.is_checkpoint:
            self._install_file(transfer.files[0], incoming, transfer.destination)
            return transfer
        checkpoint, destination = Path(transfer.files[0].checkpoint), transfer.destination
        destination.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=f"{INCOMING}-", dir=destination.parent) as scratch:
            staged, names = Path(scratch, checkpoint.name), {}
            for file in transfer.files:
                if destination == checkpoint and not placement.outputs.find_place(file.path):
                    self._install_file(file, incoming, placement.locate_aside(file.path))
                else:
                    names[name := file.path.relative_to(checkpoint)] = file
                    _move_file(file, incoming, staged / name)
            if not (is_complete := is_checkpoint_complete(staged)):
                destination = placement.locate_aside(checkpoint)
            self._clear(destination)
            shutil.move(staged, destination)
        self._fetched |= {destination / name: file for name, file in names.items()}
        if placement.is_first and is_complete:
            self.checkpoints.pop(str(checkpoint), None)
            self.checkpoints[str(checkpoint)] = destination
            self._record.note_checkpoint(destination)
        return transfer._replace(destination=destination)

    def _install_file(self, file: FarFile, incoming: Path, destination: Path) -> None:
        self._clear(destination)
        _move_file(file, incoming, destination)
        self._fetched[destination] = file

    def _clear(self, path: Path) -> None:
        """Make room for a file or checkpoint. What stands there is kept, unless this run has outdated it."""
        if self._is_as_fetched(path):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        elif os.path.lexists(path):
            self._record.create()
            kept = nest(replaced := self._record.folder / "replaced", path)
            while os.path.lexists(kept):
                kept = kept.with_name(f"{kept.name}~")
            if not replaced.exists():
                print_message(f"Earlier files of the same names move to {replaced}.")
            kept.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, kept)
        path.parent.mkdir(parents=True, exist_ok=True)

    def _is_as_fetched(self, path: Path) -> bool:
        files = [own for own in (path, *path.rglob("*")) if os.path.lexists(own) and not own.is_dir()]
        return bool(files) and all(
            own in self._fetched and self._fetched[own].has_copy_at(own) for own in files
        )

    def delete_rotated_checkpoints(self, present: Collection[str]) -> None:
        """Delete the checkpoints that are no longer present there, unless they were changed here."""
        for name in list(self.checkpoints)[:-1]:
            if name not in present and self._is_as_fetched(folder := self.checkpoints.pop(name)):
                shutil.rmtree(folder, ignore_errors=True)


def _move_file(file: FarFile, incoming: Path, destination: Path) -> None:
    destination.parent.mkdir(parents=True, exist_ok=True)
    # In two steps, so that a copy to another disk never stands there half written.
    part = destination.with_name(f"{INCOMING}.part")
    shutil.move(incoming / file.name, part)
    os.utime(part, ns=(file.time, file.time))
    part.rename(destination)
