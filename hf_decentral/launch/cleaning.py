"""``hf-decentral clean``: remove what ``--setup`` has put on a machine, and name what else is there."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack, closing
from typing import Any

from hf_decentral.errors import LaunchError
from hf_decentral.launch.master import SharedLogins
from hf_decentral.launch.output import (
    confirm,
    escape_control_characters,
    format_count,
    format_names,
    print_message,
)
from hf_decentral.launch.record import LaunchRecord
from hf_decentral.launch.results.ending import format_fetch_command, get_side_folder
from hf_decentral.launch.results.listing import FarFile, Listing, Search, find_equal_files, list_files
from hf_decentral.launch.results.outputs import OutputFolders
from hf_decentral.launch.results.placement import Placement, nest
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.remote.files import is_outside
from hf_decentral.launch.setup.remote.removal import remove_setup, survey_leftovers
from hf_decentral.launch.setup.remote.runs import read_run
from hf_decentral.launch.ssh import SshTarget
from hf_decentral.utils.log import format_with_unit


def clean_machines(targets: Sequence[SshTarget], is_confirmed: bool) -> int:
    """List what would be removed from each machine, remove it once that is confirmed, and return a status."""
    with ExitStack() as stack:
        logins = stack.enter_context(closing(SharedLogins([target.forbid_agent() for target in targets])))
        plans = [_Removal(stack.enter_context(closing(SetupConnection(own)))) for own in logins.targets]
        for plan in plans:
            print_message(plan.describe())
        if not (is_confirmed or confirm("Remove these?")):
            print_message("Nothing was removed. --yes removes without a question.")
            return 1
        for plan in plans:
            plan.carry_out()
    return 0


class _Removal:
    def __init__(self, connection: SetupConnection) -> None:
        self._connection, self._target = connection, connection.target
        self._found: dict[str, Any] = connection.call(survey_leftovers, folder=self._target.folder)
        run = connection.call(read_run, folder=self._target.folder)
        if self._found["is_in_use"] or (run and not run["is_closed"]):
            raise LaunchError(
                f"{self._target} has a run that is active, or whose results were not fetched",
                "it needs what would be removed",
                "repeat its launch command, which attaches to it, or wait for its end",
            )
        if self._found["is_unknown"]:
            raise LaunchError(
                f"there is no folder {self._target.folder} on {self._target}, though --setup has another",
                "expected the folder of that launch",
                "name it as you did there, with --ssh HOST:FOLDER",
            )
        copies = {
            FarFile(os.curdir, name, size, time, "") for name, (size, time) in self._found["copies"].items()
        }
        known = {file for file in copies if file.has_copy_at(file.path)}
        known |= find_equal_files(connection, list(copies - known))
        self._copies = {file.name: file.size for file in known}
        listing = list_files(connection, Search([os.curdir], None))
        self._others = [file for file in listing.files if str(file.path) not in self._copies]
        self._only_there = self._list_unfetched(listing._replace(files=self._others))

    def _list_unfetched(self, listing: Listing) -> list[FarFile]:
        """Return the files that a launch would fetch, and that no launch has put aside."""
        sides = [get_side_folder(record, self._target) for record in LaunchRecord.list_earlier()]
        placement = Placement(OutputFolders([os.curdir]), get_side_folder(LaunchRecord(), self._target))
        wanted = (file for transfer in placement.list_transfers(listing, None) for file in transfer.files)
        files = [own for own in wanted if not any(own.has_copy_at(nest(side, own.path)) for side in sides)]
        equal = find_equal_files(self._connection, files)
        return [file for file in files if file not in equal]

    def describe(self) -> str:
        lines = []
        if size := self._found["installed_bytes"]:
            lines.append(f"remove the environments in {self._found['cache']} ({format_with_unit(size, 'B')})")
        if self._copies:
            lines.append(f"remove the copies of {_describe_files(self._copies)}")
        if not lines:
            lines.append("nothing of --setup is left")
        if self._only_there:
            lines.append(f"keep what is not here, or differs: {_describe_far_files(self._only_there)}")
        if also_here := list(set(self._others) - set(self._only_there)):
            lines.append(
                f"keep what the script wrote, whose results are here: {_describe_far_files(also_here)}"
            )
        for path, size in self._found["others"].items():
            lines.append(f"keep {path} ({format_with_unit(size, 'B')}), which may hold your data")
        return escape_control_characters(
            "\n  ".join([f"On {self._target}, in {self._target.folder}:", *lines])
        )

    def carry_out(self) -> None:
        self._connection.call(remove_setup, folder=self._target.folder, copies=list(self._copies))
        print_message(f"The set-up is removed from {self._target}.")
        if self._only_there:
            line = format_fetch_command(self._target, _fold([str(own.path) for own in self._only_there]))
            print_message(f"To fetch what is only there:\n\n    {line}\n")


def _fold(names: Sequence[str]) -> list[str]:
    return sorted({name if is_outside(name) else name.partition("/")[0] for name in names})


def _describe_files(sizes: dict[str, int]) -> str:
    amount = f"{format_count(len(sizes), 'file')} ({format_with_unit(sum(sizes.values()), 'B')})"
    return f"{amount} in {format_names(_fold(list(sizes)), 20)}"


def _describe_far_files(files: Sequence[FarFile]) -> str:
    return _describe_files({str(file.path): file.size for file in files})
