"""``hf-decentral fetch``: bring files from other machines that a launch has left there."""

from __future__ import annotations

from dataclasses import dataclass

import typer

from hf_decentral.cli.app import add_command
from hf_decentral.job.config.options import option


@dataclass(frozen=True)
class FetchCommand:
    """Download results that exist only on a remote machine, whatever their size.

    Run it in the folder of the launch. Without PATH it downloads what `launch` downloads at a run's end. With
    PATH it downloads the files below that path and overwrites no local file: a remote file that differs from
    the local one goes to a folder in .hf-decentral.
    """

    paths: list[str] | None = option("Remote files or folders.", positional=True, metavar="PATH", hidden=True)
    ssh: str = option(
        "The machines and their folders. Default: the latest run's.", "", metavar="HOST[:FOLDER],..."
    )
    ssh_command: str = option("The ssh client, with its flags.", "", metavar="COMMAND")

    def run(self) -> None:
        """Exit with status 1 if something could not be fetched."""
        from hf_decentral.launch.job.control import choose_machines, fetch

        raise typer.Exit(0 if fetch(choose_machines(self.ssh, self.ssh_command), self.paths or []) else 1)


def register_command(app: typer.Typer) -> None:
    """Register ``fetch``."""
    add_command(app, "fetch", FetchCommand, "[OPTIONS] [PATH...]")
