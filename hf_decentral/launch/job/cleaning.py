"""``hf-decentral clean``: remove what ``--setup`` has put on a machine, and name what else is there."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing

from hf_decentral.errors import LaunchError
from hf_decentral.launch.job.release import format_fetch_command, judge_machine
from hf_decentral.launch.output import (
    confirm,
    escape_control_characters,
    format_files,
    format_names,
    print_message,
)
from hf_decentral.launch.remote.agent.files import is_outside
from hf_decentral.launch.remote.agent.removal import remove_setup, survey_leftovers
from hf_decentral.launch.remote.agent.results import RemoteFile
from hf_decentral.launch.remote.machine import MachineGroup, RemoteMachine
from hf_decentral.launch.ssh.target import SshTarget
from hf_decentral.launch.sync.download.duplicates import find_equal_files
from hf_decentral.utils.log import format_with_unit


def clean_machines(targets: Sequence[SshTarget], is_confirmed: bool) -> int:
    """List what would be removed from each machine, remove it once that is confirmed, and return a status."""
    with closing(MachineGroup(targets)) as group:
        plans = list(map(_Removal, group.machines))
        for plan in plans:
            print_message(plan.describe())
        if not (is_confirmed or confirm("Remove these?")):
            print_message("Nothing was removed. --yes removes without a question.")
            return 1
        for plan in plans:
            plan.carry_out()
    return 0


class _Removal:
    def __init__(self, machine: RemoteMachine) -> None:
        self._machine = machine
        self._target = machine.target
        self._found = machine.call(survey_leftovers, machine.folder)
        self._check_machine_is_free()
        if self._found.is_unknown:
            raise LaunchError(
                f"there is no folder {self._target.folder} on {self._target}, though --setup has another",
                "expected the folder of that launch",
                "name it as you did there, with --ssh HOST:FOLDER",
            )
        copies = {
            RemoteFile(os.curdir, name, size, time, "") for name, (size, time) in self._found.copies.items()
        }
        self._copies = {file.name: file.size for file in self._select_equal(list(copies))}
        self._others = [
            file for file in machine.list_paths([os.curdir]).files if str(file.path) not in self._copies
        ]
        unknown = [file for file in self._others if self._found.downloaded.get(str(file.path)) != file.stamp]
        self._only_there = list(set(unknown) - self._select_equal(unknown))

    def _check_machine_is_free(self) -> None:
        reasons = judge_machine(self._machine).list_reasons()
        for reason in reasons:
            print_message(reason)
        if reasons or self._found.is_in_use:
            raise LaunchError(
                f"{self._target} has a run that is active, or whose results were not fetched",
                "it needs what would be removed",
                "wait for its end or stop it, and fetch its results; `hf-decentral status` lists the runs",
            )

    def _select_equal(self, files: list[RemoteFile]) -> set[RemoteFile]:
        known = {file for file in files if file.has_copy_at(file.path)}
        return known | find_equal_files(self._machine, [file for file in files if file not in known])

    def describe(self) -> str:
        lines = []
        if size := self._found.installed_bytes:
            lines.append(f"remove the environments in {self._found.cache} ({format_with_unit(size, 'B')})")
        if self._copies:
            lines.append(f"remove the copies of {_describe_files(self._copies)}")
        if not lines:
            lines.append("nothing of --setup is left")
        if self._only_there:
            files = _describe_remote_files(self._only_there)
            lines.append(f"keep what is missing or different locally: {files}")
        if also_here := list(set(self._others) - set(self._only_there)):
            lines.append(f"keep the results that were downloaded: {_describe_remote_files(also_here)}")
        for path, size in self._found.others.items():
            lines.append(f"keep {path} ({format_with_unit(size, 'B')}), which may hold your data")
        return escape_control_characters(
            "\n  ".join([f"On {self._target}, in {self._target.folder}:", *lines])
        )

    def carry_out(self) -> None:
        self._check_machine_is_free()  # the question may have been open for long
        self._machine.call(remove_setup, folder=self._target.folder, copies=list(self._copies))
        print_message(f"The set-up is removed from {self._target}.")
        if self._only_there:
            line = format_fetch_command(
                self._target, paths=_fold([str(own.path) for own in self._only_there])
            )
            print_message(f"To fetch what is only on the remote machine:\n\n    {line}\n")


def _fold(names: Sequence[str]) -> list[str]:
    return sorted({name if is_outside(name) else name.partition("/")[0] for name in names})


def _describe_files(sizes: dict[str, int]) -> str:
    amount = format_files(sizes.values())
    return f"{amount} in {format_names(_fold(list(sizes)), 20)}"


def _describe_remote_files(files: Sequence[RemoteFile]) -> str:
    return _describe_files({str(file.path): file.size for file in files})
