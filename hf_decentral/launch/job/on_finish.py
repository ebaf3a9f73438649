"""Check and run the command of ``--on-finish``, which usually ends a rental."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.launch.options import LaunchOptions, split_command
from hf_decentral.launch.output import print_message
from hf_decentral.launch.remote.agent.files import hash_files, read_stamp
from hf_decentral.launch.remote.agent.results import CHECKPOINT_NAME
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.sync.download.outputs import is_data_file
from hf_decentral.launch.versions import compute_files_checksum

_FIND = 'p=$(command -v -- "$0") && case $p in */*) [ -x "$p" ] ;; esac'


def check_commands(options: LaunchOptions) -> None:
    """Raise a SettingsError for a mistyped command, which would otherwise show only after the run."""
    for flag, command in (("--on-finish", options.on_finish), ("--on-idle", options.on_idle)):
        if command and _run_quietly("-n", "-c", command):
            raise SettingsError(
                f"{flag} is no valid command of sh", "expected one line for a shell", "correct it"
            )
    if (program := find_program(options.on_finish)) and _run_quietly("-c", _FIND, program):
        raise SettingsError(
            f"--on-finish begins with {program}, which is not found or not executable",
            "expected a command that runs on this machine",
            "correct it",
        )


def find_program(command: str) -> str:
    """Return the program with which a command begins, or "" if only a shell can tell."""
    program = next((word for word in split_command(command) if not re.match(r"\w+=", word)), "")
    return program if re.fullmatch(r"[\w./-]+", program) else ""


def _run_quietly(*arguments: str) -> int:
    return subprocess.run(["sh", *arguments], stdin=subprocess.DEVNULL, capture_output=True).returncode


def list_edited_files(machine: RemoteMachine, run: LaunchFolder) -> list[str]:
    """Return the uploaded files that were changed locally since, and that the run has therefore not seen."""
    launch = run.launch
    uploaded = run.read_stamps("uploaded")
    if not uploaded:
        known = {name: checksum for name, checksum in launch.checksums.items() if os.path.isfile(name)}
        return [name for name, checksum in known.items() if compute_files_checksum(Path(name)) != checksum]
    changed = [name for name, stamp in uploaded.items() if read_stamp(name) != stamp]
    outputs = [Path(name) for name in run.list_outputs() if name != os.curdir]
    named = [Path(os.path.relpath(part)) for word in launch.script for part in word.split("=", 1) if part]
    downloads = [other.read_stamps("downloaded") for other in LaunchFolder.list_runs()] if changed else []

    def is_result(name: str) -> bool:
        path = Path(name)
        # Local workers rewrite files such as results.json, which nothing tells from an edit.
        may_be_rewritten = (
            not launch.is_detached and is_data_file(path) and not any(map(path.is_relative_to, named))
        )
        is_downloaded = any(stamps.get(name) == read_stamp(name) for stamps in downloads)
        return may_be_rewritten or is_downloaded or any(map(path.is_relative_to, outputs))

    changed = [name for name in changed if not (is_result(name) or CHECKPOINT_NAME.search(name))]
    local = hash_files(os.curdir, changed)
    remote = machine.hash_files(changed)
    return [name for name in changed if local.get(name) != remote.get(name)]


def remind_of_on_finish(run: LaunchFolder) -> None:
    """Say so if a run was collected without its command, since the user may count on that."""
    if run.launch.on_finish:
        print_message(f"The --on-finish of run {run.id} was not run, so its machines may still be rented.")


def run_on_finish(command: str) -> None:
    """Run the command.

    Raises:
        LaunchError: it has failed.
    """
    # Some providers' commands exit with 0 when they are refused.
    print_message("Running the command of --on-finish. Check its output: status 0 does not prove a stop.")
    if failure := subprocess.run(command, shell=True, stdin=subprocess.DEVNULL).returncode:
        raise LaunchError(
            f"the run has finished, but the command of --on-finish ended with status {failure}",
            "expected status 0",
            "the machines may still be rented, so check that",
        )
