"""``launch --setup --processes 0``: start a run that only the remote machines train.

The first machine of ``--ssh`` runs the usual launcher, detached from its ssh connection. This one reads its
output from a file, so it can leave and return at any time.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing

from hf_decentral.errors import LaunchError
from hf_decentral.job.checkpoint.launcher_files import CALL_VARIABLE, RESUME_VARIABLE
from hf_decentral.launch import commands, config_file, settings
from hf_decentral.launch.job.collect import Problems
from hf_decentral.launch.job.follow import RunFollower
from hf_decentral.launch.job.peers import RunKey
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import print_message
from hf_decentral.launch.remote.agent.files import make_relative
from hf_decentral.launch.remote.agent.idle import ends_processes_at_logout
from hf_decentral.launch.remote.agent.runs import DetachedLauncher
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.launch.remote.machine import MachineGroup
from hf_decentral.launch.ssh.target import ENVIRONMENT_VARIABLE
from hf_decentral.launch.sync.upload.inputs import find_checkpoint_kept_aside
from hf_decentral.launch.sync.upload.setup import MachineSetup
from hf_decentral.launch.workers.random_seed import choose_random_seed
from hf_decentral.utils.gpus import CPU_VARIABLES, are_cpus_requested
from hf_decentral.utils.launched import DETACHED_VARIABLE, RANDOM_SEED_VARIABLE


class DetachedTraining:
    """The ``Training`` of a run in which the local machine does not train."""

    def __init__(self, options: LaunchOptions, group: MachineGroup, run_id: str) -> None:
        self._options = options
        self._group = group
        self._id = run_id
        self._uses_gpus = False
        with_file = settings.merge_settings_sources(options.settings, options.config_file)
        self._peer_words = commands.make_peer_args(options, with_file)
        if options.config_file:  # its errors come before the installation
            config_file.read_accelerate_variables(options.config_file)
        named = settings.add_hash_seed(settings.merge_settings_sources(options.settings, "", options.command))
        self._words = commands.make_detached_args(options, named)
        _resume_from_checkpoint_kept_aside(options)
        self._random_seed = choose_random_seed(options, named)

    def prepare(self) -> None:
        """Do nothing: such a run needs no local torch."""

    def check(self, setup: MachineSetup | None) -> bool:
        """Choose the devices, and try the first machine's login to the others."""
        self._uses_gpus = setup is not None and self._should_use_gpus(setup)
        first, *peers = self._group.machines
        if peers:
            print_message(
                f"{first} logs in to {', '.join(map(str, peers))} by a key that is made for this run, "
                "starts nothing else, and is removed at its end. "
                "Your own key and agent stay on the local machine."
            )
        if self._options.dry_run:
            line = commands.format_shell_command(["hf-decentral", "launch", *self._words])
            sys.stdout.write(f"# On {first}, with flags that name the machines:\n{line}\n")
        else:
            # Not kept through the installation, which may be interrupted.
            with closing(self._make_key()) as test:
                test.install()
        return self._uses_gpus

    def start(self, has_new_machines: bool) -> None:
        """Start the first machine's launcher."""
        first = self._group.logins.targets[0]
        variables = self._list_shared_variables()
        variables |= {DETACHED_VARIABLE: "1", ENVIRONMENT_VARIABLE: first.environment_key}
        variables[RANDOM_SEED_VARIABLE] = self._random_seed
        # The other machines have stored the other variables with the key.
        passed = (
            [f"--secret={name}" for name in self._options.secret] if self._group.logins.targets[1:] else []
        )
        variables |= {
            name: os.environ[name] for name in (RESUME_VARIABLE, CALL_VARIABLE) if name in os.environ
        }
        if os.path.exists(resumed := variables.get(RESUME_VARIABLE, "")):
            variables[RESUME_VARIABLE] = make_relative(os.curdir, resumed)
        with closing(self._make_key()) as key:
            key.install()
            command = [first.start_script, "launch", *key.make_flags(), *passed, *self._words]
            launcher = DetachedLauncher(command, variables, key.comment, key.make_clean_up_script())
            self._group.first.start_run(self._id, launcher)
            key.hand_over()
        print_message(
            f"The run is on {self._group.first}, and survives a closed lid. Return to it with "
            f"`hf-decentral attach {self._id}`."
        )
        if self._group.first.call(ends_processes_at_logout):
            print_message(
                f"Warning: {self._group.first} kills a user's processes at logout, so the run will end with "
                "this connection. Stay attached, or have your user added to logind's KillExcludeUsers."
            )

    def follow(self, run: LaunchFolder) -> tuple[int, Problems] | None:
        """Show the run's output until it is collected, or with ``--detach`` until it trains."""
        ending = RunFollower(self._group, run, self._options.join_timeout).follow(self._options.detach)
        if ending is None:
            waiting = "Its results and --on-finish wait" if self._options.on_finish else "Its results wait"
            print_message(f"\nThe run is training. {waiting} for `hf-decentral attach {run.id}`.")
        return ending

    def _should_use_gpus(self, setup: MachineSetup) -> bool:
        """Return whether the run uses GPUs, which this machine's own devices do not decide."""
        path = self._options.config_file
        if are_cpus_requested({**os.environ, **(config_file.read_device_variables(path) if path else {})}):
            return False
        having = setup.list_machines_with_gpus()
        if having and (lacking := [target for target in self._group.logins.targets if target not in having]):
            raise LaunchError(
                f"`nvidia-smi` finds a GPU on {having[0]}, but none on {lacking[0]}",
                "all machines train on GPUs, or all on CPUs",
                "start that container with its GPUs, or put CUDA_VISIBLE_DEVICES= before the command",
            )
        if not having:
            installs_torch = any(plan.installs_torch for plan in setup.wait_for_plans())
            result = "torch is installed for CPUs" if installs_torch else "the run trains on CPUs"
            print_message(f"`nvidia-smi` finds no GPU on {self._group.first}, so {result}.")
        return bool(having)

    def _list_shared_variables(self) -> dict[str, str]:
        """Return the variables that all machines get."""
        variables = dict(self._group.logins.targets[0].variables)
        if not self._uses_gpus:
            variables |= {name: os.environ[name] for name in CPU_VARIABLES if name in os.environ}
        return variables

    def _make_key(self) -> RunKey:
        return RunKey(self._group.machines, self._options, self._peer_words, self._list_shared_variables())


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
