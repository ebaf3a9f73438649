"""The verbs that watch, stop and clean up after the runs of ``hf-decentral launch``."""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass
from functools import partial

import typer

from hf_decentral.job.config.options import option

_id_option = partial(
    option, "A run's id, as `hf-decentral status` lists it.", "", positional=True, metavar="ID", hidden=True
)
_ssh_option = partial(
    option, "The machines and their folders. Default: the latest run's.", "", metavar="HOST[:FOLDER],..."
)
_ssh_command_option = partial(option, "The ssh client, with its flags.", "", metavar="COMMAND")


@dataclass(frozen=True)
class StatusCommand:
    """Show each run's state, step, loss and time, and what is not downloaded yet.

    Run it in the folder of the launches; ID selects one run. The last lines say whether it is safe to stop
    renting each machine.
    """

    id: str = _id_option()
    json: bool = option("Print JSON in place of the table.", False)
    check: bool = option("Exit with status 1 unless it is safe to stop renting the machines.", False)
    forget: str = option(
        "Give up runs whose disk is gone or whose results were not found. Deletes nothing.",
        "",
        metavar="ID,...",
    )
    ssh: str = option(
        "Ask these machines, for example after their address has changed.", "", metavar="HOST[:FOLDER],..."
    )
    ssh_command: str = _ssh_command_option()

    usage = "[OPTIONS] [ID]"

    def run(self) -> None:
        """Ask the machines, and print the answer."""
        from hf_decentral.launch.job.control import choose_machines
        from hf_decentral.launch.job.status import read_status
        from hf_decentral.launch.remote.launch_folder import LaunchFolder

        for run in [LaunchFolder.find_run(run_id) for run_id in self.forget.replace(",", " ").split()]:
            run.update(is_forgotten=True)
        way = choose_machines(self.ssh, self.ssh_command) if self.ssh or self.ssh_command else None
        status = read_status(self.id, way)
        sys.stdout.write(f"{json.dumps(status.to_json(), indent=2) if self.json else status.format()}\n")
        raise typer.Exit(int(self.check and not status.is_safe))


@dataclass(frozen=True)
class LogsCommand:
    """Print the output of the run ID, by default the latest.

    Ctrl-C only ends this command; the run continues.
    """

    id: str = _id_option()
    follow: bool = option("Keep printing until the run ends.", False, short="-f")

    usage = "[OPTIONS] [ID]"

    def run(self) -> None:
        """Print the output."""
        from hf_decentral.launch.job.control import show_logs

        show_logs(self.id, self.follow)


@dataclass(frozen=True)
class AttachCommand:
    """Follow the run ID, by default the latest, and download its results.

    It continues the work of the run's launch, including --on-finish. If the run was launched with
    --processes 0, Ctrl-C saves a checkpoint and stops it. To watch only, use `hf-decentral logs -f`.
    """

    id: str = _id_option()

    usage = "[OPTIONS] [ID]"

    def run(self) -> None:
        """Exit with the run's status."""
        from hf_decentral.launch.job.control import attach

        raise typer.Exit(attach(self.id))


@dataclass(frozen=True)
class StopCommand:
    """Have the run ID, by default the latest, save a checkpoint and stop.

    It waits for the checkpoint, downloads the results, and prints the command that resumes the run. The
    remote machine stays rented.
    """

    id: str = _id_option()

    usage = "[OPTIONS] [ID]"

    def run(self) -> None:
        """Exit with status 0 once the run has ended."""
        from hf_decentral.launch.job.control import attach

        attach(self.id, stops=True)


@dataclass(frozen=True)
class FetchCommand:
    """Download results that exist only on a remote machine, whatever their size.

    Run it in the folder of the launch. Without PATH it downloads what `launch` downloads at a run's end. With
    PATH it downloads the files below that path and overwrites no local file: a remote file that differs from
    the local one goes to a folder in .hf-decentral.
    """

    paths: list[str] | None = option("Remote files or folders.", positional=True, metavar="PATH", hidden=True)
    ssh: str = _ssh_option()
    ssh_command: str = _ssh_command_option()

    usage = "[OPTIONS] [PATH...]"

    def run(self) -> None:
        """Exit with status 1 if something could not be fetched."""
        from hf_decentral.launch.job.control import choose_machines, fetch

        raise typer.Exit(0 if fetch(choose_machines(self.ssh, self.ssh_command), self.paths or []) else 1)


@dataclass(frozen=True)
class CleanCommand:
    """Remove what `launch --setup` has put on a remote machine.

    Run it in the folder of that launch. It lists the environments and copied files, and asks before it
    removes them. It keeps remote files that have no local copy. It also keeps, and names, what the script
    wrote or downloaded.
    """

    ssh: str = _ssh_option()
    ssh_command: str = _ssh_command_option()
    yes: bool = option("Remove without asking.", False)

    def run(self) -> None:
        """Exit with status 1 if the removal is not confirmed."""
        from hf_decentral.launch.job.cleaning import clean_machines
        from hf_decentral.launch.job.control import choose_machines

        raise typer.Exit(
            clean_machines(choose_machines(self.ssh, self.ssh_command).parse_targets(), self.yes)
        )
