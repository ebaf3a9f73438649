"""``hf-decentral report``: compare finished runs in a table."""

from __future__ import annotations

from dataclasses import MISSING, dataclass
from pathlib import Path

from hf_decentral.config.options import option
from hf_decentral.experiments.report import load_comparison
from hf_decentral.files import make_console, write_json


@dataclass(frozen=True)
class ReportCommand:
    """Compare finished GPT-2 or translation runs with the first one: quality, time and bytes."""

    folders: list[Path] = option(
        "Run folders, the baseline first; or the folder of a reproduce or demo.", MISSING, positional=True
    )
    png: Path | None = option("Plot the runs to this file.")
    json: Path | None = option("Write the result to this JSON file.")

    def run(self) -> None:
        """Read the finished runs' results, and print them side by side."""
        comparison = load_comparison(self.folders)
        comparison.print_tables(make_console())
        write_json(self.json, comparison.as_dict())
        if self.png is not None:
            comparison.plot(self.png)
