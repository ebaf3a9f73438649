"""Fetch one machine's results: into a hidden folder first, and to their places once they are verified."""

from __future__ import annotations

import fcntl
import math
import os
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from hf_decentral.checkpoint.folder import is_checkpoint_complete
from hf_decentral.errors import LaunchError
from hf_decentral.launch.output import escape_control_characters, format_count, format_names, print_message
from hf_decentral.launch.record import LaunchRecord
from hf_decentral.launch.results.placement import FarFile, Placement, Transfer, is_well_formed, nest
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.remote.files import hash_files
from hf_decentral.launch.setup.remote.results import list_results, read_clock
from hf_decentral.launch.setup.rsync import Folders, run_rsync
from hf_decentral.utils.log import format_with_unit

_INCOMING = ".hf-decentral-incoming"
_MOST_FILES_NAMED = 3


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


@dataclass
class Outcome:
    """What is still only on a machine.

    Attributes:
        too_large: what the limit has left there.
        problem: why something else is not here, or "".
    """

    too_large: list[Transfer] = field(default_factory=list)
    problem: str = ""


class ResultFetcher:
    """Fetches the files of one run, and follows the rotation of the checkpoints that it has fetched.

    Attributes:
        checkpoints: the place here of each of the first machine's checkpoints, the latest last.
    """

    def __init__(self, record: LaunchRecord) -> None:
        self._record = record
        self._fetched: dict[Path, FarFile] = {}
        self._equal: set[FarFile] = set()  # found by their content
        self.checkpoints: dict[str, Path] = {}

    def fetch(self, connection: SetupConnection, search: Search, placement: Placement) -> Outcome:
        """Fetch and name what a machine has and this one lacks."""
        try:
            with self._exclude_other_launchers():
                return self._fetch(connection, search, placement)
        except (LaunchError, OSError) as error:
            return Outcome(problem=escape_control_characters(str(error).splitlines()[0].rstrip(".")))

    @contextmanager
    def _exclude_other_launchers(self) -> Iterator[None]:
        folder = os.open(os.curdir, os.O_RDONLY)
        try:
            with suppress(OSError):  # some disks cannot lock a folder
                fcntl.flock(folder, fcntl.LOCK_EX)
            yield
        finally:
            os.close(folder)

    def _fetch(self, connection: SetupConnection, search: Search, placement: Placement) -> Outcome:
        listing = list_files(connection, search)
        files = [file for file in listing.files if file.checkpoint or not search.is_running]
        transfers = list(placement.list_transfers(files, listing.tokens))
        if search.is_running and not placement.is_first:  # the first machine's copy is the fuller one
            transfers = [own for own in transfers if not own.is_checkpoint]
        wanted, too_large = _apply_limit(
            self._drop_equal_files(connection, transfers), search.most_bytes, placement
        )
        by_root: defaultdict[str, list[Transfer]] = defaultdict(list)
        for transfer in wanted:
            by_root[transfer.files[0].root].append(transfer)
        results = [self._fetch_below(connection, root, own, placement) for root, own in by_root.items()]
        _print_fetched(connection, [transfer for done, _ in results for transfer in done])
        if placement.is_first:
            self._delete_rotated_checkpoints(listing.tokens.keys())
        return Outcome(too_large, next((problem for _, problem in results if problem), ""))

    def _fetch_below(
        self, connection: SetupConnection, root: str, transfers: list[Transfer], placement: Placement
    ) -> tuple[list[Transfer], str]:
        """Fetch the transfers of one root; return those that have arrived, and why others have not."""
        is_in_place = Path(root).name and placement.find_output_folder(Path(root, "file")) == Path(root)
        if not is_in_place or any(own.destination == Path(root) for own in transfers):
            self._record.create()
            incoming = self._record.folder.parent / _INCOMING
        else:
            incoming = Path(root, _INCOMING)  # an output folder may be on a larger disk
        problem = _receive(connection, root, transfers, incoming)
        verified = _verify(connection, transfers, incoming)
        done = [self._install(transfer, incoming, placement) for transfer in verified]
        if len(done) < len(transfers):  # the next attempt continues with what has arrived
            return done, problem or "a file has changed, or was damaged on the way"
        shutil.rmtree(incoming, ignore_errors=True)
        return done, ""

    def _drop_equal_files(self, connection: SetupConnection, transfers: list[Transfer]) -> list[Transfer]:
        """Leave out the files that are here with another time, as when every machine writes the same."""
        single = [
            own.files[0] for own in transfers if not own.is_checkpoint and own.files[0] not in self._equal
        ]
        self._equal |= find_equal_files(connection, single)
        return [own for own in transfers if own.is_checkpoint or own.files[0] not in self._equal]

    def _install(self, transfer: Transfer, incoming: Path, placement: Placement) -> Transfer:
        """Move a transfer's files to their place, and return it with the place that it got."""
        if not transfer.is_checkpoint:
            self._install_file(transfer.files[0], incoming, transfer.destination)
            return transfer
        checkpoint, destination = Path(transfer.files[0].checkpoint), transfer.destination
        destination.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=f"{_INCOMING}-", dir=destination.parent) as scratch:
            staged, names = Path(scratch, checkpoint.name), {}
            for file in transfer.files:
                if destination == checkpoint and not placement.find_output_folder(file.path):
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
            self.checkpoints[str(checkpoint)] = destination
        return transfer._replace(destination=destination)

    def _install_file(self, file: FarFile, incoming: Path, destination: Path) -> None:
        self._clear(destination)
        _move_file(file, incoming, destination)
        self._fetched[destination] = file

    def _clear(self, path: Path) -> None:
        """Make room for a file or checkpoint. What stands there is kept."""
        if os.path.lexists(path):
            self._record.create()
            kept = nest(replaced := self._record.folder / "replaced", path)
            while os.path.lexists(kept):
                kept = kept.with_name(f"{kept.name}~")
            if not replaced.exists():
                print_message(f"Earlier files of the same names move to {replaced}.")
            kept.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, kept)
        path.parent.mkdir(parents=True, exist_ok=True)

    def _delete_rotated_checkpoints(self, present: Collection[str]) -> None:
        """Delete the checkpoints that the run has deleted there, unless they were changed here."""
        for name in list(self.checkpoints)[:-1]:
            if name not in present:
                folder = self.checkpoints.pop(name)
                files = (path for path in folder.rglob("*") if not path.is_dir())
                if all(path in self._fetched and self._fetched[path].has_copy_at(path) for path in files):
                    shutil.rmtree(folder, ignore_errors=True)


