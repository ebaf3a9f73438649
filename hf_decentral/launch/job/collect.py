"""Download a run's results from its machines, and close its record on each that holds no more."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, replace

from hf_decentral.errors import LaunchError
from hf_decentral.job.checkpoint.folder import WEIGHTS
from hf_decentral.launch.output import get_first_line, print_message
from hf_decentral.launch.remote.agent.idle import keep_awake
from hf_decentral.launch.remote.agent.records import RUNNING
from hf_decentral.launch.remote.agent.results import Listing
from hf_decentral.launch.remote.agent.runs import RunStatus
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.sync.download.fetching import Download, exclude_other_downloads
from hf_decentral.launch.sync.download.installing import delete_rotated_checkpoints
from hf_decentral.launch.sync.download.outputs import EVENTS_NAME, OutputFolders
from hf_decentral.launch.sync.download.placement import Placement

_EXIT_SECONDS = 15.0  # the other machines' launchers end shortly after the first


Problems = dict[int, str]
"""Why something has not arrived from a machine, by its position in the command's ``--ssh``."""


class Collector:
    """Downloads the results of one run.

    Args:
        folder: the run's local folder.
        max_copy_mb: the limit for each machine, which a detached run's output folders do not count against.
    """

    def __init__(self, folder: LaunchFolder, max_copy_mb: float | None) -> None:
        self._folder = folder
        self._launch = folder.launch
        self._most_bytes = math.inf if max_copy_mb is None else max_copy_mb * 1e6

    def collect(self, machines: Sequence[RemoteMachine], has_ended: bool) -> Problems:
        """Download all results of an ended run; of a running one, checkpoints and TensorBoard's files."""
        launch = self._launch
        problems = Problems()
        outputs = OutputFolders([*self._folder.list_outputs(), launch.output_dir], launch.protected)
        downloads: list[tuple[RemoteMachine, RunStatus, Placement]] = []
        for machine in machines:
            try:
                status = machine.read_run(self._folder.id, _EXIT_SECONDS if has_ended else 0.0)
                if status is None and downloads and downloads[0][1].record.version == 1:
                    status = _find_peer_of_first_version(machine)
                if status is None:
                    problem = f"it has no record of run {self._folder.id}"
                else:
                    placement = Placement(
                        outputs,
                        self._folder.get_side_folder(status.record.position, machine.target),
                        is_first=status.record.has_first_worker,
                        is_whole=status.record.is_detached,
                        began=time.time() - status.age,  # each time, since a clock may lag after a sleep
                        is_running=not has_ended or status.state == RUNNING,
                        has_failed=has_ended and not status.has_ended_cleanly,
                    )
                    problem = self._download(machine, status, placement)
                    downloads.append((machine, status, placement))
            except (LaunchError, OSError) as error:
                problem = get_first_line(error)
            if problem:
                problems[machine.target.role.index] = problem
        if not problems:
            self._finish(downloads, has_ended)
        return problems

    def _download(self, machine: RemoteMachine, status: RunStatus, placement: Placement) -> str:
        outputs = placement.outputs
        if status.is_superseded:
            print_message(f"An earlier command has downloaded this run's results from {machine}.")
            return ""
        if not placement.is_running:
            machine.call(keep_awake)
        if placement.has_failed and status.is_disk_full:
            print_message(f"The disk of {machine} is full, so the run's last files may be incomplete.")
        listing = machine.list_results(status.record.id, list(map(str, outputs.remote)))
        if placement.is_first:
            self._note_outputs(status, listing, outputs)
        if placement.is_running:  # any other file may be half written
            files = [
                file
                for file in listing.files
                if (file.checkpoint and outputs.contains(file.path)) or EVENTS_NAME.fullmatch(file.path.name)
            ]
            listing = replace(listing, files=files)
        elif doubt := _explain_doubt(machine, status, listing, outputs):
            self._folder.update(doubt=doubt)
        return Download(machine, placement, self._folder).run(listing, self._most_bytes)

    def _note_outputs(self, status: RunStatus, listing: Listing, outputs: OutputFolders) -> None:
        """Take the first worker's word for the output folders, as far as that is harmless."""
        declared = [output.path for output in status.outputs if not output.is_file]
        with_model = [
            str(file.path.parent)
            for file in listing.files
            if WEIGHTS.fullmatch(file.path.name) and file.path.parent.name
        ]
        for folder in dict.fromkeys([*declared, *with_model]):
            outputs.add_output(folder)
        for parent in sorted({file.path.parent for file in listing.files}):
            outputs.allow_folder(parent)
        self._folder.add_outputs(outputs.local)
        self._folder.write("progress", asdict(status.progress))
        self._folder.update(exit_status=status.exit_status, seconds=status.seconds)

    def _finish(self, downloads: list[tuple[RemoteMachine, RunStatus, Placement]], has_ended: bool) -> None:
        is_whole_run = len(downloads) >= len(self._launch.ssh)
        for machine, status, placement in downloads:
            if placement.is_first and is_whole_run:
                stamps = self._folder.read_stamps("uploaded") | self._folder.read_stamps("downloaded")
                with exclude_other_downloads():
                    delete_rotated_checkpoints(machine, status.outputs, placement, stamps)
            if placement.is_first and not placement.is_running:
                with suppress(OSError), self._folder.remote_log.open("wb") as log:
                    while log.tell() < status.output_bytes:
                        if not log.write(machine.read_output(self._folder.id, log.tell())[1]):
                            break
        # The first machine last: while its record is open, repeating the command asks the others again.
        if has_ended and all(machine.close_run(run.record.id) for machine, run, _ in downloads[::-1]):
            self._folder.update(is_collected=is_whole_run)


def _find_peer_of_first_version(machine: RemoteMachine) -> RunStatus | None:
    """Return a further machine's part of a detached run of 0.2.0, which gave it no id."""
    for run in machine.list_open_runs():
        if run.record.version == 1:
            return replace(
                run, record=replace(run.record, is_detached=True, position=machine.target.role.index)
            )
    return None


def _explain_doubt(
    machine: RemoteMachine, status: RunStatus, listing: Listing, outputs: OutputFolders
) -> str:
    if status.record.has_first_worker and status.exit_status == 0 and not listing.files:
        return (
            f"A run has written no file in {machine.folder} on {machine}. If the script saves elsewhere, "
            "get that with `hf-decentral fetch PATH`."
        )
    if not (status.record.has_setup or status.outputs or outputs.remote):
        return f"No output folder is known, so what the script wrote on {machine} stays there."
    return ""
