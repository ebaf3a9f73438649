"""Collect the checkpoint that a failed run's workers save, and tell the user how to resume from it."""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from hf_decentral.job.checkpoint.commit import CheckpointWriter, move_staged_checkpoint_into_place
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.job.checkpoint.launcher_files import (
    CALL_VARIABLE,
    RESUME_VARIABLE,
    RescueFolder,
    WorkerSaveStatus,
    is_running,
)
from hf_decentral.launch.commands import format_shell_command
from hf_decentral.launch.credentials import hide_secrets
from hf_decentral.launch.messages import CheckpointNotice, MachineInfo, RunAnnouncement
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import escape_control_characters, print_message
from hf_decentral.utils.launched import is_in_detached_run
from hf_decentral.utils.log import format_seconds

HOME_COMMAND = "<the launch command>"
"""What a detached launcher prints for the user's command, which may hold secrets and so is not sent to it."""
_POLL_SECONDS = 0.05
_EXIT_SECONDS = 10.0
_MIN_GAIN_SECONDS = 10.0  # for less, no finished step is given up
_REPEATED_VARIABLES = ("DECENTRAL_", "CUDA_VISIBLE_DEVICES", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")


class LocalRescue:
    """The launcher's side of :mod:`hf_decentral.job.checkpoint.launcher_files`, for newly started workers."""

    def __init__(self, folder: str, kill_workers: Callable[[], None], machine_id: str = "") -> None:
        self._kill_workers = kill_workers
        self._machine_id = machine_id
        self._folder = RescueFolder(folder)
        self._folder.path.mkdir(exist_ok=True)
        self._notice: CheckpointNotice | None = None

    def request(self) -> None:
        """Ask the workers to save their last complete step."""
        self._folder.request.touch()

    def is_pending(self) -> bool:
        """Return whether the step is not saved yet, and a worker may still save it."""
        statuses = self._folder.read_statuses()
        return not any(status.is_rescued for status in statuses.values()) and any(
            status.is_ready and is_running(pid) for pid, status in statuses.items()
        )

    def has_training_ended(self) -> bool:
        """Return whether a worker's last ``train()`` has returned."""
        return any(status.has_ended for status in self._folder.read_statuses().values())

    def kill_workers_and_commit(self) -> CheckpointNotice:
        """End the workers, name the checkpoint that they saved, and return it. Later calls only return it."""
        if self._notice is not None:
            return self._notice
        try:
            was_pending = self.is_pending()
            statuses = list(self._folder.read_statuses().values())
        finally:
            self._kill_workers()
        best = max(
            statuses, key=lambda s: (s.call, s.step, s.is_rescued, not s.is_ready), default=WorkerSaveStatus()
        )
        for status in statuses:
            if status.staged and not (status is best and best.is_rescued):
                shutil.rmtree(status.staged, ignore_errors=True)
        token = ""
        if best.is_rescued and best.staged:
            token = str(read_manifest(Path(best.staged)).get("token"))
            best = _commit(best)
        problem = "the save was cut short by Ctrl-C or --save-timeout" if was_pending else best.problem
        self._notice = CheckpointNotice(
            self._machine_id,
            best.path,
            best.step,
            best.call,
            best.is_rescued,
            problem,
            best.earlier,
            best.repeat_seconds,
            best.send_seconds,
            token,
        )
        return self._notice


def _commit(status: WorkerSaveStatus) -> WorkerSaveStatus:
    target = Path(status.staged).with_name(Path(status.path).name)
    try:
        CheckpointWriter(target, 0, lambda value: [value], in_place=True).recover_interrupted_save()
        move_staged_checkpoint_into_place(Path(status.staged), target)
    except OSError as error:
        return replace(
            status, path="", step=0, is_rescued=False, problem=f"{status.staged} was not renamed ({error})"
        )
    return status


def describe_checkpoints(
    notices: Mapping[str, CheckpointNotice],
    machines: Mapping[str, MachineInfo],
    offer: RunAnnouncement,
    options: LaunchOptions,
) -> str:
    """Return what the machines have saved, and the command that resumes in the least time."""
    best = max(notices.values(), key=lambda notice: (notice.call, notice.step, notice.rescued))
    holders = (
        machines[key] for key, own in notices.items() if own.path == best.path and own.rescued >= best.rescued
    )
    where = f"{best.path} on {', '.join(m.host for m in sorted(holders, key=lambda m: m.rank))}"
    if best.rescued:
        text = f"Step {best.step}, the last complete one, is saved in {where}."
    else:
        text = f"The launcher could not save a new checkpoint: {best.problem}."
        text += f" The last checkpoint is {where}." if best.path else ""
    receivers = offer.machines - sum(notice.token == best.token for notice in notices.values())
    send_seconds = receivers * best.send_seconds
    is_earlier_faster = (
        best.rescued and best.earlier and send_seconds > best.repeat_seconds + _MIN_GAIN_SECONDS
    )
    # A machine that joined would become the first, and need another worker's files of the earlier one.
    if is_earlier_faster and not (options.attached or options.join):
        text += (
            f" Sending it would take about {format_seconds(send_seconds)}, but repeating the steps since "
            f"{best.earlier} only {format_seconds(best.repeat_seconds)}. To resume on the same machines:\n\n"
            f"    {format_resume_command(best.earlier, best.call, offer, options)}\n\n"
            f"If you replace, add or leave out a machine, name {best.path} instead."
        )
    elif best.path and best.call and not options.attached:
        how = ", with this machine as the first" if options.join else ""
        text += f" To resume{how}:\n\n    {format_resume_command(best.path, best.call, offer, options)}\n"
        if best.rescued and offer.machines > 1:
            text += (
                "\nMachines may be replaced, added or left out: those that lack the checkpoint get a copy."
            )
    return escape_control_characters(text)


def format_resume_command(path: str, call: int, offer: RunAnnouncement, options: LaunchOptions) -> str:
    """Return this launcher's own command line, made that of a first machine, with the checkpoint."""
    if is_in_detached_run():
        return f"{format_shell_command([], make_resume_variables(path, call))}{HOME_COMMAND}"
    words = sys.argv[1:]
    if options.join:
        flags = ["--machines", str(offer.machines)]
        flags += ["--allow-different", ",".join(offer.allowed)] if offer.allowed else []
        flags += [word for name, value in offer.settings.items() for word in ("--set", f"{name}={value}")]
        start = next((k for k, word in enumerate(words) if word.partition("=")[0] == "--join"), 0)
        words[start : start + 1 + (words[start : start + 1] == ["--join"])] = flags
    return format_own_command(options, make_resume_variables(path, call), words)


def format_own_command(
    options: LaunchOptions, variables: Mapping[str, str], words: Sequence[str] = ()
) -> str:
    """Return this launcher's command line, or ``words``, with these variables and the ones it needs."""
    names = [name for name in os.environ if name.startswith(_REPEATED_VARIABLES) or name in options.env]
    repeated = {name: os.environ[name] for name in names}
    words = hide_secrets(words or sys.argv[1:], options.secret)
    return format_shell_command(["hf-decentral", *words], {**variables, **repeated})


def make_resume_variables(path: str, call: int) -> dict[str, str]:
    """Return the variables that make a script's ``call``-th ``train()`` resume from a checkpoint."""
    return {RESUME_VARIABLE: path} | ({CALL_VARIABLE: str(call)} if call > 1 else {})


def _finish_for_killed_launcher(folder: str, save_timeout: str) -> None:
    """Have the workers save, and name their checkpoint. A guard runs this as the launcher's successor."""

    def kill_workers() -> None:
        pids = list(RescueFolder(folder).read_statuses())
        limit = time.monotonic() + _EXIT_SECONDS
        os.write(1, b"\n")  # the guards wait for this
        while any(map(is_running, pids)) and time.monotonic() < limit:
            time.sleep(_POLL_SECONDS)

    rescue = LocalRescue(folder, kill_workers)
    deadline = time.monotonic() + float(save_timeout)
    rescue.request()
    while rescue.is_pending() and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
    if (saved := rescue.kill_workers_and_commit()).path and saved.call:
        variables = format_shell_command([], make_resume_variables(saved.path, saved.call)).strip()
        print_message(f"The launcher was killed. To resume, put {variables} before its command.")


if __name__ == "__main__":
    _finish_for_killed_launcher(*sys.argv[1:])
