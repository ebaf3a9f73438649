"""Describe this machine, and run its launcher: that of the first machine, or one that joins."""

from __future__ import annotations

import gc
import os
import socket
import sys
import time
from contextlib import ExitStack, closing
from dataclasses import replace

from hf_decentral.errors import DecentralizedError
from hf_decentral.launch import addresses, config_file, devices, settings
from hf_decentral.launch.cluster import nccl, route
from hf_decentral.launch.cluster.remotes import Standby
from hf_decentral.launch.cluster.store import import_torch_quietly
from hf_decentral.launch.commands import format_torchrun_commands
from hf_decentral.launch.job.collect import Collector, Problems
from hf_decentral.launch.job.first import FirstLauncher
from hf_decentral.launch.job.joining import JoiningLauncher
from hf_decentral.launch.messages import MachineInfo, ScriptDescription
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import print_message
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.launch.remote.machine import MachineGroup
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.launch.ssh.target import SshRole
from hf_decentral.launch.sync.upload.setup import MachineSetup
from hf_decentral.launch.versions import compute_text_checksum
from hf_decentral.launch.workers.elastic import FirstMachineLost
from hf_decentral.launch.workers.supervisor import FAILED
from hf_decentral.utils.gpus import are_cpus_requested


class LocalTraining:
    """The ``Training`` of a run in which this machine trains.

    Args:
        resources: ends what is started here.
    """

    def __init__(
        self, options: LaunchOptions, program: ScriptDescription, group: MachineGroup, resources: ExitStack
    ) -> None:
        self._options = options
        self._program = program
        self._group = group
        self._resources = resources
        self._standbys: list[Standby] = []

    def prepare(self) -> None:
        """Start to choose the route, import torch, and read the settings."""
        options = self._options
        self._reason_to_tunnel = route.start_choosing_route(options, self._group.logins.targets)
        if not options.setup:
            self._start_standbys()
        import_torch_quietly()
        # A machine that joins takes the file's settings from the first one, whose flags override them.
        self._settings = settings.merge_settings_sources(
            options.settings, "" if options.join else options.config_file, options.command
        )
        self._variables = _apply_config_file(options, self._program) if options.config_file else {}

    def check(self, setup: MachineSetup | None) -> bool:
        """Count this machine's devices; in a dry run, print the equivalent commands instead."""
        having = setup.list_machines_with_gpus() if setup else []
        if having and not are_cpus_requested(os.environ) and not devices.find_gpus():
            print_message(
                f"Warning: this run would not use the GPU of {', '.join(map(str, having))}, since torch "
                "finds no local GPU. To train only remotely, press Ctrl-C and add --processes 0."
            )
        if self._options.dry_run:
            sys.stdout.write(f"{format_torchrun_commands(self._options, self._settings, self._variables)}\n")
            return False
        os.environ.update(self._variables)
        self._machine = _describe_machine(self._options, replace(self._program, settings=self._settings))
        return bool(self._machine.gpus)

    def start(self, has_new_machines: bool) -> None:
        """Start the other launchers' processes, which have only now got the code that they will run."""
        if has_new_machines:
            self._reason_to_tunnel = route.start_choosing_route(self._options, self._group.logins.targets)
        if self._options.setup:
            self._start_standbys()

    def follow(self, run: LaunchFolder) -> tuple[int, Problems]:
        """Train, and download what only the other machines have."""
        gc.freeze()  # at the exit, collecting torch's objects would take each launcher half a second
        signals = self._resources.enter_context(StopSignalRecorder())
        began = time.monotonic()
        status = FAILED
        try:
            with signals.limit_time(self._options.time_limit):
                status, unasked = self._train(signals)
        except (DecentralizedError, SystemExit):  # before any worker has started, so there is no result
            if self._options.is_typed_by_user:
                run.update(is_collected=True)
            raise
        finally:
            if self._options.is_typed_by_user:
                run.update(exit_status=status, seconds=time.monotonic() - began)
        if not self._options.is_typed_by_user:
            return status, {}
        self._resources.enter_context(signals.exit_at_once())
        self._resources.enter_context(self._group.logins.limit_silence())
        asked = [machine for machine in self._group.machines if machine.target.role.index not in unasked]
        problems = Collector(run, self._options.max_copy_mb).collect(asked, has_ended=True)
        return status, unasked | problems

    def _train(self, signals: StopSignalRecorder) -> tuple[int, dict[int, str]]:
        options = self._options
        if not options.join:
            launcher = FirstLauncher(options, self._machine, signals, self._group.logins, self._standbys)
            return launcher.run(self._reason_to_tunnel)
        endpoints = addresses.parse_endpoints(options.join)
        again = False
        while True:
            try:
                return JoiningLauncher(options, self._machine, signals).run(endpoints, again=again), {}
            except FirstMachineLost:
                again = True
                print_message("Waiting for the first machine. If it has ended, repeat its command there.")

    def _start_standbys(self) -> None:
        for target in self._group.logins.targets:
            self._standbys.append(self._resources.enter_context(closing(Standby(target))))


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
    gpus = devices.find_gpus()
    role = SshRole.read() if options.attached else SshRole()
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
