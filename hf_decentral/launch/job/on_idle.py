"""Check and arm ``--on-idle``, whose watcher is ``remote/agent/idle.py``."""

from __future__ import annotations

import os

from hf_decentral.errors import LaunchError
from hf_decentral.launch.job.on_finish import find_program
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import format_names, print_message
from hf_decentral.launch.remote.agent import idle
from hf_decentral.launch.remote.connection import write_program
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.sync.upload.inputs import list_possible_outputs

_ADVICE = "name a folder on a volume, such as --ssh HOST:/workspace/tune on RunPod"


def check_disk(machine: RemoteMachine, options: LaunchOptions, is_first_copy: bool) -> None:
    """Warn once if results would lie on a disk that a stop erases; with ``--on-idle``, raise instead."""
    if not (options.on_idle or is_first_copy):
        return
    # A path that exists already may be an input. The watcher checks again before it runs the command.
    paths = [os.curdir, options.output_dir, *machine.list_absent(list_possible_outputs(options))]
    if not (temporary := machine.call(idle.list_temporary_paths, machine.folder, list(filter(None, paths)))):
        return
    named = format_names([machine.folder] if os.curdir in temporary else temporary)
    given = f"{named} on {machine} lies on a temporary disk"
    if options.on_idle:
        raise LaunchError(
            f"--on-idle was given, but {given}", "stopping the machine would erase the results", _ADVICE
        )
    print_message(f"Warning: {given}, which a stop or restart may erase. To keep results, {_ADVICE}.")


def start_watcher(machine: RemoteMachine, options: LaunchOptions, run_id: str) -> None:
    """Have the command run when the machine becomes idle. Call it after the upload, which may bring it."""
    program = find_program(options.on_idle)
    if program and not machine.call(idle.can_find_program, machine.folder, program):
        raise LaunchError(
            f"--on-idle begins with {program}, which is not found or not executable on {machine}",
            "expected a command that runs on each rented machine",
            "correct it, or install it there",
        )
    request = idle.IdleRequest(run_id, machine.folder, options.on_idle, options.idle_seconds)
    machine.call(idle.start_watcher, request, write_program(idle.watch, request))
