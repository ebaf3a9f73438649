"""Decide whether machines may be stopped: for the last line, ``--on-finish``, ``status`` and ``clean``."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from hf_decentral.errors import LaunchError
from hf_decentral.launch.output import escape_control_characters, format_names, get_first_line, print_message
from hf_decentral.launch.remote.agent.idle import IdleAttempts
from hf_decentral.launch.remote.agent.runs import RunStatus
from hf_decentral.launch.remote.launch_folder import Launch, LaunchFolder
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.ssh.target import SshTarget
from hf_decentral.utils.log import format_with_unit


@dataclass(frozen=True)
class LaunchedRun:
    """A run that was launched from here, and its working folder on one machine."""

    folder: LaunchFolder
    launch: Launch
    remote_folder: str


@dataclass(frozen=True)
class MachineVerdict:
    """What a machine holds, in any of its working folders.

    Attributes:
        runs: those that are active or not collected.
        problem: why it could not be asked, or why a download from it has failed; or "".
        recorded: the latest and the unsettled runs from here whose records it has, the latest first.
        missing: the runs from here that are not collected, and whose records it has lost.
        idle_attempts: those of ``--on-idle`` that have not stopped it; only ``status`` asks for them.
    """

    target: SshTarget
    runs: list[RunStatus] = field(default_factory=list)
    problem: str = ""
    recorded: list[LaunchedRun] = field(default_factory=list)
    missing: list[LaunchedRun] = field(default_factory=list)
    idle_attempts: IdleAttempts = field(default_factory=IdleAttempts)

    @property
    def is_safe(self) -> bool:
        """Whether it has no active run, and no result that exists only there."""
        return not self.list_reasons()

    def list_reasons(self) -> list[str]:
        """Return a message for each reason to keep the machine, with the command that removes it."""
        if self.problem:
            cause = f"{self.target} may have files that have not been downloaded: {self.problem}."
            return [f"{cause} To fetch them:\n\n    {format_fetch_command(self.target)}\n"]
        return [*self.list_doubts(), *(self._describe(run) for run in self.runs if run.needs_machine)]

    def list_doubts(self) -> list[str]:
        """Return why results may lie where nobody has looked, with the command that gives them up."""
        ids: dict[str, list[str]] = defaultdict(list)
        for run in self.recorded:
            if run.launch.doubt:
                ids[f"{run.launch.doubt} If nothing is missing"].append(run.folder.id)
        for run in self.missing:
            loss = (
                f"{self.target} no longer has a run in {run.remote_folder} whose results have not all been "
                "downloaded."
            )
            ids[f"{loss} If that disk is gone for good"].append(run.folder.id)
        return [f"{text}, run `hf-decentral status --forget {','.join(ids[text])}`." for text in ids]

    def _describe(self, run: RunStatus) -> str:
        line = f"{describe_obstacle(self.target, run)}."
        if run.is_active or not run.record.folder:
            return line
        return f"{line} To fetch them:\n\n    {format_fetch_command(self.target, run.record.folder)}\n"


def judge_machine(machine: RemoteMachine) -> MachineVerdict:
    """Return whether a remote machine may be stopped, judging by its runs.

    The runs in the working folders of the local machine's earlier launches count too.
    """
    launched = _list_launched_runs(machine.target)
    folders = sorted({run.remote_folder for run in launched if not run.launch.is_collected})
    try:
        runs = machine.list_all_runs(folders)
        recorded, missing = _look_for_records(machine, launched)
    except LaunchError as error:
        return MachineVerdict(machine.target, problem=get_first_line(error))
    return MachineVerdict(machine.target, runs, recorded=recorded, missing=missing)


def warn_of_earlier_runs(machine: RemoteMachine) -> None:
    """Say which doubts will hold ``--on-finish`` back, while the user is still there to settle them."""
    launched = _list_launched_runs(machine.target)
    with suppress(LaunchError):  # the launch says better what is wrong
        recorded, missing = _look_for_records(machine, [run for run in launched if run.launch.is_unsettled])
        for doubt in MachineVerdict(machine.target, recorded=recorded, missing=missing).list_doubts():
            print_message(f"Warning: an earlier run will hold --on-finish back. {doubt}")


def _list_launched_runs(target: SshTarget) -> list[LaunchedRun]:
    """Return the latest run that was launched on a host from here, and all unsettled ones before it."""
    prefix = f"{target.host}:"
    launched = [
        LaunchedRun(folder, launch, entry.removeprefix(prefix))
        for folder, launch in LaunchFolder.read_runs().items()
        for entry in launch.ssh
        if entry.startswith(prefix) and not launch.is_preparing
    ]
    return [*launched[:1], *(run for run in launched[1:] if run.launch.is_unsettled)]


def _look_for_records(
    machine: RemoteMachine, launched: Sequence[LaunchedRun]
) -> tuple[list[LaunchedRun], list[LaunchedRun]]:
    """Return the runs that a machine has, and those that it should have but lacks."""
    found = machine.select_recorded([(run.remote_folder, run.folder.id) for run in launched])
    recorded = []
    missing = []
    for run in launched:
        if (run.remote_folder, run.folder.id) in found:
            recorded.append(run)
        # Another port of the same host may be another container.
        elif not run.launch.is_collected and shlex.split(run.launch.ssh_command) == machine.target.client:
            missing.append(run)
    return recorded, missing


def remember_ssh_command(verdicts: Iterable[MachineVerdict]) -> None:
    """Let later commands reach each machine's runs as this one has, since its port may have changed."""
    for verdict in verdicts:
        for run in verdict.recorded:
            if len(run.launch.ssh) == 1 and shlex.split(run.launch.ssh_command) != verdict.target.client:
                run.folder.update(ssh_command=shlex.join(verdict.target.client))


