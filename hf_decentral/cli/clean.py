"""``hf-decentral clean``: undo ``launch --setup`` on other machines."""

from __future__ import annotations

from dataclasses import dataclass

import typer

from hf_decentral.job.config.options import option


@dataclass(frozen=True)
class CleanCommand:
    """Remove what `launch --setup` has put on a remote machine.

    Run it in the folder of that launch. It lists the environments and copied files, and asks before it
    removes them. It keeps remote files that have no local copy. It also keeps, and names, what the script
    wrote or downloaded.
    """

    ssh: str = option(
        "The machines and their folders. Default: the latest run's.", "", metavar="HOST[:FOLDER],..."
    )
    ssh_command: str = option("The ssh client, with its flags.", "", metavar="COMMAND")
    yes: bool = option("Remove without asking.", False)

    def run(self) -> None:
        """Exit with status 1 if the removal is not confirmed."""
        from hf_decentral.launch.job.cleaning import clean_machines
        from hf_decentral.launch.job.control import choose_machines

        raise typer.Exit(
            clean_machines(choose_machines(self.ssh, self.ssh_command).parse_targets(), self.yes)
        )
