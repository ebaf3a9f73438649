"""Fetch all machines' results at the end of a run, and say whether the machines can be stopped."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path

from hf_decentral.errors import LaunchError
from hf_decentral.launch.master import SharedLogins
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import escape_control_characters, format_names, get_first_line, print_message
from hf_decentral.launch.record import LaunchRecord
from hf_decentral.launch.results.fetching import Outcome, ResultFetcher
from hf_decentral.launch.results.listing import Search
from hf_decentral.launch.results.outputs import OutputFolders
from hf_decentral.launch.results.placement import Placement
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.remote.files import is_outside, list_absent
from hf_decentral.launch.ssh import SshTarget
from hf_decentral.utils.log import format_with_unit


def get_side_folder(record: LaunchRecord, target: SshTarget) -> Path:
    """Return the folder for those of a machine's files that have no place in an output folder."""
    return record.folder / f"{target.role.index}-{target.plain_name}"


def fetch_from(fetcher: ResultFetcher, target: SshTarget, search: Search, placement: Placement) -> Outcome:
    """Connect to a machine, and fetch its files."""
    try:
        with closing(SetupConnection(target)) as connection:
            return fetcher.fetch(connection, search, placement)
    except LaunchError as error:
        return Outcome(problem=get_first_line(error))


class RunEnding:
    """The results of a run in which this machine has trained too.

    Args:
        began: the time of the run's start, by ``time.time``.
    """

    def __init__(self, options: LaunchOptions, record: LaunchRecord, began: float) -> None:
        self._options, self._record = options, record
        self._outputs = OutputFolders([*record.list_outputs(), options.output_dir])
        # Without --setup, the working folder there may be a home folder, to which others write too.
        roots = [*map(str, self._outputs.there), *[os.curdir] * options.setup]
        self._search = Search(roots, began, most_bytes=options.max_copy_mb * 1e6)
        self._targets: Sequence[SshTarget] = []
        self._outcomes: list[Outcome] = []

    def fetch(self, targets: Sequence[SshTarget], unasked: Mapping[int, str]) -> None:
        """Fetch what only the other machines have.

        Args:
            unasked: why not to ask a machine, by its position in ``--ssh``.
        """
        self._targets, fetcher = targets, ResultFetcher(self._record)
        for target in targets if self._search.roots else ():
            placement = Placement(self._outputs, get_side_folder(self._record, target))
            reason = unasked.get(target.role.index)
            self._outcomes.append(
                Outcome(problem=reason) if reason else fetch_from(fetcher, target, self._search, placement)
            )

    def print_verdict(self) -> bool:
        """Print the run's last line, and return whether all results are here."""
        if not self._search.roots:
            print_message(
                f"No output folder is known, so what the script wrote on {_join(self._targets)} stays there."
            )
            return False
        return print_verdict(self._targets, self._outcomes, self._search)


def fetch_paths(targets: Sequence[SshTarget], paths: Sequence[str]) -> bool:
    """Fetch the machines' files below some paths, of any age and size; return whether all are here.

    Raises:
        LaunchError: a machine does not answer, or none has one of the paths.
    """
    if not all(paths):
        raise LaunchError(
            "an empty path was given", "expected a file or folder", "write . for the whole folder"
        )
    record, search = LaunchRecord(), Search(paths, None)
    fetcher, outcomes, absent = ResultFetcher(record), [], set(paths)
    with closing(SharedLogins([target.forbid_agent() for target in targets])) as logins:
        for target in logins.targets:
            placement = Placement(OutputFolders(paths), get_side_folder(record, target), is_whole=True)
            with closing(SetupConnection(target)) as connection:
                absent &= set(connection.call(list_absent, folder=target.folder, names=list(paths)))
                outcomes.append(fetcher.fetch(connection, search, placement))
    if absent:
        raise LaunchError(
            f"there is no {format_names(sorted(absent))} on {_join(targets)}",
            f"expected a path in {targets[0].folder} there",
            "correct it, or name the launch's folder with --ssh HOST:FOLDER",
        )
    return print_verdict(targets, outcomes, search)


def _join(targets: Sequence[SshTarget]) -> str:
    return ", ".join(dict.fromkeys(map(str, targets)))


def format_fetch_command(target: SshTarget, paths: Sequence[str]) -> str:
    """Return the command that fetches some paths of a machine."""
    client = [] if target.client == ["ssh"] else ["--ssh-command", shlex.join(target.client)]
    named = [f"./{path}" if path.startswith("-") else path for path in paths]
    words = ["hf-decentral", "fetch", "--ssh", f"{target.host}:{target.folder}", *client, *named]
    return escape_control_characters(shlex.join(words))


def print_verdict(
    targets: Sequence[SshTarget],
    outcomes: Sequence[Outcome],
    search: Search,
) -> bool:
    """Say whether it is safe to stop the machines, and else how to fetch the rest. Return whether it is."""
    unsafe = []
    for target, outcome in zip(targets, outcomes, strict=True):
        if outcome.problem:
            paths = list(search.roots)
            cause = f"{target} may have files that are not here: {outcome.problem}."
        elif outcome.too_large:
            files = (file for own in outcome.too_large for file in own.files)
            paths = list(
                dict.fromkeys(own.path.parts[0] if own.root == os.curdir else own.root for own in files)
            )
            size = format_with_unit(sum(own.size for own in outcome.too_large), "B")
            limit = f"{search.most_bytes / 1e6:g} MB"
            cause = f"{size} exist only on {target}, and a launch fetches at most {limit}."
        else:
            continue
        unsafe.append(target)
        print_message(f"{cause} To fetch them:\n\n    {format_fetch_command(target, paths)}\n")
    if unsafe:
        print_message(f"It is not safe yet to stop renting {_join(unsafe)}.")
    else:
        print_message(
            f"All results in {_describe_scope(search)} are here. It is safe to stop renting {_join(targets)}."
        )
    return not unsafe


def _describe_scope(search: Search) -> str:
    """Return the folders that were searched, since a script may have written elsewhere too."""
    if os.curdir not in search.roots:
        return format_names(search.roots)
    outside = format_names(filter(is_outside, search.roots))
    return f"the working folder and {outside}" if outside else "the working folder"
