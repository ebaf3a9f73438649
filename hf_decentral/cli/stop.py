"""``hf-decentral stop``: save and stop a run."""

from __future__ import annotations

from dataclasses import dataclass

import typer

from hf_decentral.cli.app import add_command
from hf_decentral.job.config.options import option


@dataclass(frozen=True)
class StopCommand:
    """Have the run ID, by default the latest, save a checkpoint and stop.

    It waits for the checkpoint, downloads the results, and prints the command that resumes the run. The
    remote machine stays rented.
    """

    id: str = option(
        "A run's id, as `hf-decentral status` lists it.", "", positional=True, metavar="ID", hidden=True
    )

    def run(self) -> None:
        """Exit with status 0 once the run has ended."""
        from hf_decentral.launch.job.control import attach

        attach(self.id, stops=True)


def register_command(app: typer.Typer) -> None:
    """Register ``stop``."""
    add_command(app, "stop", StopCommand, "[OPTIONS] [ID]")
