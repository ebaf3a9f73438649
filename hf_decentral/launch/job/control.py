"""The commands for a run that exists: ``logs``, ``attach``, ``stop`` and ``fetch``."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace

from hf_decentral.errors import LaunchError
from hf_decentral.launch.job.collect import Collector
from hf_decentral.launch.job.follow import OutputReader, RunFollower
from hf_decentral.launch.job.on_finish import remind_of_on_finish
from hf_decentral.launch.job.phases import adopt_run, collect_ended_runs, release
from hf_decentral.launch.job.release import (
    MachineVerdict,
    judge_machines,
    print_verdict,
    remember_ssh_command,
)
from hf_decentral.launch.output import format_names, get_first_line, print_message
from hf_decentral.launch.remote.agent.idle import keep_awake
from hf_decentral.launch.remote.agent.records import RUNNING
from hf_decentral.launch.remote.launch_folder import Launch, LaunchFolder
from hf_decentral.launch.remote.machine import MachineGroup, RemoteMachine
from hf_decentral.launch.sync.download.fetching import Download
from hf_decentral.launch.sync.download.outputs import OutputFolders
from hf_decentral.launch.sync.download.placement import Placement
from hf_decentral.launch.workers.supervisor import FAILED

_POLL_SECONDS = 0.2


def show_logs(run_id: str, follows: bool) -> None:
    """Print a run's output. Nothing reaches the run, so Ctrl-C only ends this command."""
    run = LaunchFolder.find_run(run_id)
    if _has_only_local_log(run.launch):
        _show_local_log(run, follows)
        if not follows or _has_only_local_log(run.launch):
            return
    launch = run.launch
    if launch.is_collected and run.remote_log.exists():  # the machine may be gone
        OutputReader(run).show(run.remote_log.read_bytes())
    else:
        reader = OutputReader(run)
        with closing(RemoteMachine(launch.parse_targets()[0])) as machine:
            status = reader.show_more(machine)
            while reader.offset < status.output_bytes or (follows and status.is_active):
                if reader.is_pipe_closed:
                    return
                status = reader.show_more(machine)


def _has_only_local_log(launch: Launch) -> bool:
    return launch.is_preparing or not launch.is_detached


def _show_local_log(run: LaunchFolder, follows: bool, offset: int = 0) -> None:
    with suppress(FileNotFoundError, BrokenPipeError), run.log.open("rb") as log:
        log.seek(offset)
        while True:
            # Before the read, so that the last lines are not missed.
            continues = follows and run.is_launcher_alive and _has_only_local_log(run.launch)
            sys.stdout.buffer.write(log.read())
            sys.stdout.flush()
            if not continues:
                return
            time.sleep(_POLL_SECONDS)


def attach(run_id: str, stops: bool = False) -> int:
    """Follow a run to its end and download its results, as its launch does; return its exit status.

    Args:
        stops: first have it save and stop.
    """
    run = LaunchFolder.find_run(run_id)
    if run.launch.is_preparing:
        print_message(f"{'Stopping' if stops else 'Waiting for'} the set-up of run {run.id}.")
        if stops:
            os.kill(run.launch.process, signal.SIGTERM)
        while run.is_launcher_alive and run.launch.is_preparing:
            time.sleep(_POLL_SECONDS)
        if run.launch.is_preparing:
            print_message(f"The run has not started. Its log is {run.log}.")
            return FAILED
    if not run.launch.is_detached and run.is_launcher_alive:  # which downloads the results itself
        offset = run.log.stat().st_size if stops else 0
        if stops:
            print_message(f"Stopping the run {run.id}.")
            os.kill(run.launch.process, signal.SIGTERM)
        _show_local_log(run, follows=True, offset=offset)
    elif run.launch.is_collected or not run.launch.ssh:
        results = run.launch.doubt or (
            "Its results are on this machine, and `hf-decentral logs` shows its output."
        )
        print_message(f"The run {run.id} has ended. {results}")
        remind_of_on_finish(run)
    else:
        with closing(MachineGroup(run.launch.parse_targets())) as group:
            return _finish_remote_run(group, run, stops)
    return _read_exit_status(run)


