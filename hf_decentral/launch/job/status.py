"""``hf-decentral status``: the runs of this folder, and whether their machines may be stopped."""

from __future__ import annotations

import shlex
import signal
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, replace
from datetime import timedelta

from hf_decentral.errors import LaunchError
from hf_decentral.launch.credentials import mask_secrets
from hf_decentral.launch.job.phases import adopt_run
from hf_decentral.launch.job.release import MachineVerdict, judge_machine, remember_ssh_command
from hf_decentral.launch.output import escape_control_characters, format_names, format_table
from hf_decentral.launch.remote.agent import idle
from hf_decentral.launch.remote.agent.records import PREPARING, RUNNING
from hf_decentral.launch.remote.agent.runs import Progress, RunStatus
from hf_decentral.launch.remote.launch_folder import Launch, LaunchFolder
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.ssh.target import SshTarget
from hf_decentral.utils.log import format_with_unit

UNKNOWN = "unknown"
_RECENT_RUNS = 10
_COMMAND_WIDTH = 40
_CONNECT_SECONDS = 2
_ANSWER_SECONDS = 20.0
_ENDINGS = {0: "finished", None: "lost", 128 + signal.SIGINT: "stopped", 128 + signal.SIGTERM: "stopped"}


@dataclass(frozen=True)
class RunSummary:
    """One line of the table. docs/rented/runs.md explains the fields, the keys of ``--json``."""

    id: str
    state: str
    machines: list[str]
    command: list[str]
    exit_status: int | None
    step: int
    total_steps: int | None
    loss: float | None
    seconds: float | None
    seconds_left: float | None
    not_downloaded: dict[str, int] | None

    def format_cells(self) -> list[str]:
        """Return the cells below :attr:`Status.HEADER`."""
        step = f"{self.step}/{self.total_steps}" if self.total_steps else str(self.step or "-")
        times = (
            "-" if value is None else str(timedelta(seconds=round(value)))
            for value in (self.seconds, self.seconds_left)
        )
        left = "?" if self.not_downloaded is None else "-"
        if self.not_downloaded:
            size = format_with_unit(sum(self.not_downloaded.values()), "B")
            left = f"{size} in {format_names(self.not_downloaded, 2)}"
        command = " ".join(shlex.join(self.command).split())
        command = command if len(command) <= _COMMAND_WIDTH else f"{command[: _COMMAND_WIDTH - 3]}..."
        loss = "-" if self.loss is None else f"{self.loss:.4g}"
        return [self.id, self.state, step, loss, *times, left, ",".join(self.machines) or "local", command]


@dataclass(frozen=True)
class Status:
    """The runs, the latest first, and the machines that were asked."""

    HEADER = ("ID", "STATE", "STEP", "LOSS", "USED", "LEFT", "NOT DOWNLOADED", "MACHINES", "COMMAND")
    runs: list[RunSummary]
    machines: list[MachineVerdict]

    @property
    def is_safe(self) -> bool:
        """Whether machines were asked, and all of them may be stopped."""
        return bool(self.machines) and all(machine.is_safe for machine in self.machines)

    def to_json(self) -> dict[str, object]:
        """Return what ``--json`` prints."""
        machines = [
            {
                "name": str(verdict.target),
                "safe_to_stop": verdict.is_safe,
                "problem": verdict.problem or None,
                "idle_attempts": None if verdict.problem else verdict.idle_attempts.count,
            }
            for verdict in self.machines
        ]
        return {"runs": list(map(asdict, self.runs)), "machines": machines, "safe_to_stop": self.is_safe}

    def format(self) -> str:
        """Return the table, and a line for each machine."""
        rows = [run.format_cells() for run in self.runs]
        lines = [format_table([self.HEADER, *rows]) if rows else "No run was found."]
        for verdict in self.machines:
            lines += verdict.list_doubts()
            attempts = verdict.idle_attempts
            if attempts.count:
                times = "once" if attempts.count == 1 else f"{attempts.count} times"
                line = (
                    f"{verdict.target} is still running, although the command of --on-idle was started "
                    f"{times}. Its output is in {attempts.log} there."
                )
                lines.append(escape_control_characters(line))
            if verdict.problem:
                lines.append(f"{verdict.target} cannot be reached: {verdict.problem}.")
            else:
                lines.append(
                    f"It is {'safe' if verdict.is_safe else 'not safe yet'} to stop renting {verdict.target}."
                )
        return "\n".join(lines)