class Listing(NamedTuple):
    """A machine's files, oldest first, and the token of each checkpoint's save."""

    files: list[FarFile]
    tokens: dict[str, str]


def list_files(connection: SetupConnection, search: Search) -> Listing:
    """Ask a machine for its files.

    Raises:
        LaunchError: it does not answer, or names a path outside those that were asked for.
    """
    roots = list(dict.fromkeys(map(os.path.normpath, search.roots)))
    # The clocks may differ. The time that the answer takes errs towards an earlier start.
    since = search.began + connection.call(read_clock) - time.time() if search.began else 0.0
    answer = connection.call(list_results, folder=connection.target.folder, roots=roots, since=since)
    files = sorted((FarFile(*entry) for entry in answer["files"]), key=lambda file: file.time)
    for file in files:
        is_asked_for = file.root in roots or str(file.path) in roots
        if not (is_asked_for and is_well_formed(file) and file.checkpoint in ("", *answer["checkpoints"])):
            raise LaunchError(
                f"{connection.target} names the file {format_names([os.path.join(file.root, file.name)])}",
                f"expected files below {format_names(roots)}",
                "do not trust that machine",
            )
    return Listing(files, answer["checkpoints"])


def find_equal_files(connection: SetupConnection, files: Sequence[FarFile]) -> set[FarFile]:
    """Return those of a machine's files that have the same content at their own or their usual path here."""
    pairs = {(own, path) for own in files for path in (own.path, own.usual_path) if path.is_file()}
    if not (pairs := {(own, path) for own, path in pairs if path.stat().st_size == own.size}):
        return set()
    names = list({str(own.path) for own, _ in pairs})
    theirs = connection.call(hash_files, folder=connection.target.folder, names=names)
    ours = hash_files(os.curdir, [str(path) for _, path in pairs])
    return {own for own, path in pairs if ours.get(str(path), "") == theirs.get(str(own.path))}


def _apply_limit(
    transfers: list[Transfer], left: float, placement: Placement
) -> tuple[list[Transfer], list[Transfer]]:
    """Return the transfers that fit in ``left`` bytes, which the smallest get first; and the others."""
    too_large = []
    for transfer in sorted(transfers, key=lambda own: own.size):
        is_unlimited = placement.is_whole and placement.is_output(transfer.files[0].path)
        if not is_unlimited and (left := left - transfer.size) < 0:
            too_large.append(transfer)
    dropped = {own.destination for own in too_large}
    return [own for own in transfers if own.destination not in dropped], too_large


def _receive(connection: SetupConnection, root: str, transfers: list[Transfer], incoming: Path) -> str:
    incoming.mkdir(parents=True, exist_ok=True)
    folders = Folders(str(incoming), os.path.join(connection.target.folder, root), is_upload=False)
    return run_rsync(connection, folders, (file.name for own in transfers for file in own.files))


def _verify(connection: SetupConnection, transfers: list[Transfer], incoming: Path) -> list[Transfer]:
    """Return the transfers whose files all have the checksum of their originals. Delete differing files."""
    files = [file for own in transfers for file in own.files]
    theirs = connection.call(
        hash_files, folder=connection.target.folder, names=[str(own.path) for own in files]
    )
    base = incoming.resolve()
    ours = hash_files(
        str(base), [own.name for own in files if (base / own.name).resolve() == base / own.name]
    )
    good = {file for file in files if ours.get(file.name, "") == theirs.get(str(file.path))}
    for file in files:
        if file not in good and file.name in ours:
            (incoming / file.name).unlink()
    return [own for own in transfers if good.issuperset(own.files)]


def _move_file(file: FarFile, incoming: Path, destination: Path) -> None:
    destination.parent.mkdir(parents=True, exist_ok=True)
    # In two steps, so that a copy to another disk never stands there half written.
    part = destination.with_name(f"{_INCOMING}.part")
    shutil.move(incoming / file.name, part)
    os.utime(part, ns=(file.time, file.time))
    part.rename(destination)


def _print_fetched(connection: SetupConnection, transfers: list[Transfer]) -> None:
    if not transfers:
        return
    is_few = len(transfers) <= _MOST_FILES_NAMED
    places = (own.destination if is_few or own.is_checkpoint else own.destination.parent for own in transfers)
    count, size = sum(len(own.files) for own in transfers), sum(own.size for own in transfers)
    amount = f"{format_count(count, 'file')} ({format_with_unit(size, 'B')})"
    print_message(f"Fetched {amount} from {connection.target}: {format_names(map(str, places))}")
