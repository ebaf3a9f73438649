"""Check the command of ``hf-decentral launch``, describe this machine, and run its launcher."""

from __future__ import annotations

import gc
import math
import os
import platform
import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing, nullcontext
from dataclasses import replace

from hf_decentral.errors import LaunchError
from hf_decentral.launch import addresses, config_file, devices, nccl, route, settings
from hf_decentral.launch.detached.launcher import launch_detached
from hf_decentral.launch.dry_run import format_torchrun_commands
from hf_decentral.launch.elastic import FirstMachineLost
from hf_decentral.launch.first import FirstLauncher
from hf_decentral.launch.machine import JoiningLauncher
from hf_decentral.launch.master import SharedLogins
from hf_decentral.launch.messages import MachineInfo, ScriptDescription
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import print_message
from hf_decentral.launch.record import LaunchRecord
from hf_decentral.launch.results.on_finish import check_on_finish
from hf_decentral.launch.script import build_script_description
from hf_decentral.launch.setup import inputs
from hf_decentral.launch.setup.machines import MachineSetup
from hf_decentral.launch.shell import IMPORT_PATH_VARIABLE
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.launch.ssh import SshRole, SshTarget
from hf_decentral.launch.standby import Standby
from hf_decentral.launch.store import import_torch_quietly
from hf_decentral.launch.versions import compute_text_checksum
from hf_decentral.utils.launched import is_in_detached_run


def launch(options: LaunchOptions) -> int:
    """Run ``hf-decentral launch`` on this machine: connect to the other machines, run the local workers, and
    return the exit status.

    Raises:
        DecentralizedError: training cannot start.
    """
    if platform.system() != "Linux":
        raise LaunchError(
            f"this machine runs {platform.system()}", "the launcher needs Linux", "use WSL2 or a container"
        )
    # Validate the input before importing torch, which takes seconds.
    program = build_script_description(options)
    if options.join:
        addresses.parse_endpoints(options.join)
    addresses.get_socket_ifname_address()
    check_on_finish(options)
    for flag in options.misplaced_launcher_flags:
        print_message(
            f"{flag} goes to the script, since it follows its name. The launcher's flags come before it."
        )
    os.environ.update(entry.partition("=")[::2] for entry in options.env if "=" in entry)
    inside = inputs.split_python_path()[0] if options.setup else []
    targets = options.parse_ssh_targets({IMPORT_PATH_VARIABLE: os.pathsep.join(inside)} if inside else {})
    # A launcher that another machine has started prints to that one's log.
    keeps_log = not (options.dry_run or options.attached or is_in_detached_run())
    record = LaunchRecord()
    with record.keep_output(options.command) if keeps_log else nullcontext():
        if options.secret:
            print_message(f"Passing on {', '.join(options.secret)}, which each machine's owner can read.")
        if options.is_detached:
            return launch_detached(options, program, targets, record)
        # The run's timeout is not known yet. The launcher ends a connection itself when its machine is lost.
        needed = targets if options.setup or not options.dry_run else []
        with closing(SharedLogins(needed, math.inf)) as logins:
            return _train_here_too(options, program, logins, record)


def _train_here_too(
    options: LaunchOptions, program: ScriptDescription, logins: SharedLogins, record: LaunchRecord
) -> int:
    targets = logins.targets
    with ExitStack() as stack:
        machines = closing(MachineSetup(options, program, targets)) if options.setup else nullcontext()
        with machines as setup, logins.limit_silence():
            reason_to_tunnel = route.start_choosing_route(options, targets)
            standbys = [] if setup else _start_standbys(targets, stack)
            import_torch_quietly()
            # A machine that joins takes the file's settings from the first one, whose flags override them.
            named = settings.merge_settings_sources(
                options.settings, "" if options.join else options.config_file
            )
            variables = _apply_config_file(options, program) if options.config_file else {}
            if setup:
                setup.print_plans()
                _warn_of_unused_gpus(setup)
            if options.dry_run:
                sys.stdout.write(f"{format_torchrun_commands(options, named, variables)}\n")
                return 0
            os.environ.update(variables)
            machine = _describe_machine(options, replace(program, settings=named))
            if setup:  # only afterwards do the machines have the code that they will run
                if setup.carry_out(uses_gpus=bool(machine.gpus)):
                    reason_to_tunnel = route.start_choosing_route(options, targets)
                standbys = _start_standbys(targets, stack)
        gc.freeze()  # at the exit, collecting torch's objects would take each launcher half a second
        signals = stack.enter_context(StopSignalRecorder())
        if options.join:
            return _join(options, machine, signals, addresses.parse_endpoints(options.join))
        return FirstLauncher(options, machine, signals, logins, standbys, record).run(reason_to_tunnel)


def _warn_of_unused_gpus(setup: MachineSetup) -> None:
    if devices.are_cpus_requested(os.environ) or not (having := setup.list_machines_with_gpus()):
        return
    if not devices.find_gpus():
        print_message(
            f"Warning: this run would not use the GPU of {', '.join(map(str, having))}, since torch finds "
            "none here. To train only there, press Ctrl-C and add --processes 0."
        )


def _join(
    options: LaunchOptions,
    machine: MachineInfo,
    signals: StopSignalRecorder,
    endpoints: list[addresses.Endpoint],
) -> int:
    again = False
    while True:
        try:
            return JoiningLauncher(options, machine, signals).run(endpoints, again=again)
        except FirstMachineLost:
            again = True
            print_message("Waiting for the first machine. If it has ended, repeat its command there.")


def _start_standbys(targets: Sequence[SshTarget], stack: ExitStack) -> list[Standby]:
    return [stack.enter_context(closing(Standby(target))) for target in targets]


def _apply_config_file(options: LaunchOptions, program: ScriptDescription) -> dict[str, str]:
    """Select the launch file's devices, add it to the files to compare, and return all its variables."""
    path = options.config_file
    own = config_file.read_device_variables(path)
    os.environ.update(own)
    common = config_file.read_accelerate_variables(path)
    program.files[path] = compute_text_checksum(repr(sorted(common.items())).encode())
    if not options.join:
        print_message(f"Using {path}, except for its addresses and its numbers of machines and processes.")
    return own | common


def _describe_machine(options: LaunchOptions, program: ScriptDescription) -> MachineInfo:
    gpus, role = devices.find_gpus(), SshRole.read() if options.attached else SshRole()
    return MachineInfo(
        id="",
        host=socket.gethostname(),
        folder=os.getcwd(),
        address="",
        probe_port=0,
        gpus=gpus,
        cores=devices.count_cores(),
        processes=devices.choose_num_processes(options.processes, len(gpus)),
        program=program,
        python=sys.executable,
        ssh_index=role.index,
        tunnelled=role.tunnelled,
        nccl=nccl.find_nccl_version() if gpus else "",
        nccl_address=nccl.find_preset_address() if gpus else "",
    )
