"""Plan the set-up of all ``--ssh`` machines. Carry it out, or after a failed launch only describe it."""

from __future__ import annotations

import base64
import os
import shlex
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing
from importlib import metadata
from pathlib import Path

from hf_decentral.errors import DecentralizedError, LaunchError
from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
from hf_decentral.launch.messages import ScriptDescription
from hf_decentral.launch.options import LaunchOptions, split_command
from hf_decentral.launch.output import escape_control_characters, format_names, print_message, print_progress
from hf_decentral.launch.remote.agent.environment import Order, list_missing_build_tools, prepare_environment
from hf_decentral.launch.remote.agent.files import make_relative, read_stamp
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.ssh.target import SshTarget
from hf_decentral.launch.sync.upload import copying, inputs, torch_builds
from hf_decentral.launch.sync.upload.folder import (
    CREDENTIALS,
    EARLIER_RUNS,
    IGNORED,
    UNREAD,
    USUAL_REASONS,
    WorkingFolder,
)
from hf_decentral.launch.sync.upload.packages import InstalledPackages
from hf_decentral.launch.sync.upload.plan import PYTHON_VERSION, Offer, SetupPlan, make_plan
from hf_decentral.launch.versions import TORCH_FAMILY
from hf_decentral.utils.launched import is_in_detached_run

_MOST_IGNORED = 30


