"""Move verified files to their places, keep whatever stood there, and apply the limit on checkpoints."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from hf_decentral.job.checkpoint.folder import is_checkpoint_complete
from hf_decentral.job.checkpoint.position import read_state_entry
from hf_decentral.launch.output import print_message
from hf_decentral.launch.remote.agent.files import hash_files, read_stamp
from hf_decentral.launch.remote.agent.results import CHECKPOINT_NAME, Output, RemoteFile
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.sync.download.outputs import EVENTS_NAME
from hf_decentral.launch.sync.download.placement import Placement, Transfer, nest
from hf_decentral.launch.sync.upload.inputs import list_checkpoints, read_time_of_save

INCOMING = ".hf-decentral-incoming"


class FileInstaller:
    """Places a run's files inside a ``with`` block. It deletes no file but that run's earlier downloads."""

    def __init__(self, folder: LaunchFolder, placement: Placement) -> None:
        self._folder = folder
        self._placement = placement
        self._earlier = folder.read_stamps("downloaded")
        self._new: dict[str, list[int]] = {}

    def __enter__(self) -> FileInstaller:
        return self

    def __exit__(self, *error: object) -> None:
        if self._new:
            self._folder.write("downloaded", self._earlier | self._new)

    def install(self, transfer: Transfer, incoming: Path) -> Transfer:
        """Move a transfer's files to their place, and return it with the place that it got."""
        placement = self._placement
        destination = transfer.destination
        if not transfer.is_checkpoint:
            self._install_file(transfer.files[0], incoming, destination)
            return transfer
        checkpoint = Path(transfer.files[0].checkpoint)
        destination.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=f"{INCOMING}-", dir=destination.parent) as scratch:
            staged = Path(scratch, checkpoint.name)
            staged.mkdir()
            for file in transfer.files:
                if destination == checkpoint and not placement.outputs.may_write(file.path):
                    self._install_file(file, incoming, placement.locate_aside(file.path))
                else:
                    _move_file(file, incoming, staged / file.path.relative_to(checkpoint))
            if not (is_complete := is_checkpoint_complete(staged)):
                destination = placement.locate_aside(checkpoint)
            elif is_unchanged(destination, self._earlier):  # the run has saved under this name again
                shutil.rmtree(destination)
            self._clear(destination)
            shutil.move(staged, destination)
        self._new |= {str(path): read_stamp(path) for path in _list_files(destination)}
        if placement.is_first and is_complete:
            self._folder.note_checkpoint(destination)
        return transfer._replace(destination=destination)

    def _install_file(self, file: RemoteFile, incoming: Path, destination: Path) -> None:
        if not (EVENTS_NAME.fullmatch(destination.name) and _append_rest(file, incoming, destination)):
            self._clear(destination)
            _move_file(file, incoming, destination)
        self._new[str(destination)] = read_stamp(destination)

    def _clear(self, path: Path) -> None:
        """Make room for a file or checkpoint, and keep what stands there."""
        if os.path.lexists(path):
            self._folder.create()
            kept = nest(replaced := self._folder.path / "replaced", path)
            while os.path.lexists(kept):
                kept = kept.with_name(f"{kept.name}~")
            if not replaced.exists():
                print_message(f"Earlier files of the same names move to {replaced}.")
            kept.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, kept)
        path.parent.mkdir(parents=True, exist_ok=True)


def delete_rotated_checkpoints(
    machine: RemoteMachine, outputs: Sequence[Output], placement: Placement, stamps: Mapping[str, list[int]]
) -> None:
    """Apply each output folder's limit. Call it only when all later checkpoints are here whole.

    A checkpoint may also vanish from a remote machine because its user frees the disk. So its absence alone
    deletes nothing: the script must have declared a limit, and the local folder must exceed that.

    Args:
        stamps: the files that this run has downloaded, or resumed from. No others are deleted.
    """
    for output in outputs:
        if not output.keep:
            continue
        for folder in (Path(output.path), placement.locate_aside(Path(output.path))):
            named = (path for path in list_checkpoints(str(folder)) if CHECKPOINT_NAME.fullmatch(path.name))
            of_run = sorted((path for path in named if is_unchanged(path, stamps)), key=read_time_of_save)
            surplus = len(of_run) - max(1, output.keep)
            if surplus <= 0:
                continue
            best = Path(str(read_state_entry(of_run[-1], "best_model_checkpoint"))).name
            older = {
                str(output.path / path.relative_to(folder)): path for path in of_run[:-1] if path.name != best
            }
            absent = machine.list_absent(list(older))
            for path in [path for name, path in older.items() if name in absent][:surplus]:
                shutil.rmtree(path, ignore_errors=True)


def is_unchanged(folder: Path, stamps: Mapping[str, list[int]]) -> bool:
    """Return whether a folder holds files, and only such as have these stamps."""
    files = _list_files(folder)
    return bool(files) and all(stamps.get(str(path)) == read_stamp(path) for path in files)


def _list_files(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if not path.is_dir()]


def _append_rest(file: RemoteFile, incoming: Path, destination: Path) -> bool:
    """Extend a file that is the beginning of the new one, since TensorBoard keeps it open."""
    if not destination.is_file():
        return False
    old = str(destination)
    new = str(incoming / file.name)
    size = destination.stat().st_size
    checksums = hash_files(os.curdir, [old, new], {new: size})
    if checksums.get(old) != checksums.get(new):
        return False
    with open(new, "rb") as source, open(old, "ab") as target:
        source.seek(size)
        shutil.copyfileobj(source, target)
    os.utime(old, ns=(file.time, file.time))
    return True


def _move_file(file: RemoteFile, incoming: Path, destination: Path) -> None:
    destination.parent.mkdir(parents=True, exist_ok=True)
    # In two steps, so that a copy to another disk never stands there half written.
    part = destination.with_name(f"{INCOMING}.part")
    shutil.move(incoming / file.name, part)
    os.utime(part, ns=(file.time, file.time))
    part.rename(destination)
