"""Decide which folders here take another machine's files under their own names."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from hf_decentral.launch.record import LaunchRecord
from hf_decentral.launch.setup.folder import EARLIER_RUNS, classify_folder
from hf_decentral.launch.setup.inputs import list_checkpoints
from hf_decentral.launch.setup.remote.files import is_outside
from hf_decentral.utils.launched import declare_output_folder

_CODE_SUFFIXES = (".py", ".pyc", ".so")


class OutputFolders:
    """A run's output folders.

    Args:
        named: those that the user or a worker of this machine has named.

    Attributes:
        there: all of them, as the other machines have them.
        here: those that are written here too.
    """

    def __init__(self, named: Iterable[str]) -> None:
        self.there = list(dict.fromkeys(Path(os.path.normpath(name)) for name in named if name))
        self.here = [path for path in self.there if not is_outside(path) or path.exists()]

    def admit(self, name: str | Path) -> None:
        """Add a folder that another machine has named. It is written here only if it holds just output."""
        path = Path(os.path.normpath(name))
        if not any(path.is_relative_to(own) for own in self.there if own.name):
            self.there.append(path)
            if path.name and not is_outside(path) and not _is_hidden(path) and _holds_only_output(path):
                self.here.append(path)
                declare_output_folder(path)  # for later launches

    def contains(self, path: Path) -> bool:
        """Return whether a path of another machine lies in an output folder, wherever it is kept here."""
        return any(map(path.is_relative_to, self.there))

    def find_place(self, path: Path) -> Path | None:
        """Return the folder here in which a path may be written as it is, if any."""
        for folder in self.here:
            if path.is_relative_to(folder) and not is_outside(name := path.relative_to(folder)):
                # A link here must not lead it out of that folder either.
                stays = Path(os.path.realpath(path)).is_relative_to(os.path.realpath(folder))
                is_blocked = any(parent.is_file() for parent in path.parents)
                if stays and not (_is_hidden(name) or is_blocked or _could_be_imported(path)):
                    return folder
        return None


def _holds_only_output(folder: Path) -> bool:
    """Return whether a folder is new, empty or a run's, and neither behind a link nor in an environment."""
    if Path(os.path.realpath(folder)) != Path.cwd() / folder or folder.is_file():
        return False
    if any(
        classify_folder(own) not in ("", EARLIER_RUNS) for own in (folder, *folder.parents) if own.is_dir()
    ):
        return False
    if not any(folder.glob("*")) or classify_folder(folder) or list_checkpoints(str(folder)):
        return True
    return any(str(folder) in record.list_outputs() for record in LaunchRecord.list_earlier())


def _is_hidden(name: Path) -> bool:
    return any(part.startswith(".") for part in name.parts)


def _could_be_imported(path: Path) -> bool:
    """Return whether a file could take the place of a module that a script here imports."""
    is_exposed = len(path.parts) == 1 or path.name.startswith("__init__.") or os.path.lexists(path)
    return path.suffix in _CODE_SUFFIXES and is_exposed
