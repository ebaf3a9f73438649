"""``hf-decentral doctor``: report what would break a run on this machine, and how to fix it."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

import typer
from rich.markup import escape
from rich.table import Table

from hf_decentral.bench.doctor import CheckResult, run_checks
from hf_decentral.cli.app import console
from hf_decentral.config.options import option
from hf_decentral.files import write_json

_STATUS_COLOURS = {"ok": "green", "warn": "yellow", "fail": "red"}


def _build_table(checks: list[CheckResult]) -> Table:
    """Return a table with a row for each check, and its fix below the finding."""
    table = Table(header_style="bold")
    for heading in ("check", "", "found, and what to do"):
        table.add_column(heading, overflow="fold")
    for check in checks:
        colour = _STATUS_COLOURS[check.status]
        fix = f"\n[bold]fix:[/bold] {escape(check.fix)}" if check.fix else ""
        table.add_row(check.name, f"[{colour}]{check.status}[/{colour}]", escape(check.found) + fix)
    return table


@dataclass(frozen=True)
class DoctorCommand:
    """Check this machine for problems and suggest fixes; exit with code 1 if a run would fail."""

    config_file: Path | None = option("Launch file to check; default: Accelerate's default config.")
    json: Path | None = option("Write the result to this JSON file.")
    compile: bool = option("Check the compiled quantizer on CPUs too; on GPUs it is always checked.", False)

    def run(self) -> None:
        """Run the checks and print their results."""
        checks = run_checks(os.environ, self.config_file, self.compile)
        healthy = all(check.status != "fail" for check in checks)
        if os.environ.get("RANK", "0") != "0":
            return  # one process shows the result; an exit code here would end the launch too early
        console.print(_build_table(checks))
        write_json(self.json, {"ok": healthy, "checks": [check._asdict() for check in checks]})
        raise typer.Exit(0 if healthy else 1)
