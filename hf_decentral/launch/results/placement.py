"""Decide which of another machine's files are fetched, and where to. Its names are not trusted."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hf_decentral.checkpoint.folder import is_checkpoint_complete
from hf_decentral.checkpoint.missing import MISSING_NOTE
from hf_decentral.launch.record import RECORDS
from hf_decentral.launch.results.listing import FarFile, Listing
from hf_decentral.launch.results.outputs import OutputFolders
from hf_decentral.launch.setup.inputs import list_checkpoints
from hf_decentral.launch.setup.remote.results import identify_save

# A resume on other machines does without a worker's random state and quantization residuals.
_DISPENSABLE = re.compile(r"rng_state_\d+\.pth|decentral_owed_\d+\.pt")
_ARGUMENTS = "training_args.bin"


class Transfer(NamedTuple):
    """One file, or the files of a checkpoint that must appear together at ``destination``."""

    files: list[FarFile]
    destination: Path
    is_checkpoint: bool = False

    @property
    def size(self) -> int:
        """The bytes of its files."""
        return sum(file.size for file in self.files)


@dataclass(frozen=True)
class Placement:
    """The places here for one machine's files.

    Attributes:
        side: the folder for files that belong to no output folder, or whose place is taken.
        is_first: whether that machine ran the first worker. Its files then take an earlier run's place.
        is_whole: whether the output folders are wanted whole: at any size, and with the workers' states
            that a resume does without.
    """

    outputs: OutputFolders
    side: Path
    is_first: bool = False
    is_whole: bool = False

    def locate(self, path: Path) -> Path:
        """Return where a path of the other machine is kept here."""
        return path if self.outputs.find_place(path) else self.locate_aside(path)

    def locate_aside(self, path: Path) -> Path:
        """Return a path's place in the side folder."""
        return nest(self.side, path)

    def list_transfers(self, listing: Listing, began: float | None) -> Iterator[Transfer]:
        """Yield what is not here yet, judging by sizes and times.

        Args:
            began: the time of the run's start, if the files are of one run.
        """
        by_checkpoint: defaultdict[str, list[FarFile]] = defaultdict(list)
        for file in listing.files:
            by_checkpoint[file.checkpoint].append(file)
        yield from self._list_single_files(by_checkpoint.pop("", []))
        for name, files in by_checkpoint.items():
            here, save = self.locate(Path(name)), listing.saves[name]
            if self.is_first and identify_save(here) == save:
                yield from self._list_single_files(files)
            elif self.is_first:
                yield Transfer(files, here, True)
            elif copy := self._find_copy(Path(name), save, began):
                yield from self._list_further_parts(files, copy, identify_save(copy) == save)
            else:
                yield Transfer(files, self.locate_aside(Path(name)) if os.path.lexists(here) else here, True)

    def _list_single_files(self, files: Sequence[FarFile]) -> Iterator[Transfer]:
        for file in files:
            if file.path.name == _ARGUMENTS and file.usual_path != file.path and file.usual_path.exists():
                continue  # a slot's copy differs only in its folder and rank
            destination = self.locate(file.path)
            if destination.is_dir() or (os.path.lexists(destination) and not self.is_first):
                destination = self.locate_aside(file.path)
            if not (file.has_copy_at(file.path) or file.has_copy_at(destination)):
                yield Transfer([file], destination)

    def _find_copy(self, checkpoint: Path, save: str, began: float | None) -> Path | None:
        """Return the copy here of a save, or else of that step of this run, which each machine may save."""
        # Under --elastic, or with the time in its name, each machine has a folder of its own.
        others = (path for folder in self.outputs.here for path in list_checkpoints(str(folder)))
        named = [path for path in (self.locate(checkpoint), *others) if path.name == checkpoint.name]
        complete = list(filter(is_checkpoint_complete, named))
        same = [path for path in complete if identify_save(path) == save]
        return next(
            iter(same or [path for path in complete if began and path.stat().st_ctime >= began]), None
        )

    def _list_further_parts(self, files: list[FarFile], copy: Path, is_same_save: bool) -> Iterator[Transfer]:
        for file in files:
            name = file.path.relative_to(file.checkpoint)
            is_dispensable = _DISPENSABLE.fullmatch(str(name)) and not self.is_whole
            if os.path.lexists(copy / name) or is_dispensable or str(name) == MISSING_NOTE:
                continue
            fits = is_same_save and (copy.is_relative_to(RECORDS) or self.outputs.find_place(copy / name))
            if not file.has_copy_at(destination := copy / name if fits else self.locate_aside(file.path)):
                yield Transfer([file], destination)


def nest(folder: Path, path: Path) -> Path:
    """Return a place for any path inside a folder."""
    parts = path.parts[path.is_absolute() :]
    return folder.joinpath(*("parent" if part == os.pardir else part for part in parts))
