"""Download one machine's files into a hidden folder, and verify them before they get their places."""

from __future__ import annotations

import fcntl
import math
import os
import shutil
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hf_decentral.errors import LaunchError
from hf_decentral.launch.output import format_files, format_names, print_message
from hf_decentral.launch.remote.agent.files import hash_files
from hf_decentral.launch.remote.agent.results import Listing, RemoteFile
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.sync.download.duplicates import find_equal_files, find_renamed_model_copies
from hf_decentral.launch.sync.download.installing import INCOMING, FileInstaller
from hf_decentral.launch.sync.download.outputs import EVENTS_NAME
from hf_decentral.launch.sync.download.placement import Placement, Transfer
from hf_decentral.launch.sync.rsync import run_rsync

_MOST_FILES_NAMED = 3


class Download:
    """One pass over the files that a machine has listed.

    Args:
        folder: that of the run, which notes what was downloaded, and takes what has no other place.
    """

    def __init__(self, machine: RemoteMachine, placement: Placement, folder: LaunchFolder) -> None:
        self._machine = machine
        self._placement = placement
        self._folder = folder

    def run(self, listing: Listing, most_bytes: float = math.inf) -> str:
        """Download what is not here, and tell the machine what no longer exists only there.

        Returns:
            Why a file within the limit has not arrived, or "".

        Raises:
            LaunchError, OSError: the machine or the local disk has failed.
        """
        _check_names(self._machine, listing)
        with exclude_other_downloads(), FileInstaller(self._folder, self._placement) as installer:
            needed = self._drop_duplicates(self._placement.list_transfers(listing))
            by_root: defaultdict[str, list[Transfer]] = defaultdict(list)
            for transfer in self._apply_limit(self._placement.protect_earlier_files(needed), most_bytes):
                if not self._placement.must_wait(transfer):
                    by_root[transfer.files[0].root].append(transfer)
            results = [self._fetch_below(root, transfers, installer) for root, transfers in by_root.items()]
        done = [transfer for transfers, _ in results for transfer in transfers]
        self._print_fetched(done)
        planned = {transfer.destination for transfer in needed}
        if kept := [str(t.files[0].path) for t in done if t.destination not in planned]:
            print_message(
                f"Warning: the run did not end cleanly, so its {format_names(kept)} may be incomplete. The "
                f"local files stay, and the next launch may upload them. To use the run's, copy them from "
                f"{self._placement.side}."
            )
        missing = set(_list_files(needed)).difference(_list_files(done))
        missing = {file for file in missing if not file.has_copy_at(self._placement.locate_aside(file.path))}
        self._machine.mark_downloaded([file for file in listing.files if file not in missing])
        return next((problem for _, problem in results if problem), "")

    def _drop_duplicates(self, transfers: list[Transfer]) -> list[Transfer]:
        """Leave out the files that are here with another time, as when every machine writes the same."""
        placement = self._placement
        files = _list_files([transfer for transfer in transfers if not transfer.is_checkpoint])
        equal = find_equal_files(self._machine, files)
        if placement.is_first:  # its folders arrive whole, wherever they go
            differing = {file.path.parent for file in files if file not in equal} - {Path()}
            equal = {file for file in equal if file.path.parent not in differing or file.path.suffix == ".py"}
        elif placement.began:
            equal |= find_renamed_model_copies(self._machine, files, placement.outputs)
        return [transfer for transfer in transfers if transfer.files[0] not in equal]

    def _apply_limit(self, transfers: list[Transfer], left: float) -> list[Transfer]:
        """Return the transfers that fit in ``left`` bytes, which the smallest get first."""
        fitting = set()
        split = set()
        for transfer in sorted(transfers, key=lambda transfer: transfer.size):
            is_free = self._placement.is_whole and self._placement.outputs.contains(transfer.files[0].path)
            if is_free or (left := left - transfer.size) >= 0:
                fitting.add(transfer.destination)
            else:
                split.add(transfer.unit)
        mixed = split & {transfer.unit for transfer in transfers if transfer.displaces}
        return [t for t in transfers if t.destination in fitting and t.unit not in mixed]

    def _fetch_below(
        self, root: str, transfers: list[Transfer], installer: FileInstaller
    ) -> tuple[list[Transfer], str]:
        """Download the transfers of one root; return those that have arrived, and why others have not."""
        incoming = self._make_incoming_folder(Path(root), transfers)
        for transfer in filter(_is_growing, transfers):
            if transfer.destination.is_file():  # so that rsync sends only the new events
                start = incoming / transfer.files[0].name
                start.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(transfer.destination, start)
        there = os.path.join(self._machine.folder, root)
        wanted = [file.name for file in _list_files(transfers)]
        problem = run_rsync(self._machine, str(incoming), there, wanted, flags=(), is_upload=False)
        good = self._verify(_list_files(transfers), incoming)
        failed = [transfer for transfer in transfers if not good.issuperset(transfer.files)]
        unfinished = {transfer.unit for transfer in failed}
        done = [installer.install(t, incoming) for t in transfers if t.unit not in unfinished]
        if failed:  # the next attempt continues with what has arrived
            names = format_names(file.checkpoint or str(file.path) for file in _list_files(failed))
            return done, problem or f"{names} changed meanwhile, or was damaged on the way"
        shutil.rmtree(incoming, ignore_errors=True)
        return done, ""

    def _make_incoming_folder(self, root: Path, transfers: list[Transfer]) -> Path:
        is_in_place = root.name and root in self._placement.outputs.local and not root.is_file()
        if is_in_place and all(transfer.destination != root for transfer in transfers):
            incoming = root / INCOMING  # an output folder may be on a larger disk
        else:
            self._folder.create()
            incoming = self._folder.path.parent / INCOMING
        incoming.mkdir(parents=True, exist_ok=True)
        return incoming

    def _verify(self, files: list[RemoteFile], incoming: Path) -> set[RemoteFile]:
        """Return the files that have the checksum of their originals, and delete those that differ."""
        base = incoming.resolve()
        arrived = [file for file in files if (base / file.name).resolve() == base / file.name]
        growing = [file for file in arrived if EVENTS_NAME.fullmatch(file.path.name)]
        for file in growing:
            with suppress(OSError):
                os.truncate(base / file.name, file.size)
        sizes = {str(file.path): file.size for file in growing}
        remote = self._machine.hash_files([str(file.path) for file in arrived], sizes)
        local = hash_files(str(base), [file.name for file in arrived])
        good = {file for file in arrived if local.get(file.name, "") == remote.get(str(file.path))}
        for file in arrived:
            if file not in good and file.name in local:
                (base / file.name).unlink()
        return good

    def _print_fetched(self, transfers: list[Transfer]) -> None:
        if all(map(_is_growing, transfers)):  # a line for those every few seconds would bury the run's output
            return
        side = self._placement.side
        aside = [t.destination.relative_to(side) for t in transfers if t.destination.is_relative_to(side)]
        placed = [t for t in transfers if not t.destination.is_relative_to(side)]
        is_few = len(placed) <= _MOST_FILES_NAMED
        places = [
            t.destination
            if is_few or t.is_checkpoint or not t.destination.parent.name
            else t.destination.parent
            for t in placed
        ]
        parts = []
        if places:
            parts.append(format_names(map(str, places)))
        if aside:
            parts.append(f"{format_names(map(str, aside))} into {side}")
        amount = format_files([file.size for file in _list_files(transfers)])
        print_message(f"Fetched {amount} from {self._machine}: {'; '.join(parts)}")