class MachineSetup:
    """The set-up of some machines, which are asked in the background. Call :meth:`close` at the end.

    Attributes:
        offered_stamps: the size and time of each file that the first machine is to have.
    """

    def __init__(
        self, options: LaunchOptions, program: ScriptDescription, machines: Sequence[RemoteMachine]
    ) -> None:
        self._options = options
        self._program = program
        self._machines = machines
        self._script = program.script
        self._pool = ThreadPoolExecutor(len(machines))
        self.plan_again()

    def plan_again(self) -> None:
        """List the local files and packages, and start to compare each machine with them."""
        options = self._options
        self._named = inputs.list_named_inputs(options, self._program)
        sent = [*self._named, *split_command(options.on_idle)]
        private = [
            word for word in split_command(options.on_finish) if word not in sent and os.path.isfile(word)
        ]
        words = [part for word in (*options.command, *sent) for part in word.split("=", 1)]
        if options.module:
            words.append(f"{self._script.replace('.', '/')}.py")
        mentioned = [word for word in words if word != options.output_dir]
        mentioned += inputs.list_downloaded_files()
        self._folder = WorkingFolder(options.include, options.exclude, self._named, private, mentioned)
        self._home = InstalledPackages(options.elastic, self._folder, options.with_packages)
        offers = self._make_offers(len(self._machines))
        self.offered_stamps = dict(offers[0].stamps)
        self._plans = [
            self._pool.submit(make_plan, machine, offer, self._home)
            for machine, offer in zip(self._machines, offers, strict=True)
        ]

    def _make_offers(self, count: int) -> list[Offer]:
        folder = self._folder
        checkpoints: dict[str, list[int]] = {}
        self._reasons: dict[str, str] = {}  # why output of earlier runs is uploaded, by path
        self._uploaded_checkpoints: list[str] = []
        if self._options.is_detached:  # no worker here could send these to the others
            runs = [Path(path).absolute() for path in folder.left_out.get(EARLIER_RUNS, ())]
            for path in self._named:
                if any(map(Path(path).absolute().is_relative_to, runs)):
                    folder.stamps |= folder.add(path)
                    self._reasons[make_relative(os.curdir, path)] = "the command names it"
            resumable = inputs.find_checkpoints_to_resume(self._options)
            for path in resumable.paths:
                if stamps := folder.add(path):  # none under --exclude
                    checkpoints |= stamps
                    self._uploaded_checkpoints.append(path)
                self._reasons.setdefault(path, f"the script may resume from it: {resumable.reason}")
                if path in folder.left_out.get(EARLIER_RUNS, ()):
                    folder.left_out[EARLIER_RUNS].remove(path)
        private = (*folder.left_out.get(CREDENTIALS, ()), *folder.left_out.get(UNREAD, ()), *folder.ignored)
        held_back = {name: read_stamp(name) for name in private}
        left_out = {path for reason, paths in folder.left_out.items() if reason != IGNORED for path in paths}
        deleted_outputs = inputs.list_deleted_outputs(self._options)
        offer = Offer(folder.stamps, folder.offered, deleted_outputs, held_back, left_out)
        return [offer._replace(stamps=folder.stamps | checkpoints), *[offer] * (count - 1)]

    def wait_for_plans(self) -> list[SetupPlan]:
        """Return each machine's plan."""
        return [plan.result() for plan in self._plans]

    def describe(self, plan: SetupPlan) -> list[str]:
        """Return the lines of a plan."""
        lines = plan.describe(self._home.main)
        for path, reason in self._reasons.items():
            if any(Path(name).is_relative_to(path) for name in plan.files):
                line = f"send {path} ({reason}); --exclude {shlex.quote(path)} leaves it out"
                lines.append(escape_control_characters(line))
        return lines

    def print_plans(self) -> None:
        """Say what each machine gets, and what stays here.

        Raises:
            LaunchError: the script itself holds a credential.
        """
        if os.path.relpath(self._script) in self._folder.left_out.get(CREDENTIALS, ()):
            raise LaunchError(
                f"{self._script} holds what looks like a token or a key",
                "the other machines' owners could read it",
                f"read it from a variable and give --secret NAME, or send it with --include {self._script}",
            )
        plans = self.wait_for_plans()
        for plan in plans:
            target = plan.machine.target
            lines = self.describe(plan)
            heading = f"Setting up {target}:" if lines else f"{target} is up to date."
            print_message("\n  ".join([heading, *lines, *plan.describe_reused_python()]))
        self._print_left_out(self._options.dry_run or any(plan.disk.is_first_copy for plan in plans))
        self._print_uncopied_inputs([name for plan in plans for name in plan.disk.absent])

    def _print_uncopied_inputs(self, absent: list[str]) -> None:
        """Name the paths in the command that a remote machine will lack, wholly or in part."""
        checkpoints = list(map(Path, self._list_sent_checkpoints()))
        uncopied = []
        partly_sent = []
        for path in filter(self._folder.leaves_out, self._named):
            relative = Path(make_relative(os.curdir, path))
            if not any(checkpoint.is_relative_to(relative) for checkpoint in checkpoints):
                uncopied.append(path)
            elif relative not in checkpoints and not set(relative.iterdir()).issubset(checkpoints):
                partly_sent.append(path)
        if missing := [*uncopied, *absent]:
            print_message(
                f"The command names {format_names(missing)}, which is not copied. If the script reads it, "
                + ("move it into the working folder." if absent else "give --include PATH.")
            )
        if partly_sent:
            print_message(
                f"Of {format_names(partly_sent)}, only the checkpoint to resume from is sent. If the script "
                "reads other files there, give --include PATH."
            )

    def _list_sent_checkpoints(self) -> list[str]:
        """Return the checkpoints that the set-up uploads, or that the workers are known to send."""
        if self._options.is_detached:
            return self._uploaded_checkpoints
        if not os.environ.get(RESUME_VARIABLE):
            return []
        resumable = inputs.find_checkpoints_to_resume(self._options)
        return [] if resumable.is_fallback else resumable.paths

    def _print_left_out(self, is_first_time: bool) -> None:
        left_out = {CREDENTIALS: [], IGNORED: [], **self._folder.left_out}
        left_out = {
            reason: list(filter(self._folder.leaves_out, paths)) for reason, paths in left_out.items()
        }
        for path, reason in self._home.held_back.items():
            left_out[reason].append(path)
        most = {CREDENTIALS: len(left_out[CREDENTIALS]), IGNORED: _MOST_IGNORED}
        parts = [
            f"{format_names(paths, most.get(reason, 3))} ({reason})"
            for reason, paths in left_out.items()
            if paths and (is_first_time or reason not in USUAL_REASONS)
        ]
        if is_first_time and (
            outside := list(filter(self._folder.leaves_out, inputs.split_python_path()[1]))
        ):
            parts.append(f"{format_names(outside, 3)} (PYTHONPATH outside the folder)")
        if parts:
            print_message(f"Left out: {'; '.join(parts)}. --include PATH adds one.")
        if builds := self._home.mac_builds:
            print_message(
                f"Warning: packages that were built for macOS are not sent: {format_names(builds)}. "
                "If the run needs one, give --with NAME, or --with 'NAME @ URL' for its source."
            )
        if unused := sorted(self._folder.unused_excludes):
            print_message(f"Warning: --exclude {format_names(unused)} matches nothing that would be copied.")

    def list_machines_with_gpus(self) -> list[SshTarget]:
        """Return the machines on which nvidia-smi shows a GPU."""
        return [plan.machine.target for plan in self.wait_for_plans() if plan.survey.gpus]

    def carry_out(self, uses_gpus: bool) -> bool:
        """Check all plans and carry them out; return whether a machine lacked its folder or packages."""
        plans = self.wait_for_plans()
        orders = [
            self._make_order(plan, uses_gpus) if plan.needs_environment(uses_gpus) else None for plan in plans
        ]
        for plan in plans:
            if plan.needs_copy:
                copying.check_copy(plan, self._options.max_copy_mb)
        if (
            any(plan.missing or plan.new_additions for plan in plans) and not sys.stderr.isatty()
        ):  # where no progress is shown
            print_message("Installing, which can take some minutes.")
        jobs = [self._pool.submit(_set_up, *own, uses_gpus) for own in zip(plans, orders, strict=True)]
        for job in as_completed(jobs):
            job.result()
        print_progress("")
        return any(orders) or not all(plan.disk.has_folder for plan in plans)

    def _make_order(self, plan: SetupPlan, uses_gpus: bool) -> Order:
        target = plan.machine.target
        home = self._home
        gpus = plan.survey.gpus if uses_gpus else None
        try:
            builds = torch_builds.choose_builds(str(target), metadata.version("torch"), gpus)
        except LaunchError:
            if not plan.base:  # its own torch may run, as with NVIDIA's libraries for older drivers
                raise
            builds = []
        pins = [own.requirement for own in home.packages if own.name in TORCH_FAMILY]
        return Order(
            key=target.environment_key,
            packages=home.packages,
            base=plan.base,
            pythons=self._choose_pythons(plan),
            torch_builds=torch_builds.list_install_arguments(builds, pins),
            gpus=gpus,
            additions=home.additions,
            wheels={
                name: [file, base64.b64encode(data).decode()] for name, (file, data) in home.wheels.items()
            },
        )

    def _choose_pythons(self, plan: SetupPlan) -> list[str]:
        """Return the Pythons for a new environment: this machine's version, then any that would work."""
        target = plan.machine.target
        found = plan.survey.others
        same = [own["path"] for own in found if own["version"] == PYTHON_VERSION]
        usable = same or [own["path"] for own in found if self._home.supports_python(own["version"])]
        if target.python and not usable:
            state = f"is Python {found[0]['version']}" if found else "does not run"
            raise LaunchError(
                escape_control_characters(f"--remote-python {target.python} {state} on {target}"),
                f"expected one that this machine's packages support, such as {PYTHON_VERSION}",
                "correct it, or leave it out to have a Python found or downloaded",
            )
        return usable if same or target.python else [PYTHON_VERSION, *usable]

    def close(self) -> None:
        """Start nothing more. What still runs ends with the machines' connections."""
        self._pool.shutdown(wait=False, cancel_futures=True)


