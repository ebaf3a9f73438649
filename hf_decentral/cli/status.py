"""``hf-decentral status``: list the runs that were launched from this folder."""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass

import typer

from hf_decentral.cli.app import add_command
from hf_decentral.job.config.options import option


@dataclass(frozen=True)
class StatusCommand:
    """Show each run's state, step, loss and time, and what is not downloaded yet.

    Run it in the folder of the launches; ID selects one run. The last lines say whether it is safe to stop
    renting each machine.
    """

    id: str = option(
        "A run's id, as `hf-decentral status` lists it.", "", positional=True, metavar="ID", hidden=True
    )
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
    ssh_command: str = option("The ssh client, with its flags.", "", metavar="COMMAND")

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


def register_command(app: typer.Typer) -> None:
    """Register ``status``."""
    add_command(app, "status", StatusCommand, "[OPTIONS] [ID]")