@contextmanager
def exclude_other_downloads() -> Iterator[None]:
    """Wait until no other command writes results into the working folder, and keep them waiting."""
    folder = os.open(os.curdir, os.O_RDONLY)
    try:
        with suppress(OSError):  # some disks cannot lock a folder
            fcntl.flock(folder, fcntl.LOCK_EX)
        yield
    finally:
        os.close(folder)


def is_well_formed(file: RemoteFile) -> bool:
    """Return whether a file's name stays below its root, and below its checkpoint."""
    name = Path(file.name)
    is_below = not name.is_absolute() and os.pardir not in name.parts and bool(name.parts)
    is_in_checkpoint = not file.checkpoint or Path(file.checkpoint) in file.path.parents
    return is_below and is_in_checkpoint and "\0" not in str(file.path)


def _check_names(machine: RemoteMachine, listing: Listing) -> None:
    for file in listing.files:
        if not is_well_formed(file) or (file.checkpoint and file.checkpoint not in listing.saves):
            raise LaunchError(
                f"{machine} names the file {format_names([os.path.join(file.root, file.name)])}",
                "expected a name that stays below its folder",
                "do not trust that machine",
            )


def _list_files(transfers: list[Transfer]) -> list[RemoteFile]:
    return [file for transfer in transfers for file in transfer.files]


def _is_growing(transfer: Transfer) -> bool:
    return not transfer.is_checkpoint and bool(EVENTS_NAME.fullmatch(transfer.destination.name))
