"""Decide which of another machine's files are fetched, and where to. Its names are not trusted."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hf_decentral.job.checkpoint.folder import (
    WORKER,
    has_shared_model,
    is_checkpoint_complete,
    parse_file_rank,
    read_manifest,
)
from hf_decentral.job.checkpoint.missing import is_local_file
from hf_decentral.launch.remote.agent.files import read_stamp
from hf_decentral.launch.remote.agent.protocol import RECORDS
from hf_decentral.launch.remote.agent.results import Listing, RemoteFile, identify_save
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.launch.sync.download.duplicates import find_model_copies
from hf_decentral.launch.sync.download.outputs import EVENTS_NAME, OutputFolders
from hf_decentral.launch.sync.upload.inputs import list_checkpoints

# A resume on other machines does without a worker's random state and quantization residuals. If the first
# machine's copy lacks the optimizer's files, the script has deleted them.
_DISPENSABLE = re.compile(r"rng_state_\d+\.pth|(decentral_owed_\d+|optimizer|scheduler|scaler)\.pt")
_ARGUMENTS = "training_args.bin"


class Transfer(NamedTuple):
    """One file, or the files of a checkpoint that must appear together at ``destination``."""

    files: list[RemoteFile]
    destination: Path
    is_checkpoint: bool = False

    @property
    def size(self) -> int:
        """The bytes of its files."""
        return sum(file.size for file in self.files)

    @property
    def unit(self) -> Path:
        """What must arrive whole. Half of a folder's files could make a model that nobody has trained."""
        file = self.files[0]
        is_alone = file.checkpoint or not file.path.parent.name or EVENTS_NAME.fullmatch(file.path.name)
        return file.path if is_alone else file.path.parent

    @property
    def displaces(self) -> bool:
        """Whether it takes the place of a local file, other than as a checkpoint or by growing."""
        file = self.files[0]
        is_loose = not (file.checkpoint or EVENTS_NAME.fullmatch(file.path.name))
        return is_loose and self.destination == file.path and os.path.lexists(file.path)


