"""Ask another machine for its files, and compare them with those here."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hf_decentral.errors import LaunchError
from hf_decentral.launch.output import format_names
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.remote.files import hash_files, is_outside, read_stamp
from hf_decentral.launch.setup.remote.results import SLOT_NAME, list_results, read_times


@dataclass(frozen=True)
class Search:
    """Which of a machine's files are wanted.

    Attributes:
        roots: the paths there to look below.
        began: the run's start by this machine's ``time.time``; None for files of any age.
        is_running: whether the run continues, so that only its checkpoints are complete.
        most_bytes: the limit of what is fetched; see :attr:`Placement.is_whole`.
    """

    roots: Sequence[str]
    began: float | None
    is_running: bool = False
    most_bytes: float = math.inf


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


class Listing(NamedTuple):
    """A machine's files, oldest first, and what identifies each checkpoint's save."""

    files: list[FarFile]
    saves: dict[str, str]


def list_files(connection: SetupConnection, search: Search) -> Listing:
    """Ask a machine for its files.

    Raises:
        LaunchError: it does not answer, or names a path outside those that were asked for.
    """
    roots, folder = list(dict.fromkeys(map(os.path.normpath, search.roots))), connection.target.folder
    now, marked = connection.call(read_times, folder=folder)
    # The clocks may differ. The time that the answer takes errs towards an earlier start.
    since = min(marked, now - (time.time() - search.began)) if search.began else 0.0
    answer = connection.call(list_results, folder=folder, roots=roots, since=since)
    if links := [name for name in answer["links"] if not is_outside(os.path.normpath(name))]:
        answer = connection.call(list_results, folder=folder, roots=(roots := [*roots, *links]), since=since)
    files = sorted((FarFile(*entry) for entry in answer["files"]), key=lambda file: file.time)
    for file in files:
        is_asked_for = file.root in roots or str(file.path) in roots
        if not (is_asked_for and is_well_formed(file) and file.checkpoint in ("", *answer["saves"])):
            raise LaunchError(
                f"{connection.target} names the file {format_names([os.path.join(file.root, file.name)])}",
                f"expected files below {format_names(roots)}",
                "do not trust that machine",
            )
    return Listing(files, answer["saves"])


def find_equal_files(connection: SetupConnection, files: Sequence[FarFile]) -> set[FarFile]:
    """Return those of a machine's files that have the same content at their own or their usual path here."""
    pairs = {(own, path) for own in files for path in (own.path, own.usual_path) if path.is_file()}
    if not (pairs := {(own, path) for own, path in pairs if path.stat().st_size == own.size}):
        return set()
    names = list({str(own.path) for own, _ in pairs})
    theirs = connection.call(hash_files, folder=connection.target.folder, names=names)
    ours = hash_files(os.curdir, [str(path) for _, path in pairs])
    return {own for own, path in pairs if ours.get(str(path), "") == theirs.get(str(own.path))}


def is_well_formed(file: FarFile) -> bool:
    """Return whether a file's name stays below its root, and below its checkpoint."""
    name = Path(file.name)
    is_below = not name.is_absolute() and os.pardir not in name.parts and bool(name.parts)
    return (
        is_below
        and "\0" not in str(file.path)
        and (not file.checkpoint or Path(file.checkpoint) in file.path.parents)
    )
