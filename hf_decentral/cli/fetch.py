"""``hf-decentral fetch``: bring files from other machines that a launch has left there."""

from __future__ import annotations

from dataclasses import MISSING, dataclass

import typer

from hf_decentral.cli.app import add_command
from hf_decentral.config.options import option


@dataclass(frozen=True)
class FetchCommand:
    """Fetch the files below each PATH that exist only on another machine.

    `launch` does that by itself up to a size, and prints this command for the rest. Run it in the folder of
    that launch. No file here is overwritten: one that differs goes to a folder in .hf-decentral.
    """

    paths: list[str] = option(
        "Files or folders there, as runs/lora.", MISSING, positional=True, metavar="PATH", hidden=True
    )
    ssh: str = option("The machines and their folders, as for launch.", MISSING, metavar="HOST[:FOLDER],...")
    ssh_command: str = option("The ssh client, with its flags.", "ssh", metavar="COMMAND")

    def run(self) -> None:
        """Exit with status 1 if something could not be fetched."""
        from hf_decentral.launch.results.ending import fetch_paths
        from hf_decentral.launch.ssh import parse_ssh_targets

        raise typer.Exit(
            0 if fetch_paths(parse_ssh_targets(self.ssh_command, self.ssh.split(",")), self.paths) else 1
        )


def register_command(app: typer.Typer) -> None:
    """Register ``fetch``."""
    add_command(app, "fetch", FetchCommand, "[OPTIONS] PATH...")
