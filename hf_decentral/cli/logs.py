"""``hf-decentral logs``: print a run's output."""

from __future__ import annotations

from dataclasses import dataclass

import typer

from hf_decentral.cli.app import add_command
from hf_decentral.job.config.options import option


@dataclass(frozen=True)
class LogsCommand:
    """Print the output of the run ID, by default the latest.

    Ctrl-C only ends this command; the run continues.
    """

    id: str = option(
        "A run's id, as `hf-decentral status` lists it.", "", positional=True, metavar="ID", hidden=True
    )
    follow: bool = option("Keep printing until the run ends.", False, short="-f")

    def run(self) -> None:
        """Print the output."""
        from hf_decentral.launch.job.control import show_logs

        show_logs(self.id, self.follow)


def register_command(app: typer.Typer) -> None:
    """Register ``logs``."""
    add_command(app, "logs", LogsCommand, "[OPTIONS] [ID]")
