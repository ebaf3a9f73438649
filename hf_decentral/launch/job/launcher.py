"""Check the command of ``hf-decentral launch``, open its log or record, and run its phases."""

from __future__ import annotations

import math
import os
import platform
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace

from hf_decentral.errors import LaunchError
from hf_decentral.features.elastic.lighthouse import require_torchft
from hf_decentral.launch import addresses
from hf_decentral.launch.guard import RUN_LOCK_VARIABLE
from hf_decentral.launch.job.detached import DetachedTraining
from hf_decentral.launch.job.local import LocalTraining
from hf_decentral.launch.job.on_finish import check_commands
from hf_decentral.launch.job.phases import Job
from hf_decentral.launch.messages import ScriptDescription
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import print_message
from hf_decentral.launch.remote.launch_folder import LaunchFolder, find_current_run
from hf_decentral.launch.remote.machine import MachineGroup
from hf_decentral.launch.script import build_script_description
from hf_decentral.launch.ssh.shell import IMPORT_PATH_VARIABLE
from hf_decentral.launch.ssh.target import SshTarget
from hf_decentral.launch.sync.upload import inputs
from hf_decentral.utils.launched import OUTPUTS_VARIABLE, RUN_VARIABLE, is_in_detached_run


def launch(options: LaunchOptions) -> int:
    """Run ``hf-decentral launch`` on this machine: connect to the other machines, run the local workers, and
    return the exit status.

    Raises:
        DecentralizedError: training cannot start.
    """
    if platform.system() != "Linux" and not options.is_detached:
        raise LaunchError(
            f"this machine runs {platform.system().replace('Darwin', 'macOS')}, and would train too",
            "only Linux machines can train in a launch",
            "train on remote ones with `hf-decentral launch --setup --processes 0 --ssh HOST SCRIPT`",
        )
    # Validate the input before importing torch, which takes seconds.
    program = build_script_description(options)
    if options.join:
        addresses.parse_endpoints(options.join)
    addresses.get_socket_ifname_address()
    check_commands(options)
    for flag in options.misplaced_launcher_flags:
        print_message(
            f"{flag} goes to the script, since it follows its name. The launcher's flags come before it."
        )
    os.environ.update(entry.partition("=")[::2] for entry in options.env if "=" in entry)
    folder = LaunchFolder()
    targets = _parse_targets(options, folder)
    run = None if options.is_typed_by_user else find_current_run()
    with ExitStack() as stack:
        if run:  # this is a machine of --ssh, whose record shows the run as active meanwhile
            os.environ.update({OUTPUTS_VARIABLE: str(run.outputs), RUN_LOCK_VARIABLE: str(run.lock)})
            stack.enter_context(run.start())
        elif options.is_typed_by_user and not options.dry_run:
            stack.enter_context(folder.keep_output(options.command))
        status = _run_job(options, program, targets, folder)
        if run:
            run.write_status(status)
    return status


def _parse_targets(options: LaunchOptions, folder: LaunchFolder) -> list[SshTarget]:
    variables = {RUN_VARIABLE: folder.id} if options.is_typed_by_user else {}
    if options.setup and (inside := inputs.split_python_path()[0]):
        variables[IMPORT_PATH_VARIABLE] = os.pathsep.join(inside)
    targets = options.parse_ssh_targets(variables)
    targets = [replace(target, is_restricted=is_in_detached_run()) for target in targets]
    return targets if options.setup or not options.dry_run else []


def _run_job(
    options: LaunchOptions, program: ScriptDescription, targets: Sequence[SshTarget], folder: LaunchFolder
) -> int:
    if options.secret:
        print_message(f"Passing on {', '.join(options.secret)}, which each machine's owner can read.")
    if options.is_detached:
        with closing(MachineGroup([target.forbid_agent() for target in targets])) as group:
            return Job(options, program, group, folder).run(DetachedTraining(options, group, folder.id))
    if options.elastic and not options.join:
        require_torchft()  # before a machine is set up
    # The run's timeout is not known yet. The launcher ends a connection itself when its machine is lost.
    with closing(MachineGroup(targets, math.inf)) as group, ExitStack() as resources:
        return Job(options, program, group, folder).run(LocalTraining(options, program, group, resources))
