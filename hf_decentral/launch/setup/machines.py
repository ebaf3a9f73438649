"""Plan the set-up of all ``--ssh`` machines. Carry it out, or after a failed launch only describe it."""

from __future__ import annotations

import base64
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing
from importlib import metadata
from itertools import pairwise
from pathlib import Path

from hf_decentral.errors import DecentralizedError, LaunchError
from hf_decentral.launch.messages import ScriptDescription
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import escape_control_characters, print_message
from hf_decentral.launch.setup import copying, torch_builds
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.folder import WorkingFolder
from hf_decentral.launch.setup.packages import TORCH_FAMILY, InstalledPackages
from hf_decentral.launch.setup.plan import PYTHON_VERSION, SetupPlan, format_names, make_plan
from hf_decentral.launch.setup.remote.environment import Order, prepare_environment
from hf_decentral.launch.ssh import SshTarget


class MachineSetup:
    """The set-up of some machines, which are asked in the background. Call :meth:`close` at the end."""

    def __init__(self, options: LaunchOptions, targets: Sequence[SshTarget]) -> None:
        self._options, self._folder = options, WorkingFolder(options.include, options.exclude)
        self._connections = [SetupConnection(target) for target in targets]
        self._home, self._pool = InstalledPackages(options.elastic), ThreadPoolExecutor(len(targets))
        self._plans = [
            self._pool.submit(make_plan, own, self._folder.stamps, self._home) for own in self._connections
        ]

    def wait_for_plans(self) -> list[SetupPlan]:
        """Return each machine's plan."""
        return [plan.result() for plan in self._plans]

    def print_plans(self, program: ScriptDescription) -> None:
        """Say what each machine gets, and what stays here."""
        for plan in self.wait_for_plans():
            target, lines = plan.connection.target, plan.describe()
            print_message(
                "\n  ".join([f"Setting up {target}:", *lines]) if lines else f"{target} is up to date."
            )
            if stale := plan.disk["stale"]:
                print_message(
                    f"Warning: {target} keeps files that are no longer copied: {format_names(stale)}."
                )
        if parts := [f"{format_names(paths)} ({reason})" for reason, paths in self._folder.left_out.items()]:
            print_message(f"Left out: {'; '.join(parts)}. --include PATH adds one.")
        if unused := sorted(self._folder.unused_excludes):
            print_message(f"Warning: --exclude {format_names(unused)} matches nothing that would be copied.")
        named = filter(os.path.exists, [program.script, *program.files, *program.data])
        words = (part for word in program.arguments for part in word.split("=", 1))
        output = dict(pairwise(words)).get("--output_dir")  # a resume sends its checkpoint itself
        if uncopied := [path for path in named if path != output and self._folder.leaves_out(path)]:
            print_message(
                f"The command names {format_names(uncopied)}, which is not copied. If the script reads it, "
                "the other machines need the same."
            )

    def carry_out(self, uses_gpus: bool) -> bool:
        """Check all plans and carry them out; return whether a machine lacked its folder or packages."""
        plans = self.wait_for_plans()
        orders = [
            self._make_order(plan, uses_gpus) if plan.needs_environment(uses_gpus) else None for plan in plans
        ]
        for plan in plans:
            if plan.needs_copy:
                copying.check_copy(plan, self._options.max_copy_mb)
        for job in as_completed(
            [self._pool.submit(_set_up, *own) for own in zip(plans, orders, strict=True)]
        ):
            job.result()
        return any(orders) or not all(plan.disk["has_folder"] for plan in plans)

    def _make_order(self, plan: SetupPlan, uses_gpus: bool) -> Order:
        target, home = plan.connection.target, self._home
        gpus = plan.survey["gpus"] if uses_gpus else None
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
            wheels={
                name: [file, base64.b64encode(data).decode()] for name, (file, data) in home.wheels.items()
            },
        )

    def _choose_pythons(self, plan: SetupPlan) -> list[str]:
        """Return the Pythons for a new environment: this machine's version, then any that would work."""
        target, found = plan.connection.target, plan.survey["others"]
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
        """End the connections, and whatever still runs through them."""
        for connection in self._connections:
            connection.close()
        self._pool.shutdown()


def _set_up(plan: SetupPlan, order: Order | None) -> None:
    connection = plan.connection
    skipped = connection.call(prepare_environment, **order._asdict()) if order else plan.survey["skipped"]
    if skipped:
        record = escape_control_characters(str(Path(plan.survey["private"]).parents[2] / "skipped.json"))
        print_message(
            f"Warning: {connection.target} could not install {format_names(skipped)}, which the run may not "
            f"need. {record} there has the reasons; delete it to try again."
        )
    if plan.needs_copy:
        copying.copy_files(plan)


def describe_what_is_missing(options: LaunchOptions, targets: Sequence[SshTarget]) -> str:
    """Return what ``--setup`` would give the machines, or "" if they lack nothing."""
    if options.setup:
        return ""
    try:
        with closing(MachineSetup(options, targets)) as setup:
            plans = [plan.drop_equal_files() for plan in setup.wait_for_plans()]
    except DecentralizedError as error:
        return f"--setup copies files and installs packages, but cannot yet: {error}"
    return "\n".join(
        "\n  ".join([f"Add --setup before the script's name. On {plan.connection.target} it would:", *lines])
        for plan in plans
        if (lines := plan.describe())
    )
