"""Decide which of another machine's files are fetched, and where to. Its names are not trusted."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hf_decentral.checkpoint.folder import TRAINER_STATE, WEIGHTS, is_checkpoint_complete, read_manifest
from hf_decentral.checkpoint.missing import MISSING_NOTE
from hf_decentral.launch.setup.inputs import list_checkpoints
from hf_decentral.launch.setup.remote.files import is_outside, read_stamp
from hf_decentral.launch.setup.remote.results import SLOT_NAME

# A resume on other machines does without a worker's random state and quantization residuals.
_DISPENSABLE = re.compile(r"rng_state_\d+\.pth|decentral_owed_\d+\.pt")
_CODE_SUFFIXES = (".py", ".pyc", ".so")


class FarFile(NamedTuple):
    """A file of another machine.

    Attributes:
        root: the folder there that was searched; ``name`` is relative to it.
        checkpoint: the checkpoint that holds it, or "".
    """

    root: str
    name: str
    size: int
    time: int
    checkpoint: str

    @property
    def path(self) -> Path:
        """The path by which the script there has written it."""
        return Path(os.path.normpath(os.path.join(self.root, self.name)))

    @property
    def usual_path(self) -> Path:
        """Its path on the first machine. Under ``--elastic``, the others save the model in their slots."""
        return Path(*(part for part in self.path.parts if not SLOT_NAME.fullmatch(part)))

    def has_copy_at(self, path: Path) -> bool:
        """Return whether a file here has its size and time, as after a fetch or on a shared disk."""
        return read_stamp(path) == [self.size, self.time]


class Transfer(NamedTuple):
    """One file, or the files of a checkpoint that must appear together at ``destination``."""

    files: list[FarFile]
    destination: Path
    is_checkpoint: bool = False

    @property
    def size(self) -> int:
        """The bytes of its files."""
        return sum(file.size for file in self.files)


@dataclass
class Placement:
    """The places here for one machine's files.

    Attributes:
        outputs: the output folders that this machine has named.
        declared: those that the other machine has named. They count only inside the working folder.
        side: the folder for files that belong to no output folder, or whose place is taken.
        is_first: whether that machine ran the first worker. Its files then take an earlier run's place.
        is_whole: whether the output folders are wanted whole: at any size, and with the workers' states
            that a resume does without.
    """

    outputs: Sequence[str]
    declared: Sequence[str]
    side: Path
    is_first: bool = False
    is_whole: bool = False

    def __post_init__(self) -> None:
        named = (Path(os.path.normpath(name)) for name in self.outputs)
        self._folders = [path for path in named if not is_outside(path) or path.exists()]
        for name in self.declared:
            self._add_folder(Path(os.path.normpath(name)))

    def _add_folder(self, path: Path) -> None:
        if not is_outside(path) and not _is_hidden(path) and path not in self._folders:
            self._folders.append(path)

    def find_output_folder(self, path: Path) -> Path | None:
        """Return the output folder in which a path may be written as it is, if any."""
        for folder in self._folders:
            if path.is_relative_to(folder) and not is_outside(name := path.relative_to(folder)):
                # A link here must not lead it out of that folder either.
                stays = Path(os.path.realpath(path)).is_relative_to(os.path.realpath(folder))
                is_blocked = any(parent.is_file() for parent in path.parents)
                if stays and not (_is_hidden(name) or is_blocked or _could_be_imported(path)):
                    return folder
        return None

    def is_output(self, path: Path) -> bool:
        """Return whether a path of the other machine lies in an output folder, wherever it is kept here."""
        return any(path.is_relative_to(str(own)) for own in (*self.outputs, *self.declared, *self._folders))

    def locate(self, path: Path) -> Path:
        """Return where a path of the other machine is kept here."""
        return path if self.find_output_folder(path) else self.locate_aside(path)

    def locate_aside(self, path: Path) -> Path:
        """Return a path's place in the side folder."""
        return nest(self.side, path)

    def list_transfers(self, files: Sequence[FarFile], tokens: Mapping[str, str]) -> Iterator[Transfer]:
        """Yield what is not here yet, judging by sizes and times.

        Args:
            tokens: the token of each checkpoint's save.
        """
        by_checkpoint: defaultdict[str, list[FarFile]] = defaultdict(list)
        for file in files:
            by_checkpoint[file.checkpoint].append(file)
            if self.is_first and WEIGHTS.fullmatch(file.path.name) and file.path.parent.name:
                self._add_folder(file.path.parent)  # as by save_model("final")
        yield from self._list_single_files(by_checkpoint.pop("", []))
        for name, own in by_checkpoint.items():
            plan = self._plan_first_copy if self.is_first else self._plan_further_copy
            yield from plan(Path(name), own, tokens[name])

    def _list_single_files(self, files: Sequence[FarFile]) -> Iterator[Transfer]:
        for file in files:
            destination = self.locate(file.path)
            if destination.is_dir() or (os.path.lexists(destination) and not self.is_first):
                destination = self.locate_aside(file.path)
            if not (file.has_copy_at(file.path) or file.has_copy_at(destination)):
                yield Transfer([file], destination)

    def _plan_first_copy(self, checkpoint: Path, files: list[FarFile], token: str) -> Iterator[Transfer]:
        here = self.locate(checkpoint)
        states = (file for file in files if file.path == checkpoint / TRAINER_STATE)
        is_same = (
            _has_token(here, token) if token else any(own.has_copy_at(here / TRAINER_STATE) for own in states)
        )
        yield from self._list_single_files(files) if is_same else [Transfer(files, here, True)]

    def _plan_further_copy(self, checkpoint: Path, files: list[FarFile], token: str) -> Iterator[Transfer]:
        """Yield what a machine adds to the copy of a checkpoint here, or else the whole checkpoint."""
        here = self.locate(checkpoint)
        # Under --elastic, or with the time in its name, each machine has a folder of its own.
        others = (path for folder in self._folders for path in list_checkpoints(str(folder)))
        copies = [
            path for path in (here, *others) if path.name == checkpoint.name and is_checkpoint_complete(path)
        ]
        if not copies:
            yield Transfer(files, self.locate_aside(checkpoint) if os.path.lexists(here) else here, True)
            return
        copy = max(copies, key=lambda path: _has_token(path, token))
        for file in files:
            name = file.path.relative_to(checkpoint)
            is_dispensable = _DISPENSABLE.fullmatch(str(name)) and not self.is_whole
            if os.path.lexists(copy / name) or is_dispensable or str(name) == MISSING_NOTE:
                continue
            fits = _has_token(copy, token) and (
                copy.is_relative_to(self.side) or self.find_output_folder(copy / name)
            )
            if not file.has_copy_at(destination := copy / name if fits else self.locate_aside(file.path)):
                yield Transfer([file], destination)


def nest(folder: Path, path: Path) -> Path:
    """Return a place for any path inside a folder."""
    parts = path.parts[path.is_absolute() :]
    return folder.joinpath(*("parent" if part == os.pardir else part for part in parts))


def is_well_formed(file: FarFile) -> bool:
    """Return whether a file's name stays below its root, and below its checkpoint."""
    name = Path(file.name)
    is_below = not name.is_absolute() and os.pardir not in name.parts and bool(name.parts)
    return (
        is_below
        and "\0" not in str(file.path)
        and (not file.checkpoint or Path(file.checkpoint) in file.path.parents)
    )


def _has_token(checkpoint: Path, token: str) -> bool:
    return str(read_manifest(checkpoint).get("token", "")) == token


def _is_hidden(name: Path) -> bool:
    return any(part.startswith(".") for part in name.parts)


def _could_be_imported(path: Path) -> bool:
    """Return whether a file could take the place of a module that a script here imports."""
    is_exposed = len(path.parts) == 1 or path.name.startswith("__init__.") or os.path.lexists(path)
    return path.suffix in _CODE_SUFFIXES and is_exposed