def _finish_remote_run(group: MachineGroup, run: LaunchFolder, stops: bool) -> int:
    if not run.launch.is_detached:
        problems = Collector(run, run.launch.max_copy_mb).collect(group.machines, has_ended=True)
        return release(group.machines, run, _read_exit_status(run), problems)
    try:
        group.first.read_run(run.id)  # a machine that is not there at all is an error, and no lost connection
    except LaunchError:
        print_message("If the machine has a new address, name it to `hf-decentral status` first.")
        raise
    follower = RunFollower(group, run)
    if stops:
        print_message(f"Stopping the run {run.id}.")
        follower.stop_run()
    ending = follower.follow()
    return release(group.machines, run, *ending) if ending else 0


def _read_exit_status(run: LaunchFolder) -> int:
    status = run.launch.exit_status
    return FAILED if status is None else status


def choose_machines(ssh: str, ssh_command: str) -> Launch:
    """Return how to reach the machines of ``--ssh``, or without that flag those of the latest remote run."""
    runs = [launch for launch in LaunchFolder.read_runs().values() if launch.ssh]
    protected = [path for launch in runs for path in launch.protected]
    if ssh:
        return Launch(ssh.split(","), ssh_command or "ssh", protected=protected)
    if not runs:
        raise LaunchError(
            "this folder has launched no remote run",
            "expected the folder of a launch, or --ssh",
            "name the machine with --ssh HOST:FOLDER",
        )
    return replace(runs[0], ssh_command=ssh_command or runs[0].ssh_command, max_copy_mb=None)


def fetch(way: Launch, paths: Sequence[str]) -> bool:
    """Download some paths, or else the results of all runs, at any size; return whether they have arrived.

    Raises:
        LaunchError: a machine does not answer, or none has one of the paths.
    """
    if not all(paths):
        raise LaunchError(
            "an empty path was given", "expected a file or folder", "write . for the whole folder"
        )
    with closing(MachineGroup(way.parse_targets())) as group:
        problems = _fetch_paths(group.machines, paths, way) if paths else _fetch_runs(group, way)
        verdicts = judge_machines(group.machines, problems)
    remember_ssh_command(verdicts)
    print_verdict(list(map(_clear_doubt, verdicts)) if paths else verdicts)
    return not problems


def _clear_doubt(verdict: MachineVerdict) -> MachineVerdict:
    """Take it that the user has named the results of the latest command for which none were found."""
    doubted = [run for run in verdict.recorded if run.launch.doubt]
    cleared = [run for run in doubted if run.launch.script == doubted[0].launch.script]
    for run in cleared:
        run.folder.update(doubt="")
    return replace(verdict, recorded=[run for run in verdict.recorded if run not in cleared])


def _fetch_runs(group: MachineGroup, way: Launch) -> dict[int, str]:
    outcomes = collect_ended_runs(group.machines, way)
    for run in group.first.list_open_runs():
        if run.state == RUNNING and run.record.has_first_worker:
            outcomes.append(Collector(adopt_run(run, way), None).collect(group.machines, has_ended=False))
    return {position: problem for outcome in outcomes for position, problem in outcome.items()}


def _fetch_paths(machines: Sequence[RemoteMachine], paths: Sequence[str], way: Launch) -> dict[int, str]:
    folder = LaunchFolder()
    problems = {}
    absent = set(paths)
    for machine in machines:
        position = machine.target.role.index
        absent &= set(machine.list_absent(paths))
        machine.call(keep_awake)
        side = folder.get_side_folder(position, machine.target)
        download = Download(
            machine, Placement(OutputFolders(paths, way.protected), side, is_whole=True), folder
        )
        try:
            problem = download.run(machine.list_paths(paths))
        except (LaunchError, OSError) as error:
            problem = get_first_line(error)
        if problem:
            problems[position] = problem
    if absent:
        raise LaunchError(
            f"there is no {format_names(sorted(absent))} on {', '.join(map(str, machines))}",
            f"expected a path in {machines[0].folder} there",
            "correct it, or name the launch's folder with --ssh HOST:FOLDER",
        )
    return problems
