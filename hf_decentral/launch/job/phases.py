"""Take a run through its phases: connect, plan, upload, start, follow, collect, release.

Only starting and following depend on whether the local machine trains.
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from typing import Protocol

from hf_decentral.errors import LaunchError
from hf_decentral.launch import commands
from hf_decentral.launch.job import on_idle
from hf_decentral.launch.job.collect import Collector, Problems
from hf_decentral.launch.job.on_finish import list_edited_files, remind_of_on_finish, run_on_finish
from hf_decentral.launch.job.release import (
    describe_obstacle,
    format_fetch_command,
    judge_machines,
    print_verdict,
    warn_of_earlier_runs,
)
from hf_decentral.launch.messages import ScriptDescription
from hf_decentral.launch.options import LaunchOptions, split_command
from hf_decentral.launch.output import escape_control_characters, format_names, print_message
from hf_decentral.launch.remote.agent.records import PREPARING, RunRecord
from hf_decentral.launch.remote.agent.runs import RunStatus
from hf_decentral.launch.remote.launch_folder import Launch, LaunchFolder
from hf_decentral.launch.remote.machine import MachineGroup, RemoteMachine
from hf_decentral.launch.settings import merge_settings_sources
from hf_decentral.launch.sync.download.fetching import exclude_other_downloads
from hf_decentral.launch.sync.upload.inputs import list_possible_outputs
from hf_decentral.launch.sync.upload.setup import MachineSetup
from hf_decentral.launch.workers.rescue import format_own_command


class Training(Protocol):
    """The phases that differ between a run in which the local machine trains, and a detached one."""

    def prepare(self) -> None:
        """Do the slow local work, while the machines are being asked what they lack."""

    def check(self, setup: MachineSetup | None) -> bool:
        """Check what can fail before anything is installed, and return whether the run uses GPUs."""

    def start(self, has_new_machines: bool) -> None:
        """Start the run, now that the machines have its files and packages."""

    def follow(self, run: LaunchFolder) -> tuple[int, Problems] | None:
        """Wait for the end and collect; return the exit status and any problems, or None to leave early."""


class Job:
    """One call of ``launch``.

    Args:
        folder: its local folder, which gives a new run its id.
    """

    def __init__(
        self, options: LaunchOptions, program: ScriptDescription, group: MachineGroup, folder: LaunchFolder
    ) -> None:
        self._options = options
        self._program = program
        self._group = group
        self._folder = folder

    def run(self, training: Training) -> int:
        """Start the run, or attach to it if the same command has; return its exit status."""
        if (run := self._find_same_run()) is None:
            with nullcontext() if self._options.is_detached else self._group.logins.limit_silence():
                self._start(training)
            run = self._folder
        if self._options.dry_run or (ending := training.follow(run)) is None:
            return 0
        return release(self._machines, run, *ending)

    @property
    def _machines(self) -> list[RemoteMachine]:
        return self._group.machines if self._options.is_typed_by_user else []

    # ---- connect ----

    def _find_same_run(self) -> LaunchFolder | None:
        if not self._options.is_detached:
            return None
        first = self._group.first
        wanted = self._make_record(first)
        same = [run for run in first.list_open_runs() if run.record.has_same_command(wanted)]
        if not same or same[-1].state == PREPARING:
            return None
        run = same[-1]
        if self._options.dry_run:
            print_message(
                f"{first} has a run whose results have not been downloaded. "
                "A launch would attach to it first."
            )
            return None
        launch = self._describe_launch()
        folder = adopt_run(run, launch)
        folder.save(replace(launch, started=folder.launch.started, checksums=run.record.checksums))
        began = f"{folder.id}, which began on {first} {run.age / 60:.0f} min ago"
        print_message(f"Attaching to the run {began}." if run.is_active else f"The run {began}, has ended.")
        return folder

    def _make_record(self, machine: RemoteMachine) -> RunRecord:
        options = self._options
        program = self._program
        idle_time = f"--idle-time={options.idle_seconds:g}s"
        idle_flags = ["--on-idle", options.on_idle, idle_time] if options.on_idle else []
        return RunRecord(
            self._folder.id,
            position=machine.target.role.index,
            peers=options.ssh[1:],
            command=[
                *idle_flags,
                *(f"--with={package}" for package in options.with_packages),
                *commands.make_detached_args(
                    options, merge_settings_sources(options.settings, "", options.command)
                ),
            ],
            variables={name: os.environ[name] for name in options.env_names},
            checksums={program.script: program.digest, **program.files},
            is_detached=options.is_detached,
            has_setup=options.setup,
            environment=machine.target.environment_key,
            output_dir=options.output_dir,
            named_paths=list_possible_outputs(options),
        )

    def _describe_launch(self) -> Launch:
        options = self._options
        return Launch(
            ssh=[f"{target.host}:{target.folder}" for target in self._group.logins.targets],
            ssh_command=options.ssh_command,
            remote_python=options.remote_python,
            is_detached=options.is_detached,
            script=options.command,
            line=format_own_command(options, {}),
            process=os.getpid(),
            started=time.time(),
            output_dir=options.output_dir,
            on_finish=options.on_finish,
            protected=[*split_command(options.on_finish), *split_command(options.ssh_command)],
            max_copy_mb=float(options.max_copy_mb),
        )

    # ---- plan, upload, start ----

    def _start(self, training: Training) -> None:
        options = self._options
        machines = self._machines
        if options.is_typed_by_user and not options.dry_run:
            self._folder.save(replace(self._describe_launch(), is_preparing=True))
        planning = closing(MachineSetup(options, self._program, machines)) if options.setup else nullcontext()
        with planning as setup:
            training.prepare()
            # The new run might overwrite those results. Once they are here, the plan is out of date.
            if not options.dry_run and self._collect_earlier_runs() and setup:
                setup.plan_again()
            if setup:
                setup.print_plans()
                for plan in setup.wait_for_plans():
                    on_idle.check_disk(plan.machine, options, plan.disk.is_first_copy)
            if not options.dry_run:
                self._claim_machines(setup)
                for machine in machines:
                    if options.on_finish:
                        warn_of_earlier_runs(machine)
                    if options.on_idle:  # also after a failed set-up, if the machine has its program already
                        with suppress(LaunchError):  # the watcher that replaces this one reports any problem
                            on_idle.start_watcher(machine, options, f"set-up of {self._folder.id}")
            uses_gpus = training.check(setup)
            if options.dry_run:
                return
            has_new_machines = setup.carry_out(uses_gpus) if setup else False
        if options.on_idle:
            for machine in machines:
                on_idle.start_watcher(machine, options, self._folder.id)
        if options.is_typed_by_user:
            self._folder.write("uploaded", setup.offered_stamps if setup else {})
            self._folder.save(self._describe_launch())
        training.start(has_new_machines)

    def _collect_earlier_runs(self) -> bool:
        try:
            return bool(collect_ended_runs(self._machines, self._describe_launch()))
        except LaunchError:
            if self._options.setup:
                raise
            return False  # the machine's launcher says better what is wrong

    def _claim_machines(self, setup: MachineSetup | None) -> None:
        if not setup:
            for machine in self._machines:
                harmed = None
                with suppress(LaunchError):  # as above; and without a record, no machine is called safe
                    harmed = machine.claim(self._make_record(machine), [], changes_packages=False)
                if harmed:
                    raise _make_refusal(machine, harmed, changes_packages=False)
            return
        for plan in setup.wait_for_plans():
            changed = [*plan.files, *plan.disk.outdated]
            if harmed := plan.machine.claim(self._make_record(plan.machine), changed, plan.changes_packages):
                raise _make_refusal(plan.machine, harmed, plan.changes_packages)


def _make_refusal(machine: RemoteMachine, run: RunStatus, changes_packages: bool) -> LaunchError:
    target = machine.target
    run_id = escape_control_characters(run.record.id)
    if not run.is_active:
        command = format_fetch_command(target, run.record.folder)
        advice = f"download them with `{command}`, or delete them there"
        return LaunchError(describe_obstacle(target, run), "this launch could overwrite them", advice)
    line = escape_control_characters(shlex.join(run.record.command))
    advice = f"wait for its end, or stop it with `hf-decentral stop {run_id}` where it was launched"
    harm = "this launch would change its files"
    if changes_packages:
        harm += " or packages"
    else:
        advice += "; or name another folder with --ssh HOST:FOLDER"
    return LaunchError(f"{describe_obstacle(target, run)}, with {line}", harm, advice)


# ---- collect, release ----


def adopt_run(run: RunStatus, way: Launch) -> LaunchFolder:
    """Return the local folder of a remote run. ``way`` says how to reach it, if it is not known here."""
    record = run.record
    launch = Launch(way.ssh, way.ssh_command, way.remote_python, record.is_detached, record.command)
    return LaunchFolder.adopt_run(
        record.id, replace(launch, started=time.time() - run.age, protected=way.protected)
    )


def collect_ended_runs(machines: Sequence[RemoteMachine], way: Launch) -> list[Problems]:
    """Collect the runs in these machines' working folders that have ended unseen, the oldest first."""
    holders: dict[str, list[tuple[RunStatus, RemoteMachine]]] = {}
    for machine in machines:
        for run in machine.list_open_runs():
            if not run.is_active:
                holders.setdefault(run.record.id, []).append((run, machine))
    outcomes = []
    for found in holders.values():
        runs, having = zip(*sorted(found, key=lambda pair: pair[0].record.position), strict=True)
        folder = adopt_run(runs[0], replace(way, ssh=[f"{m.target.host}:{m.folder}" for m in having]))
        line = escape_control_characters(shlex.join(runs[0].record.command))
        print_message(f"Fetching the results of the earlier run {folder.id}: {line}")
        outcomes.append(Collector(folder, way.max_copy_mb).collect(having, has_ended=True))
        for problem in outcomes[-1].values():
            print_message(f"Warning: not all of them have arrived ({problem}).")
        remind_of_on_finish(folder)
        if len(having) <= len(runs[0].record.peers):
            print_message("It also ran on other machines. `hf-decentral status` shows what those hold.")
    return outcomes


def release(machines: Sequence[RemoteMachine], run: LaunchFolder, status: int, problems: Problems) -> int:
    """Say whether a collected run's machines may be stopped, and run ``--on-finish``; return ``status``."""
    if not machines:
        return status
    verdicts = judge_machines(machines, problems)
    command = run.launch.on_finish
    edited = [] if verdicts[0].problem else list_edited_files(machines[0], run)
    outdated = f"the run had an earlier version of {format_names(edited)}"
    held_back = ""
    if status:
        held_back = "the run has not finished"
    elif edited:
        held_back = outdated
    elif not all(verdict.is_safe for verdict in verdicts):
        held_back = "a machine is still needed"
    if command and held_back:
        print_message(f"--on-finish was not run, since {held_back}.")
    elif edited:
        print_message(f"Warning: {outdated}.")
    print_verdict(verdicts)
    if command and not held_back:
        # Only once: two terminals may be attached, and a later `attach` may find the machine rented again.
        with exclude_other_downloads():
            command = run.launch.on_finish
            run.update(on_finish="")
        if command:
            run_on_finish(command)
    return status
