"""``hf-decentral clean``: undo ``launch --setup`` on other machines."""

from __future__ import annotations

from dataclasses import MISSING, dataclass

import typer

from hf_decentral.config.options import option


@dataclass(frozen=True)
class CleanCommand:
    """Remove what `launch --setup` has put on a machine.

    Run it in the folder of that launch. It lists the environments and copied files, and asks. A file that is
    not on this machine stays, and so does what the script wrote or downloaded, which it names.
    """

    ssh: str = option("The machines and their folders, as for launch.", MISSING, metavar="HOST[:FOLDER],...")
    ssh_command: str = option("The ssh client, with its flags.", "ssh", metavar="COMMAND")
    yes: bool = option("Remove without a question.", False)

    def run(self) -> None:
        """Exit with status 1 if the removal is not confirmed."""
        from hf_decentral.launch.cleaning import clean_machines
        from hf_decentral.launch.ssh import parse_ssh_targets

        raise typer.Exit(clean_machines(parse_ssh_targets(self.ssh_command, self.ssh.split(",")), self.yes))