@dataclass(frozen=True)
class Placement:
    """The places here for one machine's files.

    Attributes:
        side: the folder for files that belong to no output folder, or whose place is taken.
        is_first: whether that machine ran the first worker. Its files then take an earlier run's place.
        is_whole: whether the output folders are wanted whole: at any size, and with the workers' states
            that a resume does without.
        began: the local time of the run's start; None if the user has named the files.
        is_running: whether the run continues.
        has_failed: whether it has crashed or was killed, so that a file may be half written.
    """

    outputs: OutputFolders
    side: Path
    is_first: bool = False
    is_whole: bool = False
    began: float | None = None
    is_running: bool = False
    has_failed: bool = False

    def locate(self, path: Path) -> Path:
        """Return where a path of the other machine is kept here."""
        # Another worker's new folder is usually its copy of one that has the time in its name.
        has_place = self.is_first or self.outputs.contains_locally(path) or path.parent.is_dir()
        return path if has_place and self.outputs.may_write(path) else self.locate_aside(path)

    def locate_aside(self, path: Path) -> Path:
        """Return a path's place in the side folder."""
        return nest(self.side, path)

    def list_transfers(self, listing: Listing) -> list[Transfer]:
        """Return what is not here yet, judging by sizes and times."""
        return list(self._iterate_transfers(listing))

    def protect_earlier_files(self, transfers: list[Transfer]) -> list[Transfer]:
        """Send a failed run's files aside where they would displace others, with the rest of their folder."""
        if not self.has_failed:
            return transfers
        taken = {transfer.unit for transfer in transfers if transfer.displaces}
        moved = (
            t._replace(destination=self.locate_aside(t.files[0].path)) if t.unit in taken else t
            for t in transfers
        )
        return [t for t in moved if t.is_checkpoint or not t.files[0].has_copy_at(t.destination)]

    def must_wait(self, transfer: Transfer) -> bool:
        """Return whether to leave a checkpoint until the first machine's copy, the fuller one, is here."""
        return self.is_running and transfer.is_checkpoint and not self.is_first

    def _iterate_transfers(self, listing: Listing) -> Iterator[Transfer]:
        by_checkpoint: defaultdict[str, list[RemoteFile]] = defaultdict(list)
        for file in listing.files:
            by_checkpoint[file.checkpoint].append(file)
        single = by_checkpoint.pop("", [])
        copies = set() if self.is_first else find_model_copies(single, self._is_of_run)
        yield from self._list_single_files([file for file in single if file not in copies])
        for name, files in by_checkpoint.items():
            here = self.locate(Path(name))
            save = listing.saves[name]
            if self.is_first and identify_save(here) == save:
                yield from self._list_single_files(files)
            elif self.is_first:
                yield Transfer(files, here, True)
            elif copy := self._find_copy(Path(name), save):
                yield from self._list_further_parts(files, copy, identify_save(copy) == save)
            else:
                yield Transfer(files, self.locate_aside(Path(name)) if os.path.lexists(here) else here, True)

    def _list_single_files(self, files: Sequence[RemoteFile]) -> Iterator[Transfer]:
        for file in files:
            if file.path.name == _ARGUMENTS and file.usual_path != file.path and file.usual_path.exists():
                continue  # a slot's copy differs only in its folder and rank
            destination = self.locate(file.path)
            may_displace = self.is_first or (self.began and EVENTS_NAME.fullmatch(file.path.name))
            if destination.is_dir() or (os.path.lexists(destination) and not may_displace):
                destination = self.locate_aside(file.path)
            if not (file.has_copy_at(file.path) or file.has_copy_at(destination)):
                yield Transfer([file], destination)

    def _find_copy(self, checkpoint: Path, save: str) -> Path | None:
        """Return the copy here of a save, or else of that step of this run, which each machine may save."""
        # Under --elastic, or with the time in its name, each machine has a folder of its own.
        others = (path for folder in self.outputs.local for path in list_checkpoints(str(folder)))
        named = [path for path in (self.locate(checkpoint), *others) if path.name == checkpoint.name]
        complete = list(filter(is_checkpoint_complete, named))
        same = [path for path in complete if identify_save(path) == save]
        return next(iter(same or filter(self._is_of_run, complete)), None)

    def _is_of_run(self, path: Path) -> bool:
        """Return whether a local path was written since the run began, and not by another run's download."""
        if not self.began or path.stat().st_ctime < self.began:
            return False
        others = (LaunchFolder(other) for other in Path(RECORDS).glob("*") if other != self.side.parent)
        downloads = (other.read_stamps("downloaded") for other in others)
        stamps = {str(file): read_stamp(file) for file in (path, *path.glob("*"))}
        return not any(known.get(name) == stamps[name] for known in downloads for name in stamps)

    def _list_further_parts(
        self, files: list[RemoteFile], copy: Path, is_same_save: bool
    ) -> Iterator[Transfer]:
        has_full_model = is_same_save and _has_full_shared_model(copy)
        for file in files:
            name = file.path.relative_to(file.checkpoint)
            is_local_state = has_full_model and str(name) == WORKER.format(parse_file_rank(str(name)))
            is_dispensable = (is_local_state or _DISPENSABLE.fullmatch(str(name))) and not self.is_whole
            if os.path.lexists(copy / name) or is_dispensable or is_local_file(str(name)):
                continue
            fits = is_same_save and (copy.is_relative_to(RECORDS) or self.outputs.may_write(copy / name))
            if not file.has_copy_at(destination := copy / name if fits else self.locate_aside(file.path)):
                yield Transfer([file], destination)


def _has_full_shared_model(checkpoint: Path) -> bool:
    """Return whether a checkpoint has the whole model of streamed gossip, from which any workers can resume.

    Another worker's state has five times that model's size, so its download could outlast the training.
    """
    manifest = read_manifest(checkpoint)
    is_sharded = manifest.get("processes") != manifest.get("workers")
    return has_shared_model(manifest) and not is_sharded


def nest(folder: Path, path: Path) -> Path:
    """Return a place for any path inside a folder."""
    parts = path.parts[path.is_absolute() :]
    return folder.joinpath(*("parent" if part == os.pardir else part for part in parts))
