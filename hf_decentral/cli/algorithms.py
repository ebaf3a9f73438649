"""``hf-decentral algorithms``: list the algorithms that can be simulated and trained by name."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.table import Table

from hf_decentral.cli.app import console
from hf_decentral.job.config.options import option
from hf_decentral.optimizers.algorithms import TABLE
from hf_decentral.utils.files import write_json

_JSON_FIELDS = ("summary", "source", "optimizer", "order", "averaging", "topology", "period", "delay", "lr")


@dataclass(frozen=True)
class AlgorithmsCommand:
    """List the published algorithms that can be used by name, with the components of each."""

    json: Path | None = option("Write the result to this JSON file.")

    def run(self) -> None:
        """Print the table of algorithms."""
        table = Table("name", "description", "optimizer", "order", "averaging", "rounds", "source")
        content: dict[str, dict[str, Any]] = {}
        for name, row in sorted(TABLE.items()):
            rounds = row.topology.format(topology="TOPOLOGY", period=row.period)
            delay = row.to_decentralize_kwargs("")["delay"]
            order = "async" if row.alone else f"{row.order}, delay={delay}" if delay else row.order
            table.add_row(name, row.summary, row.optimizer, order, row.averaging, rounds, row.source)
            content[name] = {part: getattr(row, part) for part in _JSON_FIELDS} | {
                "no_global_step": row.alone or None
            }
        console.print(table)
        write_json(self.json, {"algorithms": content})
