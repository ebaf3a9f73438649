"""Set up the machines of a detached run, and start its launcher on the first one."""

from __future__ import annotations

import os
import secrets
import sys
from contextlib import closing
from typing import Any

from hf_decentral.checkpoint.rescue import CALL_VARIABLE, RESUME_VARIABLE
from hf_decentral.errors import LaunchError
from hf_decentral.launch import commands, config_file, devices, settings
from hf_decentral.launch.detached.peers import RunKey
from hf_decentral.launch.detached.run import RunConnection
from hf_decentral.launch.messages import ScriptDescription
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import print_message
from hf_decentral.launch.setup.inputs import find_checkpoint_kept_aside
from hf_decentral.launch.setup.machines import MachineSetup
from hf_decentral.launch.setup.remote.results import make_relative
from hf_decentral.launch.setup.remote.runs import start_run
from hf_decentral.launch.ssh import ENVIRONMENT_VARIABLE
from hf_decentral.utils.launched import DETACHED_VARIABLE, OUTPUTS_VARIABLE


class RunRequest:
    """The run that the user's command asks for.

    Attributes:
        identity: what is equal for two commands that mean the same run. It holds no secret.
    """

    def __init__(self, options: LaunchOptions, program: ScriptDescription) -> None:
        self._options, self._program = options, program
        if options.config_file:  # its errors come before the installation
            settings.merge_settings_sources(options.settings, options.config_file)
            config_file.read_accelerate_variables(options.config_file)
        self._words = commands.make_detached_args(options, settings.merge_settings_sources(options.settings))
        self.identity = [options.ssh[1:], self._words, {name: os.environ[name] for name in options.env_names}]
        self.checksums = {program.script: program.digest, **program.files}

    def start(self, run: RunConnection) -> None:
        """Print the plan and, unless this is a dry run, carry it out and start the launcher."""
        _resume_from_checkpoint_kept_aside(self._options)
        with closing(MachineSetup(self._options, self._program, run.targets)) as setup:
            setup.print_plans()
            uses_gpus = self._choose_devices(setup, run)
            first, *peers = run.targets
            if peers:
                print_message(
                    f"{first} logs in to {', '.join(map(str, peers))} by a key that is made for this run "
                    "and removed at its end. Your own key and agent stay here."
                )
            if self._options.dry_run:
                sys.stdout.write(f"# On {first}, with flags that name the machines:\n")
                sys.stdout.write(
                    f"{commands.format_shell_command(['hf-decentral', 'launch', *self._words])}\n"
                )
                return
            with closing(RunKey(run)) as test:  # not kept through the installation, which may be interrupted
                test.install()
            setup.carry_out(uses_gpus)
        with closing(RunKey(run)) as key:
            key.install()
            self._start_launcher(run, key, uses_gpus)

    def _choose_devices(self, setup: MachineSetup, run: RunConnection) -> bool:
        """Return whether the run uses GPUs, which this machine's own devices do not decide."""
        path = self._options.config_file
        if devices.are_cpus_requested(
            {**os.environ, **(config_file.read_device_variables(path) if path else {})}
        ):
            return False
        having = setup.list_machines_with_gpus()
        if having and (lacking := [target for target in run.targets if target not in having]):
            raise LaunchError(
                f"`nvidia-smi` finds a GPU on {having[0]}, but none on {lacking[0]}",
                "all machines train on GPUs, or all on CPUs",
                "start that container with its GPUs, or put CUDA_VISIBLE_DEVICES= before the command",
            )
        if not having:
            print_message(f"`nvidia-smi` finds no GPU on {run.targets[0]}, so torch is installed for CPUs.")
        return bool(having)

    def _start_launcher(self, run: RunConnection, key: RunKey, uses_gpus: bool) -> None:
        first = run.targets[0]
        variables = dict(first.variables)
        shared = {
            name: os.environ[name] for name in devices.CPU_VARIABLES if name in os.environ and not uses_gpus
        }
        variables |= {**shared, DETACHED_VARIABLE: "1", ENVIRONMENT_VARIABLE: first.environment_key}
        # Its launcher passes these on to the others, as this one does to it.
        passed: list[str] = []
        if run.targets[1:]:
            for name in [*first.variables, *shared]:
                passed += ["--secret" if name in self._options.secret else "--env", name]
        variables |= {
            name: os.environ[name] for name in (RESUME_VARIABLE, CALL_VARIABLE) if name in os.environ
        }
        if os.path.exists(resumed := variables.get(RESUME_VARIABLE, "")):
            variables[RESUME_VARIABLE] = make_relative(os.curdir, resumed)
        description: dict[str, Any] = {
            "name": secrets.token_hex(8),
            "identity": self.identity,
            "checksums": self.checksums,
            "key": key.comment,
            "outputs_variable": OUTPUTS_VARIABLE,
        }
        command = [first.start_script, "launch", *key.make_flags(), *passed, *self._words]
        clean_up = key.make_clean_up_script()
        run.call(start_run, description=description, command=command, variables=variables, clean_up=clean_up)
        key.hand_over()


def _resume_from_checkpoint_kept_aside(options: LaunchOptions) -> None:
    """Name the copy here of a checkpoint whose folder has no place here. A new machine would lack it."""
    if not (aside := find_checkpoint_kept_aside(options)):
        return
    wanted = os.environ.get(RESUME_VARIABLE, "")
    if wanted == "auto" or (
        wanted and not os.path.exists(wanted) and aside.endswith(f"/{wanted.lstrip('./')}")
    ):
        os.environ[RESUME_VARIABLE] = aside
    elif not wanted:
        print_message(f"The checkpoint {aside} is sent only with {RESUME_VARIABLE}=auto before the command.")
