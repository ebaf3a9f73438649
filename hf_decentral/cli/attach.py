"""``hf-decentral attach``: return to a run."""

from __future__ import annotations

from dataclasses import dataclass

import typer

from hf_decentral.cli.app import add_command
from hf_decentral.job.config.options import option


@dataclass(frozen=True)
class AttachCommand:
    """Follow the run ID, by default the latest, and download its results.

    It continues the work of the run's launch, including --on-finish. If the run was launched with
    --processes 0, Ctrl-C saves a checkpoint and stops it. To watch only, use `hf-decentral logs -f`.
    """

    id: str = option(
        "A run's id, as `hf-decentral status` lists it.", "", positional=True, metavar="ID", hidden=True
    )

    def run(self) -> None:
        """Exit with the run's status."""
        from hf_decentral.launch.job.control import attach

        raise typer.Exit(attach(self.id))


def register_command(app: typer.Typer) -> None:
    """Register ``attach``."""
    add_command(app, "attach", AttachCommand, "[OPTIONS] [ID]")