def _set_up(plan: SetupPlan, order: Order | None, uses_gpus: bool) -> None:
    machine = plan.machine
    skipped = machine.call(prepare_environment, **order._asdict()) if order else plan.survey.skipped
    if skipped:
        record = escape_control_characters(f"{plan.survey.folder}/skipped.json")
        print_message(
            f"Warning: {machine.target} could not install {format_names(skipped)}, which the run may not "
            f"need. {record} there has the reasons; delete it to try again."
        )
    if uses_gpus and (tools := machine.call(list_missing_build_tools, key=machine.target.environment_key)):
        print_message(
            f"Warning: on {machine.target}, Triton cannot compile the GPU kernels that torch and TRL use. "
            f"Install {' and '.join(map(escape_control_characters, tools))} there, as with apt."
        )
    if plan.needs_copy:
        copying.copy_files(plan)


def describe_what_is_missing(
    options: LaunchOptions, program: ScriptDescription, targets: Sequence[SshTarget]
) -> str:
    """Return what ``--setup`` would give the machines, or "" if they lack nothing."""
    if options.setup or is_in_detached_run():
        return ""
    try:
        with ExitStack() as stack:
            machines = [stack.enter_context(closing(RemoteMachine(target))) for target in targets]
            setup = stack.enter_context(closing(MachineSetup(options, program, machines)))
            plans = [plan.drop_equal_files() for plan in setup.wait_for_plans()]
    except DecentralizedError as error:
        return f"--setup copies files and installs packages, but cannot yet: {error}"
    return "\n".join(
        "\n  ".join([f"Add --setup before the script's name. On {plan.machine.target} it would:", *lines])
        for plan in plans
        if (lines := setup.describe(plan))
    )
