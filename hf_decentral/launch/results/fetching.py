"""Fetch one machine's results into a hidden folder, and verify them before they get their places."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from hf_decentral.checkpoint.folder import WEIGHTS
from hf_decentral.errors import LaunchError
from hf_decentral.launch.output import format_count, format_names, get_first_line, print_message
from hf_decentral.launch.record import LaunchRecord
from hf_decentral.launch.results.installing import INCOMING, FileInstaller
from hf_decentral.launch.results.listing import FarFile, Search, find_equal_files, list_files
from hf_decentral.launch.results.placement import Placement, Transfer
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.remote.files import hash_files
from hf_decentral.launch.setup.remote.results import mark_fetched
from hf_decentral.launch.setup.rsync import Folders, run_rsync
from hf_decentral.utils.log import format_with_unit

_MOST_FILES_NAMED = 3


@dataclass
class Outcome:
    """What is still only on a machine.

    Attributes:
        too_large: what the limit has left there.
        problem: why something else is not here, or "".
        has_files: whether any file was found there.
    """

    too_large: list[Transfer] = field(default_factory=list)
    problem: str = ""
    has_files: bool = False


class ResultFetcher:
    """Fetches the files of one run, and follows the rotation of the checkpoints that it has fetched."""

    def __init__(self, record: LaunchRecord) -> None:
        self._record, self._installer = record, FileInstaller(record)
        self._equal: set[FarFile] = set()  # found by their content
        self._present: set[str] = set()  # the first machine's checkpoints

    @property
    def latest_checkpoint(self) -> Path | None:
        """The place here of the last checkpoint that came from the first machine."""
        return next(reversed(self._installer.checkpoints.values()), None)

    def delete_rotated_checkpoints(self) -> None:
        """Delete the checkpoints that the run has deleted, once all parts of the later ones are here."""
        self._installer.delete_rotated_checkpoints(self._present)

    def fetch(self, connection: SetupConnection, search: Search, placement: Placement) -> Outcome:
        """Fetch and name what a machine has and this one lacks."""
        try:
            with self._exclude_other_launchers():
                return self._fetch(connection, search, placement)
        except (LaunchError, OSError) as error:
            return Outcome(problem=get_first_line(error))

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
        if search.is_running:
            listing = listing._replace(files=[file for file in listing.files if file.checkpoint])
        if placement.is_first:
            self._present = set(listing.saves)
            models = (file.path.parent for file in listing.files if WEIGHTS.fullmatch(file.path.name))
            for folder in filter(lambda own: own.name, models):  # as of save_pretrained("final")
                placement.outputs.admit(folder)
        transfers = list(placement.list_transfers(listing, search.began))
        if search.is_running and not placement.is_first:  # the first machine's copy is the fuller one
            transfers = [own for own in transfers if not own.is_checkpoint]
        wanted, too_large = _apply_limit(
            self._drop_equal_files(connection, transfers), search.most_bytes, placement
        )
        by_root: defaultdict[str, list[Transfer]] = defaultdict(list)
        for transfer in wanted:
            by_root[transfer.files[0].root].append(transfer)
        results = [self._fetch_below(connection, root, own, placement) for root, own in by_root.items()]
        _print_fetched(connection, [transfer for done, _ in results for transfer in done], placement.side)
        problem = next((problem for _, problem in results if problem), "")
        if search.began and os.curdir in search.roots and not (problem or too_large):
            connection.call(mark_fetched, folder=connection.target.folder)
        return Outcome(too_large, problem, has_files=bool(listing.files))

    def _fetch_below(
        self, connection: SetupConnection, root: str, transfers: list[Transfer], placement: Placement
    ) -> tuple[list[Transfer], str]:
        """Fetch the transfers of one root; return those that have arrived, and why others have not."""
        is_in_place = Path(root).name and placement.outputs.find_place(Path(root, "file")) == Path(root)
        if not is_in_place or any(own.destination == Path(root) for own in transfers):
            self._record.create()
            incoming = self._record.folder.parent / INCOMING
        else:
            incoming = Path(root, INCOMING)  # an output folder may be on a larger disk
        problem = _receive(connection, root, transfers, incoming)
        verified = _verify(connection, transfers, incoming)
        done = [self._installer.install(transfer, incoming, placement) for transfer in verified]
        if len(done) < len(transfers):  # the next attempt continues with what has arrived
            names = format_names(
                own.files[0].checkpoint or str(own.files[0].path) for own in transfers if own not in verified
            )
            return done, problem or f"{names} changed meanwhile, or was damaged on the way"
        shutil.rmtree(incoming, ignore_errors=True)
        return done, ""

    def _drop_equal_files(self, connection: SetupConnection, transfers: list[Transfer]) -> list[Transfer]:
        """Leave out the files that are here with another time, as when every machine writes the same."""
        single = [
            own.files[0] for own in transfers if not own.is_checkpoint and own.files[0] not in self._equal
        ]
        self._equal |= find_equal_files(connection, single)
        return [own for own in transfers if own.is_checkpoint or own.files[0] not in self._equal]


def _apply_limit(
    transfers: list[Transfer], left: float, placement: Placement
) -> tuple[list[Transfer], list[Transfer]]:
    """Return the transfers that fit in ``left`` bytes, which the smallest get first; and the others."""
    too_large = []
    for transfer in sorted(transfers, key=lambda own: own.size):
        is_unlimited = placement.is_whole and placement.outputs.contains(transfer.files[0].path)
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


def _print_fetched(connection: SetupConnection, transfers: list[Transfer], side: Path) -> None:
    if not transfers:
        return
    aside = [own.destination.relative_to(side) for own in transfers if own.destination.is_relative_to(side)]
    placed = [own for own in transfers if not own.destination.is_relative_to(side)]
    is_few = len(placed) <= _MOST_FILES_NAMED
    places = [own.destination if is_few or own.is_checkpoint else own.destination.parent for own in placed]
    parts = [format_names(map(str, places))] * bool(places)
    parts += [f"{format_names(map(str, aside))} into {side}"] * bool(aside)
    count, size = sum(len(own.files) for own in transfers), sum(own.size for own in transfers)
    amount = f"{format_count(count, 'file')} ({format_with_unit(size, 'B')})"
    print_message(f"Fetched {amount} from {connection.target}: {'; '.join(parts)}")