def read_status(run_id: str, way: Launch | None) -> Status:
    """Return one run, the open runs of the machines of ``way``, or by default this folder's recent runs."""
    every = LaunchFolder.list_runs()
    if run_id or way:
        runs = [LaunchFolder.find_run(run_id)] if run_id else []
    else:
        runs = [run for k, run in enumerate(every) if k < _RECENT_RUNS or run.launch.is_unsettled]
    remote = [run.launch for run in runs if run.launch.ssh]
    asked = [way] if way else [*remote[:1], *(launch for launch in remote if launch.is_unsettled)]
    targets = {_identify(target): target for launch in asked for target in launch.parse_targets()}
    with ThreadPoolExecutor(max(1, len(targets))) as pool:
        verdicts = dict(zip(targets, pool.map(_ask, targets.values()), strict=True))
    found: dict[str, list[tuple[SshTarget, RunStatus]]] = {}
    for verdict in verdicts.values():
        for status in verdict.runs:
            found.setdefault(status.record.id, []).append((verdict.target, status))
    for holders in found.values():
        if way or holders[0][1].record.version == 1:  # 0.2.0 kept no local record
            _note_address(holders)
    if way:
        remember_ssh_command(verdicts.values())
    summaries = []
    for run in runs:
        of_run = [verdicts[key] for key in map(_identify, run.launch.parse_targets()) if key in verdicts]
        is_silent = any(verdict.problem for verdict in of_run)
        summaries.append(_summarize_local(run, found.pop(run.id, []), is_silent))
    others = [] if run_id else list(map(_summarize_remote, found.values()))
    return Status([*summaries, *others], list(verdicts.values()))


def _identify(target: SshTarget) -> tuple[str, ...]:
    return *target.client, target.host


def _ask(target: SshTarget) -> MachineVerdict:
    with closing(RemoteMachine(replace(target, connect_seconds=_CONNECT_SECONDS))) as machine:
        timer = threading.Timer(_ANSWER_SECONDS, machine.close)
        timer.start()
        try:
            verdict = judge_machine(machine)
            is_late = verdict.problem and timer.finished.is_set()
            if not verdict.problem:
                with suppress(LaunchError):  # it may be stopping right now
                    verdict = replace(verdict, idle_attempts=machine.call(idle.read_attempts))
        finally:
            timer.cancel()
    return replace(verdict, problem=f"no answer within {_ANSWER_SECONDS:g} s") if is_late else verdict


def _note_address(holders: Sequence[tuple[SshTarget, RunStatus]]) -> None:
    """Let ``attach`` find a run that was launched elsewhere, or whose machine has a new port."""
    ordered = sorted(holders, key=lambda pair: pair[1].record.position)
    first = ordered[0][1]
    if first.record.folder and len(ordered) == 1 + len(first.record.peers):
        ssh = [f"{target.host}:{status.record.folder}" for target, status in ordered]
        client = shlex.join(ordered[0][0].client)
        adopt_run(first, Launch(ssh, client)).update(ssh=ssh, ssh_command=client, is_forgotten=False)


def _summarize_remote(holders: Sequence[tuple[SshTarget, RunStatus]]) -> RunSummary:
    first = min((status for _, status in holders), key=lambda status: status.record.position)
    pending: dict[str, int] = {}
    for _, status in holders:
        for path, size in (status.pending or {}).items():
            pending[path] = pending.get(path, 0) + size
    return RunSummary(
        id=first.record.id,
        state=first.state if first.is_active else _ENDINGS.get(first.exit_status, "failed"),
        machines=[str(target) for target, _ in holders],
        command=mask_secrets(first.record.command),
        exit_status=first.exit_status,
        seconds=first.seconds,
        not_downloaded=None if first.pending is None else pending,
        **asdict(_drop_estimate_after_end(first.progress, first.is_active)),
    )


def _summarize_local(
    run: LaunchFolder, holders: Sequence[tuple[SshTarget, RunStatus]], has_silent_machine: bool
) -> RunSummary:
    launch = run.launch
    remote = _summarize_remote(holders) if holders else None
    is_unknown = has_silent_machine and not launch.is_collected
    is_missing = remote is None and launch.ssh and not (launch.is_collected or launch.is_preparing)
    pending = None if is_unknown or is_missing else remote.not_downloaded if remote else {}
    machines = list(map(str, launch.parse_targets()))
    if remote and launch.is_detached:
        return replace(remote, machines=machines, command=mask_secrets(launch.script), not_downloaded=pending)
    is_running = not launch.is_detached and run.is_launcher_alive and launch.exit_status is None
    state = RUNNING if is_running else _ENDINGS.get(launch.exit_status, "failed")
    if launch.is_preparing:
        state = PREPARING
    elif is_unknown and launch.is_detached and launch.exit_status is None:
        state = UNKNOWN
    return RunSummary(
        id=run.id,
        state=state,
        machines=machines,
        command=mask_secrets(launch.script),
        exit_status=launch.exit_status,
        seconds=time.time() - launch.started if is_running else launch.seconds,
        not_downloaded=pending,
        **asdict(_drop_estimate_after_end(run.progress, is_running)),
    )


def _drop_estimate_after_end(progress: Progress, is_active: bool) -> Progress:
    return progress if is_active else replace(progress, seconds_left=None)