def judge_machines(machines: Sequence[RemoteMachine], problems: Mapping[int, str]) -> list[MachineVerdict]:
    """Ask all machines but those that are known to have a problem, which is given by position."""
    return [
        MachineVerdict(machine.target, problem=problems[machine.target.role.index])
        if machine.target.role.index in problems
        else judge_machine(machine)
        for machine in machines
    ]


def print_verdict(verdicts: Sequence[MachineVerdict]) -> None:
    """Say last whether it is safe to stop the machines, and before that why not."""
    reasons = [reason for verdict in verdicts for reason in verdict.list_reasons()]
    for reason in dict.fromkeys(reasons):
        print_message(reason)
    if unsafe := [verdict for verdict in verdicts if not verdict.is_safe]:
        print_message(f"It is not safe yet to stop renting {_join(unsafe)}.")
    elif verdicts:
        found = "All results in the working and output folders have been downloaded."
        print_message(f"{found} It is safe to stop renting {_join(verdicts)}.")


def describe_obstacle(target: SshTarget, run: RunStatus) -> str:
    """Return a phrase that says why a run needs its machine."""
    place = f"run {run.record.id} in {run.record.folder or 'another folder'}"
    if run.is_active:
        text = f"A run is active on {target}: {place}"
    elif run.pending:
        size = format_with_unit(sum(run.pending.values()), "B")
        text = f"{size} exist only on {target}: {format_names(run.pending)} of {place}"
    else:
        text = f"The results of {place} on {target} were not downloaded"
    return escape_control_characters(text)


def format_fetch_command(target: SshTarget, folder: str = "", paths: Sequence[str] = ()) -> str:
    """Return the command that downloads the results in a machine's folder, or some paths."""
    client = [] if target.client == ["ssh"] else ["--ssh-command", shlex.join(target.client)]
    named = [f"./{path}" if path.startswith("-") else path for path in paths]
    words = ["hf-decentral", "fetch", "--ssh", f"{target.host}:{folder or target.folder}", *client, *named]
    return escape_control_characters(shlex.join(words))


def _join(verdicts: Sequence[MachineVerdict]) -> str:
    return ", ".join(dict.fromkeys(str(verdict.target) for verdict in verdicts))
