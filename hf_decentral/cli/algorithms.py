"""``hf-decentral algorithms``: what can be compared and trained with, by name."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.table import Table

from hf_decentral.cli.app import console, flag
from hf_decentral.files import write_json
from hf_decentral.optimizers.algorithms import TABLE

_PARTS = ("summary", "source", "optimizer", "order", "averaging", "topology", "period", "delay", "lr")


@dataclass(frozen=True)
class Algorithms:
    """All algorithms from the literature that can be used by name, and the parts of each."""

    json: Path | None = flag(None, "Write the result there as JSON.")

    def run(self) -> None:
        """Show them."""
        table = Table("name", "what it is", "optimizer", "order", "averaging", "rounds", "source")
        content: dict[str, dict[str, Any]] = {}
        for name, row in sorted(TABLE.items()):
            rounds = row.topology.format(topology="TOPOLOGY", period=row.period)
            delay = row.to_arguments("")["delay"]
            order = "async" if row.alone else f"{row.order}, delay={delay}" if delay else row.order
            table.add_row(name, row.summary, row.optimizer, order, row.averaging, rounds, row.source)
            content[name] = {part: getattr(row, part) for part in _PARTS} | {
                "no_global_step": row.alone or None
            }
        console.print(table)
        write_json(self.json, {"algorithms": content})
